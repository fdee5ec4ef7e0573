// The page of one topic, beside the tree: its payload and messages, its publishers and subscribers, and a form to publish.

import { api, segment } from './api.js';
import { ago, bytes, count, fullTime, visible } from './format.js';
import { clientLink, nodeColumn } from './lists.js';
import { payloadView, readings, textOf } from './payload.js';
import { propertyFields } from './properties.js';
import { remove, removeAll } from './retained.js';
import { storyPanel } from './story.js';
import { liveMessages } from './topic-history.js';
import { messagePanels } from './topic-messages.js';
import { sideTree } from './tree.js';
import { field, h, name, outcome, panel, run, say, table } from './ui.js';

/** @typedef {import('./topic-history.js').Message} Message */

const LISTED_SUBSCRIPTIONS = 20;
const SOURCES = { live: 'Received', retained: 'Retained', stream: 'Stored' };

/** The latest payload, or that of a message that the user has chosen. */
function payloadPanel() {
  const [payload, about] = [payloadView(), h('p', { class: 'note' })];
  const back = h('button', { type: 'button', class: 'small', hidden: true }, 'Show the latest');
  const element = panel('Payload', h('div', { class: 'row spread' }, about, back), payload.element);
  /** @type {(Message | undefined)[]} A message and the one before it. */
  let latest = [];
  /** @type {typeof latest | null} */
  let chosen = null;

  function draw() {
    const [message, previous] = chosen ?? latest;
    [payload.element.hidden, back.hidden] = [!message, !chosen];
    if (!message) {
      say(about, 'This topic has no retained or stored message. Waiting for the next message.');
      return;
    }
    payload.update(readings(message.data, message.sparkplug), previous ? readings(previous.data, previous.sparkplug) : null);
    const cut = message.data.length < message.bytes ? ` Only the first ${bytes(message.data.length)} were recorded.` : '';
    say(about, `${SOURCES[message.source]} ${chosen ? `at ${fullTime(message.at)}` : ago(message.at)}, ${bytes(message.bytes)}, QoS ${message.qos}.${cut}`);
  }

  back.addEventListener('click', () => {
    chosen = null;
    draw();
  });
  payload.element.hidden = true;
  return {
    element,
    current: () => (chosen ?? latest)[0],
    /** @type {(message: Message | undefined, previous: Message | undefined, isChosen: boolean) => void} */
    show(message, previous, isChosen) {
      if (isChosen) chosen = [message, previous];
      else latest = [message, previous];
      draw();
      if (isChosen) element.scrollIntoView({ block: 'nearest' });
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
  const properties = propertyFields();
  const [button, result] = [h('button', {}, 'Publish'), outcome()];
  const copy = h('button', { type: 'button', class: 'small' }, 'Copy the shown payload');
  const form = h('form', {}, target.element, payload.element, properties.element, h('div', { class: 'filters' }, qos.element, retain.element, button, copy));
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
      const { contentType, responseTopic, correlationData, messageExpiry, userProperties } = properties.values();
      const body = {
        topic: to, payload: payload.input.value, qos: Number(qos.input.value), retain: retain.input.checked, content_type: contentType,
        response_topic: responseTopic, correlation_data: correlationData, message_expiry_seconds: messageExpiry, user_properties: userProperties,
      };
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
  const [live, payload, result] = [liveMessages(topic), payloadPanel(), outcome()];
  const messages = messagePanels(topic, parameters, live, payload.show);
  const tree = sideTree(topic, parameters);
  const subscriptions = table('Subscriptions', [
    { title: 'Client', value: (/** @type {any} */ row) => clientLink(row.client_id) },
    { title: 'Filter', value: (/** @type {any} */ row) => ({ name: row.filter }) },
    { title: 'QoS', number: true, minor: true, value: (/** @type {any} */ row) => row.qos },
    nodeColumn,
  ], { key: (/** @type {any} */ row) => `${row.client_id}\u0001${row.filter}`, empty: 'No subscriptions match this topic.' });
  const more = h('a', { href: `#/subscriptions?${new URLSearchParams({ topic })}`, hidden: true });
  const story = storyPanel('topic', topic);
  const retained = h('a', { href: `#/retained/${segment(topic)}`, hidden: true }, 'Retained message');
  const deleteOne = h('button', { type: 'button', class: 'small danger', hidden: true }, 'Delete retained');
  const deleteAll = h('button', { type: 'button', class: 'small danger' }, 'Delete retained subtree');
  let actions = 0;

  async function refreshMessages() {
    await messages.refresh();
    retained.hidden = deleteOne.hidden = !live.hasRetained;
    await story.refresh(`${actions} ${live.hasRetained}`);
  }

  function afterAction() {
    actions += 1;
    refreshMessages().catch((error) => result.show(error.message, true));
  }

  deleteOne.addEventListener('click', () => remove(topic, deleteOne, result).then(afterAction));
  deleteAll.addEventListener('click', () => removeAll(`${topic}/#`, deleteAll, result).then(afterAction));
  root.append(h('div', { class: 'beside' }, tree.element, h('div', { class: 'stack' },
    h('p', { class: 'path' }, tree.link),
    h('div', { class: 'heading' }, h('h1', {}, name(topic, { class: 'whole' })), h('div', { class: 'row' }, retained, deleteOne, deleteAll)),
    result.element, messages.element,
    h('div', { class: 'columns uneven' }, payload.element, messages.list),
    h('div', { class: 'columns top' }, publishPanel(topic, payload.current, afterAction),
      h('div', { class: 'stack' }, story.element, panel('Matching subscriptions', subscriptions.element, more))))));
  return {
    title: visible(topic),
    close() {
      messages.close();
      tree.close();
    },
    async refresh() {
      const wanted = { topic, nodes: 'all', limit: LISTED_SUBSCRIPTIONS };
      const [found] = await Promise.all([api('subscriptions', { parameters: wanted }), refreshMessages(), tree.refresh()]);
      subscriptions.update(found.items);
      more.hidden = !found.next;
      say(more, `Show all ${count(found.total)}`);
    },
  };
}
