// The panels with a topic's plot and its list of messages, which share a time range. The range and the stream are in the URL.

import { api } from './api.js';
import { bytes, clockTime, count, fullTime, visible, without } from './format.js';
import { act, messageCount, saveFile, setChoices } from './forms.js';
import { clientLink } from './lists.js';
import { textOf } from './payload.js';
import { incompleteNote, periodIn, rangeFields, spanOf } from './range.js';
import { recordingOffer } from './stream-form.js';
import { isSame, lastStored, merge, storedMessages } from './topic-history.js';
import { topicPlot } from './topic-plot.js';
import { field, h, outcome, panel, say, setQuery, table } from './ui.js';

/**
 * @typedef {import('./topic-history.js').Message} Message
 * @typedef {import('./range.js').Period} Period
 * @typedef {import('./stream-form.js').Stream} Stream
 */

const PAGE = 10;
/** The stream is read again at most this often, when the live messages no longer continue it. */
const RELOAD_MS = 60_000;

/** @param {number} at */
function timeOf(at) {
  const isToday = new Date(at).toDateString() === new Date().toDateString();
  return { text: isToday ? clockTime(at) : fullTime(at), title: new Date(at).toISOString(), mark: 'nowrap' };
}

/** @param {Message} message */
function publisher(message) {
  if (message.client_id !== null) return clientLink(message.client_id);
  if (message.source !== 'live') return { text: message.source === 'retained' ? '(retained)' : '(stored)', mark: 'none' };
  return message.is_will ? '(last will)' : '(API)';
}

/** @param {Message} message */
export function summary(message) {
  if (message.sparkplug !== null) return { name: [...message.fields].slice(0, 8).map((pair) => pair.join(': ')).join(', ') || 'Sparkplug B', mark: 'long' };
  return { name: textOf(message.data)?.slice(0, 120) ?? '(binary)', mark: 'long' };
}

/**
 * Whether a stream records the topic now. The broker also lists the streams that recorded it earlier.
 * @param {Stream} stream
 * @param {string} topic
 */
function records(stream, topic) {
  const levels = topic.split('/');
  return stream.state === 'recording' && stream.topics.map((filter) => filter.split('/')).some((filter) => (filter.at(-1) === '#' || filter.length === levels.length)
    && filter.every((level, index) => level === '#' || (level === '+' ? index < levels.length : level === levels[index])));
}

/**
 * @param {string} topic
 * @param {URLSearchParams} parameters
 * @param {import('./topic-plot.js').Live} live
 * @param {(message: Message | undefined, previous: Message | undefined, isChosen: boolean) => void} onShow Receives the latest
 *   message on each change, and a message that the user has chosen.
 */
