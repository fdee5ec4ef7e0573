// The messages of one topic. The broker reports them from two sources, which overlap: live, and stored in a stream.

import { api, item, open } from './api.js';
import { brokerTime, bytes, fromBase64 } from './format.js';
import { numericFields } from './payload.js';

/**
 * @typedef {import('./plot.js').Point} Point
 * @typedef {import('./plot.js').Span} Span
 * @typedef {import('./range.js').Completeness} Completeness
 * @typedef {{ at: string, client_id: string | null, is_will: boolean, qos: number, retain: boolean, bytes: number,
 *   payload_base64: string, sparkplug: string | null }} Received
 * @typedef {{ offset: number, topic: string, arrived_at: string, qos: number, retain: boolean, payload: string | null,
 *   payload_base64: string | null }} Recorded
 * @typedef {{ id: string, source: 'live' | 'retained' | 'stream', at: number, client_id: string | null, is_will: boolean, qos: number,
 *   retain: boolean, bytes: number, data: Uint8Array, sparkplug: string | null, fields: Map<string, number> }} Message
 */

/** The page keeps this many live messages, and this much of their payloads. */
const MAX_MESSAGES = 2000;
const MAX_BYTES = 16 << 20;
const MAX_GAPS = 100;
/** The page knows the broker's time only this well. The error must not appear as a gap after the stored messages. */
const CLOCK_ERROR_MS = 2000;
/** The browser holds the whole file in memory. */
const MAX_CSV_BYTES = 100e6;

let ids = 0;

/** @type {(received: Received, source: Message['source']) => Message} */
function fromReceived({ payload_base64: payload, ...received }, source) {
  const data = fromBase64(payload);
  const fields = data.length === received.bytes ? numericFields(data, received.sparkplug) : new Map();
  return { ...received, id: String((ids += 1)), source, at: Date.parse(received.at), data, fields };
}

/**
 * @param {Recorded} recorded
 * @returns {Message}
 */
export function fromRecorded({ offset, arrived_at: at, qos, retain, payload, payload_base64: base64 }) {
  const data = payload === null ? fromBase64(base64 ?? '') : new TextEncoder().encode(payload);
  return { id: `offset ${offset}`, source: 'stream', at: Date.parse(at), client_id: null, is_will: false, qos, retain, bytes: data.length, data, sparkplug: null, fields: new Map() };
}

/**
 * Whether two sources report the same message. They have no identifier in common, and either payload can be truncated.
 * @param {Message} one
 * @param {Message} other
 */
export const isSame = (one, other) => one.bytes === other.bytes && Math.abs(one.at - other.at) < 1000
  && one.data.subarray(0, other.data.length).every((byte, index) => byte === other.data[index]);

/**
 * Both lists as one, newest first. A message that is in both appears once, with its publisher.
 * @param {Message[]} live Oldest first.
 * @param {Message[]} stored Newest first.
 * @param {number} storedUntil No later message is among the stored ones.
 * @param {boolean} isComplete Whether all stored messages have been read. Until then, older live ones must wait for their turn.
 */
export function merge(live, stored, storedUntil, isComplete) {
  const unmatched = [...live].reverse();
  const matched = stored.map((message) => {
    const twins = unmatched.filter((other) => other.at <= storedUntil && isSame(message, other));
    const [twin] = twins.sort((one, other) => Math.abs(one.at - message.at) - Math.abs(other.at - message.at));
    if (!twin) return message;
    unmatched.splice(unmatched.indexOf(twin), 1);
    return { ...twin, at: message.at, data: message.data };
  });
  const newest = stored[0]?.at ?? storedUntil;
  return [...unmatched.filter(({ at }) => isComplete || at > newest), ...matched].sort((one, other) => other.at - one.at);
}

/**
 * The retained message, and the messages that arrive while the page is open.
 * @param {string} topic
 */
