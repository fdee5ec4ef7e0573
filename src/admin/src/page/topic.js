// One topic: its payload, recent messages, a plot, its history, its publishers and subscribers, and a form to publish.

import { api, item, segment } from './api.js';
import { ago, bytes, clockTime, count, fromBase64, fullTime, visible, without } from './format.js';
import { setChoices } from './forms.js';
import { clientLink } from './lists.js';
import { chooseField, numericFields, payloadView, readings, textOf } from './payload.js';
import { plot } from './plot.js';
import { remove, removeAll } from './retained.js';
import { storyPanel } from './story.js';
import { historyPanel } from './topic-history.js';
import { field, h, name, outcome, panel, run, say, table } from './ui.js';

/**
 * @typedef {{ at: string, client_id: string | null, is_will: boolean, qos: number, retain: boolean, bytes: number,
 *   payload_base64: string, node: string | null, sparkplug: string | null }} Received
 * @typedef {import('./plot.js').Gap} Gap
 * @typedef {Received & { id: number, isStored: boolean, data: Uint8Array, fields: Map<string, number> }} Message
 */

/** The page keeps this many messages, and this much of their payloads. */
const MAX_MESSAGES = 2000;
const MAX_BYTES = 16 << 20;
const MAX_GAPS = 100;
const LISTED_MESSAGES = 20;
const LISTED_SUBSCRIPTIONS = 200;

/** @param {Message} message */
function publisher(message) {
  if (message.client_id !== null) return clientLink(message.client_id);
  if (message.isStored) return '(stored retained message)';
  return message.is_will ? '(last will)' : '(API)';
}

/** @param {Message} message */
function summary(message) {
  if (message.sparkplug !== null) return { name: [...message.fields].slice(0, 8).map((pair) => pair.join(': ')).join(', ') || 'Sparkplug B', mark: 'long' };
  return { name: textOf(message.data)?.slice(0, 120) ?? '(binary)', mark: 'long' };
}

/**
 * Whether `one` is the same message as `other`, with at least as much of its payload. A retained message can be both stored
 * and recorded.
 * @param {Received} one
 * @param {Received} other
 */
function covers(one, other) {
  return one.bytes === other.bytes && Math.abs(Date.parse(one.at) - Date.parse(other.at)) < 1000
    && one.payload_base64.startsWith(other.payload_base64.slice(0, one.payload_base64.length > other.payload_base64.length ? -4 : Infinity));
}

/**
 * The plot, with a choice of the numeric fields. The chosen field is in the URL.
 * @param {string | null} chosen
 */
function plotPanel(chosen) {
  const chart = plot('', (value) => String(Number(value.toPrecision(15))), { height: 220 });
  const choice = field('Field', {}, []);
  const element = panel('Plot', h('div', { class: 'filters' }, choice.element), chart.element);
  element.hidden = true;
  /** @type {Message[]} */
  let messages = [];
  /** @type {Gap[]} */
  let gaps = [];

  function draw() {
    const names = [...new Set(messages.flatMap((message) => [...message.fields.keys()]))].slice(0, 500);
    element.hidden = names.length === 0;
    setChoices(choice.input, names.map((value) => [value, visible(value)]));
    const shown = chooseField(names, chosen);
    choice.input.value = shown;
    chart.rename(visible(shown ?? ''));
    // An old retained value would squeeze the live values into a corner.
    const live = messages.filter((message) => !message.isStored && message.fields.has(shown));
    const plotted = live.length > 1 ? live : messages.filter((message) => message.fields.has(shown));
    chart.update(plotted.map((message) => [Date.parse(message.at), message.fields.get(shown) ?? 0]), { gaps });
  }

  choice.input.addEventListener('change', () => {
    chosen = String(choice.input.value);
    history.replaceState(history.state, '', `${location.hash.split('?')[0]}?${new URLSearchParams({ field: chosen })}`);
    draw();
  });
  return {
    element,
    /**
     * @param {Message[]} all
     * @param {Gap[]} unrecorded
     */
    update(all, unrecorded) {
      [messages, gaps] = [all, unrecorded];
      draw();
    },
  };
}

/**
 * @param {string} topic
 * @param {() => Message | undefined} current The message that is shown.
 * @param {() => void} onPublished
 */