export function messagePanels(topic, parameters, live, onShow) {
  let period = periodIn(parameters);
  /** The period to which "Reset zoom" returns. */
  let unzoomed = period.to ? { from: '-1h' } : period;
  /** @type {Stream | undefined} */
  let stream;
  /** @type {Stream[] | null} */
  let streams = null;
  /** @type {import('./topic-plot.js').Stored | null} */
  let stored = null;
  /** @type {Message | undefined} The stream's last message, which can be outside the period. */
  let last;
  /** @type {Message[]} The live messages in the list. They change only on the first page, so that the others stand still. */
  let listedLive = [];
  /** @type {Message[]} */
  let listed = [];
  let [first, loadedAt, requests] = [0, 0, 0];

  const [source, range, result, listResult] = [field('Stream', {}, []), rangeFields(), outcome(), outcome()];
  const apply = h('button', {}, 'Apply');
  const form = h('form', { class: 'filters' }, ...range.elements, apply, source.element);
  const chart = topicPlot(parameters.getAll('field'), (span) => {
    const [from, to] = (span ?? []).map((at) => new Date(at).toISOString());
    choose(span ? { from, to } : unzoomed);
  });
  const rows = table('Messages', [
    { title: 'Time', value: (/** @type {Message} */ row) => timeOf(row.at) },
    { title: 'Payload', value: summary },
    { title: 'Published by', value: publisher },
    { title: 'QoS', number: true, minor: true, value: (/** @type {Message} */ row) => ({ text: `${row.qos}${row.retain ? ', retain' : ''}`, mark: 'nowrap' }) },
  ], { key: (/** @type {Message} */ row) => row.id, empty: 'No messages in this range.',
    actions: /** @type {any} */ ([{ title: 'Show', run: (/** @type {Message} */ row) => onShow(row, listed[listed.indexOf(row) + 1], true) }]) });
  const [place, about, notes] = [h('span', { class: 'place' }), h('p', { class: 'note whole more' }), h('p', { class: 'note more', role: 'status' })];
  const [download, newer, older] = ['Download CSV', 'Newer', 'Older'].map((title) => h('button', { type: 'button', class: 'small', hidden: true }, title));
  const offer = h('div', { class: 'more', hidden: true }, recordingOffer(topic, () => refresh().catch(() => {})));
  const element = h('section', { class: 'panel history', 'aria-label': 'History' }, form, range.note, result.element, notes, chart.element, about, offer);
  const list = panel('Messages', rows.element, h('div', { class: 'row pages' }, download, place, newer, older), listResult.element);
  list.classList.add('messages');

  function draw() {
    const span = spanOf(period);
    const storedUntil = stored?.span?.[1] ?? 0;
    if (first === 0) listedLive = live.messages.filter(({ at }) => at >= span[0] && at < span[1]);
    listed = merge(listedLive, stored?.messages ?? [], storedUntil, stored?.isListed ?? true);
    const total = listed.length + (stored && !stored.isListed ? stored.total - stored.messages.length : 0);
    const page = listed.slice(first, first + PAGE);
    const isLoading = stored !== null && !stored.isListed && !stored.messages.length;
    rows.update(page);
    rows.element.hidden = isLoading && !page.length;
    say(place, isLoading ? `Loading: ${messageCount(total)} so far` : page.length ? `${count(first + 1)} to ${count(first + page.length)} of ${count(total)}` : '');
    [newer.hidden, older.hidden, download.hidden] = [first === 0, isLoading || first + PAGE >= total, !stored?.isPlotted || total === 0];

    const isRecording = stream !== undefined && records(stream, topic);
    const [from, until] = [stream?.oldest_at, stream?.newest_at].map((at) => Date.parse(at ?? '') || 0);
    chart.update(live, stored, [from || Infinity, isRecording ? Infinity : until + 1], span);
    const gaps = live.gaps.filter(([, end]) => !isRecording || end > storedUntil).slice(-3).map((gap) => `from ${gap.map(fullTime).join(' to ')}`).join(', and ');
    say(notes, [incompleteNote(stored?.completeness ?? {}), gaps && `Messages may be missing ${gaps}.`, without(live.missing)].filter(Boolean).join(' '));
    const holds = from ? `Its oldest message is from ${fullTime(from)}.` : 'It has no messages.';
    say(about, stream ? `The stream ${visible(stream.name)} ${isRecording ? 'records' : 'no longer records'} this topic. ${holds}` : '');

    const newest = live.messages.at(-1);
    const kept = last ?? stored?.messages[0];
    const isStoredNewer = kept && (!newest || (kept.at > newest.at && !isSame(kept, newest)));
    const [latest, previous] = isStoredNewer ? [kept, undefined] : [newest, live.messages.at(-2)];
    onShow(latest, previous ?? (latest && listed[0] && isSame(latest, listed[0]) ? listed[1] : undefined), false);
  }

  async function load() {
    if (stored) stored.isClosed = true;
    // The plot of a young stream begins with its oldest message, and the broker's intervals must divide that time.
    const isYoung = !period.to && spanOf(period)[0] < Date.parse(stream?.oldest_at ?? '');
    const mine = (stored = stream ? storedMessages(topic, stream.name, isYoung ? {} : period) : null);
    [first, loadedAt] = [0, performance.now()];
    for (const one of [result, listResult]) one.show('');
    draw();
    try {
      await mine?.readPlot(draw);
      await mine?.readList(PAGE + 1);
    } catch (error) {
      if (mine !== stored) return;
      // The live messages are still shown.
      stored = null;
      result.show(/** @type {Error} */ (error).message, true);
    }
    if (!mine?.isClosed) draw();
  }

  /** @param {Period} wanted */
  function choose(wanted) {
    period = wanted;
    if (!period.to) unzoomed = period;
    range.show(period);
    apply.hidden = !range.isCustom();
    setQuery({ from: period.from ?? 'all', to: period.to });
    load();
  }

  /** @param {Stream | undefined} wanted */
  async function useStream(wanted) {
    const isChanged = wanted?.name !== stream?.name;
    stream = wanted;
    if (!isChanged) return;
    last = undefined;
    load();
    if (!wanted) return;
    source.input.value = wanted.name;
    const isWanted = () => stream?.name === wanted.name && element.isConnected;
    const found = await lastStored(topic, wanted.name, isWanted);
    if (isWanted()) last = found;
  }

  async function refresh() {
    const request = (requests += 1);
    /** @type {[{ items: Stream[] }, void]} */
    const [{ items }] = await Promise.all([api('streams', { parameters: { topic } }), live.poll()]);
    if (request !== requests) return;
    streams = items;
    setChoices(source.input, items.map(({ name }) => [name, name]));
    [source.element.hidden, offer.hidden] = [items.length < 2, items.length > 0];
    const storedUntil = stored?.span?.[1] ?? Infinity;
    const isBehind = !period.to && (live.since > storedUntil || live.gaps.some(([, end]) => end > storedUntil));
    if (isBehind && first === 0 && stored?.isPlotted && !download.hasAttribute('aria-disabled') && performance.now() - loadedAt > RELOAD_MS) load();
    const name = stream?.name ?? parameters.get('stream');
    await useStream(items.find((one) => one.name === name) ?? items.find((one) => records(one, topic)) ?? items[0]);
    draw();
  }

  /** @type {(button: HTMLElement, step: number) => void} */
  const turn = (button, step) => button.addEventListener('click', () => act(button, listResult, async () => {
    const [mine, wanted] = [stored, first + step];
    await mine?.readList(wanted + PAGE + 1);
    if (mine === stored) first = wanted;
    draw();
  }));
  turn(newer, -PAGE);
  turn(older, PAGE);
  download.addEventListener('click', () => act(download, listResult, async () => {
    const file = await stored?.readCsv((size) => listResult.show(`Downloading: ${bytes(size)} so far.`));
    if (!file) return '';
    saveFile(`${topic.replace(/[^\w-]+/g, '_').slice(0, 100)}.csv`, file);
    return `Downloaded ${bytes(file.size)}.`;
  }));
  form.addEventListener('submit', (/** @type {Event} */ event) => {
    event.preventDefault();
    act(apply, result, async () => choose(range.period()));
  });
  range.choice.addEventListener('change', () => (range.isCustom() ? (apply.hidden = false) : choose(range.period())));
  source.input.addEventListener('change', () => {
    setQuery({ stream: source.input.value });
    useStream(streams?.find(({ name }) => name === source.input.value)).then(draw, (error) => result.show(error.message, true));
  });
  range.show(period);
  [apply.hidden, source.element.hidden] = [!range.isCustom(), true];

  return {
    element,
    list,
    refresh,
    close() {
      requests += 1;
      if (stored) stored.isClosed = true;
    },
  };
}