export function liveMessages(topic) {
  /** @type {string | null} */
  let cursor = null;
  /** @type {Promise<void>} Requests run one after the other, because each needs the cursor of the previous one. */
  let polling = Promise.resolve();
  const live = {
    /** @type {Message[]} Oldest first. */
    messages: [],
    /** From this time on, all messages are known, except in the gaps. */
    since: Infinity,
    /** @type {Span[]} */
    gaps: [],
    hasRetained: false,
    /** @type {object[]} The nodes that did not respond. */
    missing: [],
    poll: () => (polling = polling.catch(() => {}).then(read)),
  };

  async function read() {
    /** @type {{ messages: Received[], retained: Received | null, cursor: string, missing: object[], gap?: { from: string, until: string } | null }} */
    const answer = await api(item('topic-history', topic), { parameters: { cursor } });
    const arrived = answer.messages.map((received) => fromReceived(received, 'live'));
    if (cursor === null) live.since = Math.min(brokerTime() - CLOCK_ERROR_MS, arrived[0]?.at ?? Infinity);
    cursor = answer.cursor;
    if (answer.gap) live.gaps = [...live.gaps.slice(1 - MAX_GAPS), [Date.parse(answer.gap.from), Date.parse(answer.gap.until)]];
    const messages = [...live.messages.filter(({ source }) => source === 'live'), ...arrived];
    if (answer.retained) {
      const retained = { ...fromReceived(answer.retained, 'retained'), id: `retained ${answer.retained.at}` };
      const twin = messages.find((message) => isSame(message, retained));
      if (!twin) messages.push(retained);
      else if (twin.data.length < retained.data.length) Object.assign(twin, { data: retained.data, fields: retained.fields, sparkplug: retained.sparkplug });
    }
    messages.sort((one, other) => one.at - other.at);
    let size = messages.reduce((sum, message) => sum + message.data.length, 0);
    while (messages.length > MAX_MESSAGES || size > MAX_BYTES) {
      const [dropped] = messages.splice(0, 1);
      size -= dropped.data.length;
      live.since = Math.max(live.since, dropped.at);
    }
    Object.assign(live, { messages, hasRetained: answer.retained !== null, missing: answer.missing });
  }

  return live;
}

/**
 * The last message of a topic in a stream.
 * @param {string} topic
 * @param {string} stream
 * @param {() => boolean} isWanted
 */
export async function lastStored(topic, stream, isWanted) {
  /** @type {{ items: Recorded[], next: string | null }} */
  let page = { items: [], next: null };
  do page = await api('stream-topics', { parameters: { stream, filter: topic, cursor: page.next } });
  while (!page.items.length && page.next && isWanted());
  return page.items.map(fromRecorded).at(0);
}

/**
 * The messages of a topic that a stream has stored in a period. The broker scans the whole period, so this is not refreshed.
 * @param {string} topic
 * @param {string} stream
 * @param {import('./range.js').Period} period
 */