function publishPanel(topic, current, onPublished) {
  const target = field('Topic', { value: topic, required: true });
  const payload = field('Message', { rows: 3 });
  const qos = field('QoS', {}, ['0', '1', '2']);
  const retain = field('Retain', { type: 'checkbox' });
  const [button, result] = [h('button', {}, 'Publish'), outcome()];
  const copy = h('button', { type: 'button', class: 'small' }, 'Copy the shown payload');
  const form = h('form', {}, target.element, payload.element, h('div', { class: 'filters' }, qos.element, retain.element, button, copy));
  copy.addEventListener('click', () => {
    const message = current();
    const text = message && message.sparkplug === null && message.data.length === message.bytes ? textOf(message.data) : null;
    result.show(text === null ? 'only a complete text payload can be copied' : '', text === null);
    if (text !== null) payload.input.value = text;
  });
  form.addEventListener('submit', (/** @type {Event} */ event) => {
    event.preventDefault();
    run(button, result, async () => {
      // A text field drops line breaks, which a topic can contain.
      const to = target.input.value === topic.replace(/[\r\n]/g, '') ? topic : target.input.value;
      const body = { topic: to, payload: payload.input.value, qos: Number(qos.input.value), retain: retain.input.checked };
      const { code, reason } = await api('publish', { method: 'POST', body });
      if (code >= 0x80) throw new Error(reason);
      onPublished();
      return code === 0 ? 'Published.' : `Published: ${reason}.`;
    });
  });
  const element = panel('Publish', form, result.element);
  element.classList.add('needs-operator');
  return element;
}

/**
 * @param {HTMLElement} root
 * @param {string} topic
 * @param {URLSearchParams} parameters
 */
