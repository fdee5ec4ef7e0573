// The history of a topic that a stream has recorded: a plot, the messages and a CSV file, or an offer to start recording.

import { api, item, open } from './api.js';
import { bytes, count, fromBase64, fullTime, visible } from './format.js';
import { act, messageCount, setChoices } from './forms.js';
import { may } from './login.js';
import { chooseField, payloadView, readings, textOf } from './payload.js';
import { plot } from './plot.js';
import { incompleteNote, rangeFields } from './range.js';
import { streamForm } from './stream-form.js';
import { field, h, outcome, panel, say, table } from './ui.js';

/**
 * @typedef {import('./plot.js').Point} Point
 * @typedef {import('./stream-form.js').Stream} Stream
 * @typedef {{ stream: string, filter: string, from: string, to: string }} Selection
 * @typedef {{ offset: number, arrived_at: string, qos: number, retain: boolean, payload: string | null, payload_base64: string | null }} Stored
 * @typedef {{ from: string, to: string, bucket_ms: number, messages: number, series: { field: string, points: Point[] }[],
 *   next: string | null } & import('./range.js').Completeness} PlotPart
 */

const PAGE = 20;
/** The browser holds the whole file in memory. */
const MAX_CSV_BYTES = 100e6;

/**
 * The longest distance between two points that is not a gap. It depends on how often the topic is usually published.
 * @param {Point[]} points
 * @param {number} bucket The length of an interval. The extremes of two adjacent ones can be twice as far apart.
 */
function longestPause(points, bucket) {
  const pauses = points.slice(1).map(([at], index) => at - points[index][0]).sort((one, other) => one - other);
  return Math.max(2 * bucket, 4 * (pauses[Math.floor((pauses.length - 1) * 0.75)] ?? 0), 1000);
}

/** @param {Stored} message */
const dataOf = (message) => (message.payload === null ? fromBase64(message.payload_base64 ?? '') : new TextEncoder().encode(message.payload));

/** The messages of a selection, a page at a time. */
function messageList() {
  const [payload, caption, result] = [payloadView(), h('p', { class: 'note' }), outcome()];
  const shown = h('div', { class: 'more', hidden: true }, caption, payload.element);
  const rows = table('Stored messages', [
    { title: 'Arrived', value: (/** @type {Stored} */ row) => ({ text: fullTime(row.arrived_at), title: row.arrived_at, mark: 'nowrap' }) },
    { title: 'Payload', value: (/** @type {Stored} */ row) => ({ name: textOf(dataOf(row))?.slice(0, 120) ?? '(binary)', mark: 'long' }) },
    { title: 'QoS', number: true, minor: true, value: (/** @type {Stored} */ row) => `${row.qos}${row.retain ? ', retain' : ''}` },
    { title: 'Offset', number: true, minor: true, value: (/** @type {Stored} */ row) => row.offset },
  ], { key: (/** @type {Stored} */ row) => String(row.offset), actions: /** @type {any} */ ([{ title: 'Show', run: show }]), empty: 'No further messages.' });
  const place = h('span', { class: 'place' });
  const [back, forward] = ['Previous', 'Next'].map((title) => h('button', { type: 'button', class: 'small', hidden: true }, title));
  const download = h('button', { type: 'button', class: 'small' }, 'Download CSV');
  const element = h('div', { class: 'stored', hidden: true },
    h('div', { class: 'row spread' }, download, h('div', { class: 'row' }, place, back, forward)), result.element, rows.element, shown);
  /** @type {Selection | null} */
  let selection = null;
  /** @type {{ cursor: string | null, first: number }[]} Where each page up to the shown one begins. */
  let pages = [];
  /** @type {(typeof pages)[number]} */
  let following = { cursor: null, first: 0 };
  let turns = 0;

  /** @param {Stored} message */
  function show(message) {
    say(caption, `The message at offset ${message.offset} arrived at ${fullTime(message.arrived_at)}.`);
    payload.update(readings(dataOf(message)));
    shown.hidden = false;
    shown.scrollIntoView({ block: 'nearest' });
  }

  /** @param {typeof pages} wanted */
  async function turnTo(wanted) {
    const turn = (turns += 1);
    const { first } = wanted[wanted.length - 1];
    let { cursor } = wanted[wanted.length - 1];
    /** @type {Stored[]} */
    const items = [];
    // A response can be empty while the broker reads past the messages of other topics.
    do {
      const answer = await api('stream-messages', { parameters: { ...selection, cursor, limit: PAGE - items.length } });
      if (turn !== turns) return;
      items.push(...answer.items);
      cursor = answer.next;
    } while (cursor && items.length < PAGE);
    [pages, following] = [wanted, { cursor, first: first + items.length }];
    rows.update(items);
    say(place, items.length ? `${count(first + 1)} to ${count(first + items.length)}` : '');
    [back.hidden, forward.hidden, shown.hidden, element.hidden] = [pages.length < 2, !cursor, true, following.first === 0];
  }

  async function saveCsv() {
    const wanted = selection;
    if (!wanted) return '';
    /** @type {Blob[]} */
    const parts = [];
    let size = 0;
    /** @type {string | null} */
    let cursor = null;
    do {
      const options = { parameters: { ...wanted, cursor, format: 'csv', limit: 1000 }, signal: AbortSignal.timeout(30_000) };
      const answer = await open('stream-messages', /** @type {any} */ (options));
      const part = await answer.blob();
      if (wanted !== selection) return '';
      parts.push(part);
      size += part.size;
      if (size > MAX_CSV_BYTES) throw new Error(`the file would exceed ${bytes(MAX_CSV_BYTES)}. Choose a shorter range, or use nightjar ctl history`);
      cursor = answer.headers.get('X-Next-Cursor');
      result.show(`Downloading: ${bytes(size)} so far.`);
    } while (cursor);
    const href = URL.createObjectURL(new Blob(parts, { type: 'text/csv' }));
    h('a', { href, download: `${wanted.filter.replace(/[^\w-]+/g, '_').slice(0, 100)}.csv` }).click();
    // The browser reads the file after the click has returned.
    setTimeout(() => URL.revokeObjectURL(href), 60_000);
    return `Downloaded ${bytes(size)}.`;
  }

  back.addEventListener('click', () => act(back, result, () => turnTo(pages.slice(0, -1))));
  forward.addEventListener('click', () => act(forward, result, () => turnTo([...pages, following])));
  download.addEventListener('click', () => act(download, result, saveCsv));
  return {
    element,
    /** @param {Selection | null} wanted `null` empties the list, and ends its requests. */
    async select(wanted) {
      selection = wanted;
      turns += 1;
      element.hidden = true;
      result.show('');
      if (wanted) await turnTo([{ cursor: null, first: 0 }]);
    },
  };
}