export function storedMessages(topic, stream, period) {
  /** @type {string | null} */
  let cursor = null;
  /** @type {Promise<void>} */
  let listing = Promise.resolve();
  const stored = {
    /** @type {Span | null} The period in absolute times, once the broker has answered. */
    span: null,
    /** The length of the intervals, of each of which the series have only the extremes. */
    bucket: 0,
    total: 0,
    /** @type {Map<string, Point[]>} */
    series: new Map(),
    /** @type {Completeness} */
    completeness: {},
    isPlotted: false,
    /** @type {Message[]} The newest messages, newest first. */
    messages: [],
    isListed: false,
    /** Ends the requests. */
    isClosed: false,
    readPlot,
    /** @param {number} wanted The number of messages that are needed. */
    readList: (wanted) => (listing = listing.catch(() => {}).then(() => readList(wanted))),
    readCsv,
  };

  /** The plot's absolute times give the list and the file the same messages. */
  function selection() {
    const [from, to] = (stored.span ?? []).map((at) => new Date(at).toISOString());
    return { stream, filter: topic, from, to };
  }

  /** @param {() => void} onProgress */
  async function readPlot(onProgress) {
    /** @type {string | null} */
    let next = null;
    do {
      /** @type {{ from: string, to: string, bucket_ms: number, messages: number, series: { field: string, points: Point[] }[], next: string | null } & Completeness} */
      const part = await api(item('stream-plot', topic), { parameters: { stream, ...period, cursor: next } });
      if (stored.isClosed) return;
      // In a cluster, messages are not strictly in the order of their times.
      for (const { field, points } of part.series) stored.series.set(field, [...stored.series.get(field) ?? [], ...points].sort(([at], [other]) => at - other));
      ({ next } = part);
      Object.assign(stored, { span: [part.from, part.to].map(Date.parse), bucket: part.bucket_ms, total: stored.total + part.messages, completeness: part, isPlotted: !next });
      onProgress();
    } while (next);
    stored.isListed = stored.total === 0;
  }

  /** @param {number} wanted */
  async function readList(wanted) {
    // A response can be empty while the broker reads past the messages of other topics.
    while (stored.isPlotted && stored.messages.length < wanted && !stored.isListed && !stored.isClosed) {
      const page = await api('stream-messages', { parameters: { ...selection(), order: 'newest_first', cursor, limit: wanted - stored.messages.length } });
      const messages = page.items.map(fromRecorded);
      // The last value need not be an extreme, but the plot should end with it.
      for (const [name, value] of !stored.messages.length && messages.length ? numericFields(messages[0].data) : []) stored.series.get(name)?.push([messages[0].at, value]);
      stored.messages.push(...messages);
      cursor = page.next;
      stored.isListed = !cursor;
    }
  }

  /**
   * @param {(size: number) => void} onProgress
   * @returns {Promise<Blob | null>} `null` if the period has been closed in the meantime.
   */
  async function readCsv(onProgress) {
    // An open end includes the messages that have arrived since the plot was read.
    const parameters = { ...selection(), to: period.to, format: 'csv', limit: 1000 };
    let file = new Blob();
    /** @type {string | null} */
    let next = null;
    do {
      const answer = await open('stream-messages', /** @type {any} */ ({ parameters: { ...parameters, cursor: next }, signal: AbortSignal.timeout(30_000) }));
      file = new Blob([file, await answer.blob()], { type: 'text/csv' });
      if (stored.isClosed) return null;
      if (file.size > MAX_CSV_BYTES) throw new Error(`the file would exceed ${bytes(MAX_CSV_BYTES)}. Choose a shorter range, or use nightjar ctl history`);
      next = answer.headers.get('X-Next-Cursor');
      onProgress(file.size);
    } while (next);
    return file;
  }

  return stored;
}

/**
 * The parts of `span` that are not in any of the `others`.
 * @param {Span} span
 * @param {Span[]} others
 * @returns {Span[]}
 */
export function except(span, others) {
  return others.filter(([start, end]) => start < end).reduce((parts, [start, end]) => parts
    .flatMap(([from, until]) => /** @type {Span[]} */ ([[from, Math.min(until, start)], [Math.max(from, end), until]]))
    .filter(([from, until]) => from < until), [span]);
}

/**
 * The pauses in `span` that are much longer than those around them. A comparison with all pauses would let a burst turn slow
 * readings into silence.
 * @param {Span} span
 * @param {number[]} times The times of the messages, oldest first.
 * @param {number} shortest
 * @returns {Span[]}
 */
export function silences([from, until], times, shortest) {
  const edges = [from, ...times.filter((at) => at >= from && at <= until), until];
  const pauses = edges.slice(1).map((at, index) => at - edges[index]);
  return pauses.flatMap((pause, index) => {
    // The first and the last pause are cut off, so they say nothing about the usual rate.
    const around = [-2, -1, 1, 2].map((offset) => index + offset).filter((other) => other > 0 && other < pauses.length - 1);
    // Two messages alone do not show whether their distance is unusual.
    if (pauses.length === 3 && index === 1) return [];
    return pause > Math.max(shortest, ...around.map((other) => 4 * pauses[other])) ? [/** @type {Span} */ ([edges[index], edges[index + 1]])] : [];
  });
}