export function topicPage(root, topic, parameters) {
  /** @type {Message[]} Oldest first. */
  let messages = [];
  /** @type {Message | undefined} The message that the user has chosen instead of the latest. */
  let pinned;
  /** @type {string | null} */
  let cursor = null;
  let ids = 0;
  /** @type {Gap[]} */
  let gaps = [];
  /** @type {Promise<void>} Requests run one after the other, because each needs the cursor of the previous one. */
  let polling = Promise.resolve();
  const current = () => pinned ?? messages.at(-1);

  const result = outcome();
  const [payload, about, note] = [payloadView(), h('p', { class: 'note' }), h('p', { class: 'note', role: 'status' })];
  const latest = h('button', { type: 'button', class: 'small', hidden: true, onclick: () => pin(undefined) }, 'Show the latest');
  const chart = plotPanel(parameters.get('field'));
  const recorded = historyPanel(topic, parameters.get('field'));
  const recent = table('Recent messages', [
    { title: 'Time', value: (/** @type {Message} */ message) => ({ text: message.isStored ? fullTime(message.at) : clockTime(message.at), title: fullTime(message.at) }) },
    { title: 'Payload', value: summary },
    { title: 'Published by', value: publisher },
    { title: 'QoS', number: true, minor: true, value: (/** @type {Message} */ message) => `${message.qos}${message.retain ? ', retain' : ''}` },
  ], { key: (/** @type {Message} */ message) => String(message.id), actions: /** @type {any} */ ([{ title: 'Show', run: pin }]),
    empty: 'No messages since you opened this page.' });
  const subscriptions = table('Subscriptions', [
    { title: 'Client', value: (/** @type {any} */ row) => clientLink(row.client_id) },
    { title: 'Filter', value: (/** @type {any} */ row) => ({ name: row.filter }) },
    { title: 'QoS', number: true, minor: true, value: (/** @type {any} */ row) => row.qos },
    { title: 'Node', minor: true, value: (/** @type {any} */ row) => (row.node ? { name: row.node } : '–') },
  ], { key: (/** @type {any} */ row) => `${row.client_id}\u0001${row.filter}`, empty: 'No subscriptions match this topic.' });
  const more = h('a', { href: `#/subscriptions?${new URLSearchParams({ topic })}`, hidden: true });
  const story = storyPanel('topic', topic);
  let actions = 0;
  const refreshStory = () => story.refresh(`${actions} ${stored.hidden}`);
  const update = () => poll().then(() => { actions += 1; }).then(refreshStory).catch((error) => result.show(error.message, true));

  const stored = h('a', { href: `#/retained/${segment(topic)}`, hidden: true }, 'Retained message');
  const deleteOne = h('button', { type: 'button', class: 'small danger', hidden: true }, 'Delete retained');
  const deleteAll = h('button', { type: 'button', class: 'small danger' }, 'Delete retained subtree');
  deleteOne.addEventListener('click', () => remove(topic, deleteOne, result).then(update));
  deleteAll.addEventListener('click', () => removeAll(`${topic}/#`, deleteAll, result).then(update));

  /** @param {Message | undefined} message */
  function pin(message) {
    pinned = message;
    draw();
    payload.element.scrollIntoView({ block: 'nearest' });
  }

  function draw() {
    const message = current();
    [payload.element.hidden, latest.hidden] = [!message, !pinned];
    recent.update(messages.slice(-LISTED_MESSAGES).reverse());
    if (!message) {
      say(about, 'This topic has no retained message. Waiting for the next message.');
      return;
    }
    const previous = messages[messages.indexOf(message) - 1];
    payload.update(readings(message.data, message.sparkplug), previous ? readings(previous.data, previous.sparkplug) : null);
    const cut = message.data.length < message.bytes ? ` Only the first ${bytes(message.data.length)} were recorded.` : '';
    say(about, `${message.isStored ? 'Retained' : 'Received'} ${ago(message.at)}, ${bytes(message.bytes)}, QoS ${message.qos}.${cut}`);
  }

  /** @type {(received: Received, isStored: boolean) => Message} */
  function decode(received, isStored) {
    const data = fromBase64(received.payload_base64);
    const fields = data.length === received.bytes ? numericFields(data, received.sparkplug) : new Map();
    return { ...received, id: (ids += 1), isStored, data, fields };
  }

  async function fetchMessages() {
    /** @type {{ messages: Received[], retained: Received | null, cursor: string, missing: object[], gap?: { from: string, until: string } | null }} */
    const answer = await api(item('topic-history', topic), { parameters: { cursor } });
    const { retained } = answer;
    cursor = answer.cursor;
    if (answer.gap) gaps = [...gaps.slice(1 - MAX_GAPS), [Date.parse(answer.gap.from), Date.parse(answer.gap.until)]];
    const kept = messages.filter((message) => !message.isStored || retained !== null);
    messages = [...kept, ...answer.messages.map((received) => decode(received, false))];
    if (retained && !messages.some((message) => covers(message, retained))) {
      messages = [decode(retained, true), ...messages.filter((message) => !message.isStored && !covers(retained, message))];
    }
    messages = messages.filter((message) => !message.isStored || !messages.some((other) => other !== message && covers(other, message)));
    messages.sort((one, other) => Date.parse(one.at) - Date.parse(other.at));
    let size = messages.reduce((sum, message) => sum + message.data.length, 0);
    while (messages.length > MAX_MESSAGES || size > MAX_BYTES) size -= messages.shift()?.data.length ?? 0;
    stored.hidden = deleteOne.hidden = retained === null;
    const periods = gaps.slice(-3).map(([from, until]) => `from ${fullTime(from)} to ${fullTime(until)}`).join(', and ');
    say(note, `${periods && `Messages may not have been recorded ${periods}.`} ${without(answer.missing)}`.trim());
    chart.update(messages, gaps);
    draw();
  }

  function poll() {
    polling = polling.catch(() => {}).then(fetchMessages);
    return polling;
  }

  root.append(
    h('p', { class: 'path' }, h('a', { href: '#/topics' }, 'Topics')),
    h('div', { class: 'heading' }, h('h1', {}, name(topic, { class: 'whole' })), h('div', { class: 'row' }, stored, deleteOne, deleteAll)),
    result.element, note,
    h('div', { class: 'columns' }, panel('Payload', h('div', { class: 'row spread' }, about, latest), payload.element), chart.element),
    panel('Recent messages', recent.element), recorded.element,
    h('div', { class: 'columns' }, publishPanel(topic, current, update), panel('Matching subscriptions', subscriptions.element, more)),
    story.element);
  payload.element.hidden = true;
  return {
    title: visible(topic),
    close: recorded.close,
    async refresh() {
      const wanted = { topic, nodes: 'all', limit: LISTED_SUBSCRIPTIONS };
      const [found] = await Promise.all([api('subscriptions', { parameters: wanted }), poll().then(refreshStory), recorded.refresh()]);
      subscriptions.update(found.items);
      more.hidden = !found.next;
      say(more, `Show all ${count(found.total)}`);
    },
  };
}