/**
 * The history is read only on request, because the broker scans the whole range for it.
 * @param {string} topic
 * @param {string | null} chosen The field to plot.
 */
function historyView(topic, chosen) {
  const [source, choice, range] = [field('Stream', {}, []), field('Plotted field', {}, []), rangeFields()];
  const chart = plot('', (value) => String(Number(value.toPrecision(15))), { height: 260 });
  const [about, status, result] = [h('p', { class: 'note whole' }), h('p', { class: 'note more', role: 'status' }), outcome()];
  const list = messageList();
  const form = h('form', { class: 'filters' }, source.element, ...range.elements, choice.element, h('button', {}, 'Load'));
  /** @type {Stream[]} */
  let streams = [];
  /** @type {Map<string, Point[]>} */
  let series = new Map();
  let axis = { from: 0, to: 0, bucket: 0 };
  let loads = 0;

  function draw() {
    const names = [...series.keys()];
    chart.element.hidden = choice.element.hidden = names.length === 0;
    if (names.length === 0) return;
    setChoices(choice.input, names.map((name) => [name, visible(name)]));
    const shown = (choice.input.value = chooseField(names, chosen));
    const points = series.get(shown) ?? [];
    chart.rename(`History of ${visible(shown)}`);
    chart.update(points, { from: axis.from, to: axis.to, maxGap: longestPause(points, axis.bucket) });
  }

  function describe() {
    const stream = streams.find((one) => one.name === source.input.value);
    if (!stream) return;
    const holds = stream.oldest_at ? `Its oldest message is from ${fullTime(stream.oldest_at)}.` : 'It has no messages.';
    // The filters show whether the stream still has this topic, or only had it earlier.
    const filters = visible(stream.topics.slice(0, 5).join(', ')) + (stream.topics.length > 5 ? ' and more' : '');
    say(about, `The stream ${stream.name} ${stream.state === 'recording' ? `is recording ${filters}` : 'has stopped recording'}. ${holds}`);
  }

  /** @param {number} mine */
  async function read(mine) {
    const parameters = { stream: String(source.input.value), ...range.period() };
    let messages = 0;
    /** @type {string | null} */
    let cursor = null;
    do {
      /** @type {PlotPart} */
      const part = await api(item('stream-plot', topic), { parameters: { ...parameters, cursor } });
      if (mine !== loads) return;
      const { from, to } = part;
      axis = { from: Date.parse(from), to: Date.parse(to), bucket: part.bucket_ms };
      // In a cluster, messages are not strictly in the order of their times.
      for (const one of part.series) series.set(one.field, [...series.get(one.field) ?? [], ...one.points].sort(([at], [other]) => at - other));
      messages += part.messages;
      cursor = part.next;
      draw();
      const found = `${messageCount(messages)} from ${fullTime(from)} to ${fullTime(to)}.`;
      say(status, cursor ? `Loading: ${messageCount(messages)} so far.` : `${found}${messages && !series.size ? ' There are no numbers to plot.' : ''}`);
      if (part.is_incomplete) result.warn(incompleteNote(part));
      // The plot's absolute times give the list and the file the same messages.
      if (!cursor && messages) await list.select({ stream: parameters.stream, filter: topic, from, to });
    } while (cursor);
  }

  function stop() {
    loads += 1;
    list.select(null);
  }

  function load() {
    stop();
    const mine = loads;
    series = new Map();
    draw();
    describe();
    result.show('');
    say(status, 'Loading…');
    read(mine).catch((error) => {
      if (mine !== loads) return;
      say(status, series.size ? 'The history is incomplete.' : '');
      result.show(error.message, true);
    });
  }

  form.addEventListener('submit', (/** @type {Event} */ event) => {
    event.preventDefault();
    load();
  });
  source.input.addEventListener('change', load);
  range.choice.addEventListener('change', () => range.isCustom() || load());
  choice.input.addEventListener('change', () => {
    chosen = String(choice.input.value);
    draw();
  });
  return {
    element: h('div', {}, about, form, range.note, status, result.element, chart.element, list.element),
    stop,
    /** @param {Stream[]} all The streams that have the topic. */
    update(all) {
      const before = source.input.value;
      streams = all;
      setChoices(source.input, all.map(({ name }) => [name, name]));
      source.element.hidden = all.length < 2;
      if (all.some(({ name }) => name === before)) {
        describe();
        return;
      }
      source.input.value = (all.find(({ state }) => state === 'recording') ?? all[0]).name;
      load();
    },
  };
}

