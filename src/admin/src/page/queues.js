// Browses the queue of a client, a bridge or a shared subscription without consuming it.

import { api, item, segment } from './api.js';
import { bytes, count, fromBase64, fullTime, visibleName } from './format.js';
import { act } from './forms.js';
import { bridgeOf, list } from './lists.js';
import { may } from './login.js';
import { payloadView, readings } from './payload.js';
import { h, name, outcome, panel, say, table } from './ui.js';

/**
 * @typedef {{ sequence: number, arrived_at: string | null, topic: string, qos: number, retain: boolean, bytes: number,
 *   payload_preview: string | null, payload_base64?: string | null }} Queued
 * @typedef {{ items: Queued[], next: string | null, total?: number }} Page
 */

/** The number of messages that the page of a client shows. */
const PREVIEWED = 5;

const COLUMNS = [
  { title: 'Topic', value: (/** @type {Queued} */ row) => ({ name: row.topic }) },
  { title: 'Arrived', value: (/** @type {Queued} */ row) => ({ text: fullTime(row.arrived_at), mark: 'nowrap' }) },
  { title: 'Preview', value: (/** @type {Queued} */ row) => (row.payload_preview === null ? { text: '(binary)', mark: 'none' } : { name: row.payload_preview }) },
  { title: 'Size', number: true, minor: true, value: (/** @type {Queued} */ row) => ({ text: bytes(row.bytes), mark: 'nowrap' }) },
  { title: 'QoS', number: true, minor: true, value: (/** @type {Queued} */ row) => `${row.qos}${row.retain ? ', retain' : ''}` },
];

/** @param {Queued} row */
const key = (row) => String(row.sequence);

/**
 * @param {string} queue
 * @param {object} parameters
 * @returns {Promise<Page | null>} `null` if there is no such queue.
 */
function readQueue(queue, parameters) {
  return api(item('queues', queue, '/messages'), { parameters }).catch((error) => (error.status === 404 ? null : Promise.reject(error)));
}

/**
 * Reads a message with its payload. Pages with payloads can be shorter than requested.
 * @param {string} queue
 * @param {number} sequence
 * @param {string | null} cursor A cursor before the message.
 * @param {number} limit The number of messages from the cursor up to and including the message.
 * @returns {Promise<Queued | undefined>}
 */
async function readMessage(queue, sequence, cursor, limit) {
  const page = await readQueue(queue, { cursor, limit, payloads: true });
  const found = page?.items.find((message) => message.sequence === sequence);
  if (found || !page?.next || !page.items.length || page.items.length >= limit) return found;
  return readMessage(queue, sequence, page.next, limit - page.items.length);
}

/**
 * Shows a payload in a dialog.
 * @param {string} topic
 * @param {Uint8Array} data
 */
export function showMessage(topic, data) {
  const view = payloadView();
  view.update(readings(data));
  const dialog = h('dialog', { class: 'ask wide', 'aria-label': 'Message', onclose: () => dialog.remove() },
    h('form', { method: 'dialog' }, h('h2', {}, name(topic)), view.element, h('div', { class: 'row end' }, h('button', {}, 'Close'))));
  document.body.append(dialog);
  dialog.showModal();
}

/** @param {string} queue */
function ownerLink(queue) {
  const bridge = bridgeOf(queue);
  if (bridge !== null) return h('a', { href: `#/bridges/${segment(bridge)}` }, 'Back to the bridge');
  if (queue.startsWith('$share/')) return h('a', { href: '#/sessions' }, 'Sessions');
  return h('a', { href: `#/clients/${segment(queue)}` }, 'Back to the client');
}

/**
 * @param {HTMLElement} root
 * @param {string} queue
 * @param {URLSearchParams} parameters
 */
export function queuePage(root, queue, parameters) {
  const result = outcome();
  const unknown = h('p', { class: 'outcome warn', hidden: true }, 'There is no stored queue of this name.');
  /** @type {WeakMap<Queued, { cursor: string | null, limit: number }>} Where each listed message was found. */
  const positions = new WeakMap();

  /** @param {{ cursor: string | null }} wanted */
  async function ask(wanted) {
    const page = await readQueue(queue, wanted);
    unknown.hidden = page !== null;
    page?.items.forEach((message, index) => positions.set(message, { cursor: wanted.cursor, limit: index + 1 }));
    return page ?? { items: [], next: null };
  }

  /** @type {(row: Queued, button: HTMLElement) => void} */
  const show = (row, button) => act(button, result, async () => {
    const { cursor = null, limit = 1 } = positions.get(row) ?? {};
    const message = await readMessage(queue, row.sequence, cursor, limit);
    if (!message) result.warn('This message has left the queue.');
    else if (result.element.isConnected) showMessage(message.topic, fromBase64(message.payload_base64 ?? ''));
  });

  root.append(h('p', { class: 'path' }, ownerLink(queue)));
  const screen = list(root, {
    title: `Queue of ${visibleName(queue)}`, parameters, ask, key, columns: COLUMNS, filters: [], empty: 'No messages are queued.',
    note: 'Oldest first. Browsing does not remove messages from the queue.',
    actions: /** @type {any} */ ([{ title: 'Show', run: show }]),
  });
  root.querySelector('.filters')?.replaceWith(unknown, result.element);
  return { ...screen, tab: () => (bridgeOf(queue) === null ? 'sessions' : 'bridges') };
}

/**
 * A panel with the oldest messages of a queue. It is hidden while the queue is empty.
 * @param {string} queue
 */
export function queuePanel(queue) {
  const rows = table('Queued messages', COLUMNS, { key });
  const link = h('a', { href: `#/queues/${segment(queue)}` });
  const element = panel('Queued messages', rows.element, h('p', { class: 'more' }, link));
  element.hidden = true;
  return {
    element,
    /** @param {number} queued */
    async refresh(queued) {
      const page = queued && may('viewer') ? await readQueue(queue, { limit: PREVIEWED }) : null;
      element.hidden = !page?.items.length;
      rows.update(page?.items ?? []);
      say(link, `Browse the queue (${count(page?.total ?? queued)})`);
    },
  };
}