/**
 * @param {string} topic
 * @param {() => Promise<void>} onStarted
 */
function recordingOffer(topic, onStarted) {
  if (topic.startsWith('$')) return h('p', { class: 'empty' }, 'Streams cannot record topics that begin with $.');
  const missing = 'No stream records this topic, so its earlier messages are not stored.';
  if (!may('administrator')) return h('p', { class: 'empty' }, `${missing} Ask an administrator to start recording it.`);
  const button = h('button', { type: 'button', class: 'small' }, 'Record this topic');
  const offer = h('div', { class: 'row spread' }, h('p', { class: 'empty' }, missing), button);
  const element = h('div', {}, offer);

  function close() {
    element.replaceChildren(offer);
    button.focus();
  }

  button.addEventListener('click', () => {
    const form = streamForm({ topic, onCancel: close, async onSaved(saved) {
      await onStarted();
      // The offer remains if the filters do not match this topic.
      if (element.isConnected) element.replaceChildren(offer, h('p', { class: 'outcome', role: 'status' }, `Created the stream ${saved.name}.`));
    } });
    element.replaceChildren(form.element);
    form.focus();
  });
  return element;
}

/**
 * @param {string} topic
 * @param {string | null} chosen The field to plot.
 */
export function historyPanel(topic, chosen) {
  const content = h('div');
  const element = panel('History', content);
  element.querySelector('h2').replaceWith(h('div', { class: 'row spread titled' }, h('h2', {}, 'History'), h('a', { href: '#/streams' }, 'All streams')));
  element.hidden = true;
  /** @type {ReturnType<typeof historyView> | null} */
  let view = null;
  let requests = 0;

  async function refresh() {
    const request = (requests += 1);
    /** @type {{ items: Stream[] }} */
    const { items } = await api('streams', { parameters: { topic } });
    if (request !== requests) return;
    if (items.length) {
      if (!view) content.replaceChildren((view = historyView(topic, chosen)).element);
      view.update(items);
    } else if (view || element.hidden) {
      view?.stop();
      view = null;
      // The periodic refresh reports its own failures.
      content.replaceChildren(recordingOffer(topic, () => refresh().catch(() => {})));
    }
    element.hidden = false;
  }

  return {
    element,
    refresh,
    close() {
      requests += 1;
      view?.stop();
    },
  };
}
