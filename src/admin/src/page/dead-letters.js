// Dead letters: the list of queues, and the messages of one queue with replay and discard.

import { api, segment } from './api.js';
import { bytes, count, fullTime, visible, words } from './format.js';
import { list, timeCell } from './lists.js';
import { confirm, facts, field, h, outcome, panel, run } from './ui.js';

/**
 * @typedef {{ id: string, destination: string, reason: string, messages: number, bytes: number, since: string, latest: string }} Queue
 * @typedef {{ id: string, topic: string, arrived_at: string | null, bytes: number, payload_preview: string | null,
 *   detail: string | null }} Letter
 * @typedef {{ replayed?: number, discarded?: number, kept?: Record<string, number>, next: string | null }} Batch
 */

/**
 * Why a replay keeps a message, and what to do about it.
 * @type {Record<string, string>}
 */
const CAUSES = {
  no_destination: 'The destination does not exist. Connect the client with a persistent session, or configure the bridge.',
  incoming: 'The messages came from a remote broker. Correct the rules or the filter of the bridge, and it publishes them.',
  not_subscribed: 'The destination is not subscribed to the topic. Subscribe it, or add a bridge rule.',
  denied: 'The destination is not authorized. Allow it to receive the topic.',
  other_user: 'The client ID now belongs to another user. If that is intended, enter it in “Replay to”.',
  expired: 'The messages have expired. To deliver them anyway, select “Include expired messages”.',
  queue_full: 'The queue of the destination is full. Replay again when it has room.',
};

/** @param {number} number */
const messages = (number) => (number === 1 ? '1 message' : `${count(number)} messages`);

/**
 * Repeats a replay or a discard until the broker has handled the whole selection.
 * @param {string} path
 * @param {{ method: string, parameters: Record<string, string>, body?: object }} request
 * @param {(done: number) => void} onProgress
 */
async function complete(path, request, onProgress) {
  /** @type {Map<string, number>} */
  const kept = new Map();
  let done = 0;
  let cursor = null;
  do {
    /** @type {Batch} */
    const batch = await api(path, { ...request, parameters: { ...request.parameters, cursor } }).catch((error) => {
      throw done ? new Error(`${error.message} (after at least ${messages(done)})`) : error;
    });
    done += batch.replayed ?? batch.discarded ?? 0;
    for (const [cause, number] of Object.entries(batch.kept ?? {})) kept.set(cause, (kept.get(cause) ?? 0) + number);
    cursor = batch.next;
    if (cursor) onProgress(done);
  } while (cursor);
  return { done, kept };
}

/**
 * @param {HTMLElement} root
 * @param {string} _rest
 * @param {URLSearchParams} parameters
 */
export function deadLetters(root, _rest, parameters) {
  return list(root, {
    title: 'Dead letters', path: 'dead-letters', parameters, empty: 'No dead letters found.',
    note: 'Messages that left a persistent queue undelivered, grouped by destination, reason and hour. Open a row to see its messages.',
    key: (/** @type {Queue} */ row) => row.id,
    filters: [{ name: 'destination', label: 'Destination', placeholder: 'exact match' }],
    columns: [
      { title: 'Destination', value: (/** @type {Queue} */ row) => ({ name: row.destination, href: `#/dead-letters/${segment(row.id)}` }) },
      { title: 'Reason', value: (/** @type {Queue} */ row) => words(row.reason) },
      { title: 'Messages', number: true, value: (/** @type {Queue} */ row) => count(row.messages) },
      { title: 'Size', number: true, minor: true, value: (/** @type {Queue} */ row) => bytes(row.bytes) },
      { title: 'Latest', value: (/** @type {Queue} */ row) => timeCell(row.latest) },
      { title: 'ID', minor: true, value: (/** @type {Queue} */ row) => row.id },
    ],
  });
}

/**
 * @param {HTMLElement} root
 * @param {string} id
 * @param {URLSearchParams} parameters
 */
export function deadLetterQueue(root, id, parameters) {
  root.append(h('p', { class: 'path' }, h('a', { href: '#/dead-letters' }, 'All dead letters')));
  const letters = list(root, {
    title: `Dead letters ${visible(id)}`, path: 'dead-letters/messages', fixed: { id }, parameters, filters: [], empty: 'No messages found.',
    key: (/** @type {Letter} */ row) => row.id,
    columns: [
      { title: 'Topic', value: (/** @type {Letter} */ row) => ({ name: row.topic }) },
      { title: 'Arrived', value: (/** @type {Letter} */ row) => ({ text: fullTime(row.arrived_at), mark: 'nowrap' }) },
      { title: 'Preview', value: (/** @type {Letter} */ row) => (row.payload_preview === null ? { text: '(binary)', mark: 'none' } : { name: row.payload_preview }) },
      { title: 'Size', number: true, minor: true, value: (/** @type {Letter} */ row) => bytes(row.bytes) },
      { title: 'Detail', value: (/** @type {Letter} */ row) => (row.detail ? { name: row.detail } : '–') },
    ],
  });
  const summary = facts();
  const result = outcome();
  const to = field('Replay to', { placeholder: 'original destination' });
  const expired = field('Include expired messages', { type: 'checkbox' });
  const replayButton = h('button', {}, 'Replay');
  const discardButton = h('button', { type: 'button', class: 'danger', onclick: () => act(discardButton, discard) }, 'Discard');
  const form = h('form', { class: 'filters' }, to.element, expired.element, replayButton, discardButton);
  form.addEventListener('submit', (/** @type {Event} */ event) => {
    event.preventDefault();
    act(replayButton, replay);
  });
  const actions = panel('Replay or discard', h('div', { class: 'stack' },
    h('p', { class: 'note' }, 'To replay to another destination, enter a client ID, $bridge/NAME or $share/GROUP/FILTER.'), form));
  actions.classList.add('needs-operator');
  const known = h('div', { class: 'columns', hidden: true }, panel('Queue', summary.element), actions);
  // The list has no filters, because the actions apply to the whole queue.
  root.querySelector('.filters')?.replaceWith(known, result.element);

  /** @returns {Promise<Queue | undefined>} */
  async function find() {
    const { items } = await api('dead-letters', { parameters: { id } });
    return items.find((/** @type {Queue} */ queue) => queue.id === id);
  }

  /**
   * Runs an action on the current state of the queue, so that its confirmation has the current count.
   * @param {HTMLElement} button
   * @param {(queue: Queue) => Promise<void>} action
   */
  function act(button, action) {
    // A discard during a replay would delete the messages that the replay has not reached.
    if (form.querySelector('[aria-disabled]')) return;
    run(button, result, async () => {
      const queue = await find();
      if (queue) await action(queue);
      else result.warn('This queue no longer exists.');
      // The periodic refresh reports its own failures.
      await refresh().catch(() => {});
    });
  }

  /** @param {Queue} queue */
  async function replay(queue) {
    const request = { method: 'POST', parameters: { id, to: to.input.value, include_expired: expired.input.checked ? 'true' : '' }, body: {} };
    if (!(await confirm(`Replay ${messages(queue.messages)} to this destination?`, 'Replay', to.input.value || queue.destination))) return;
    const { done, kept } = await complete('dead-letters/replay', request, (number) => result.show(`Replaying: ${messages(number)} so far.`));
    const causes = [...kept].map(([cause, number]) => `Kept ${messages(number)}: ${CAUSES[cause] ?? `${words(cause)}.`}`);
    const text = [`Replayed ${messages(done)}.`, ...causes].join(' ');
    if (kept.size) result.warn(text);
    else result.show(text);
  }

  /** @param {Queue} queue */
  async function discard(queue) {
    const lost = `${messages(queue.messages)} will be permanently deleted, along with any that join this queue in the meantime.`;
    if (!(await confirm('Discard these dead letters?', 'Discard', queue.destination, { lost }))) return;
    const request = { method: 'DELETE', parameters: { id } };
    const { done } = await complete('dead-letters', request, (number) => result.show(`Discarding: ${messages(number)} so far.`));
    result.show(`Discarded ${messages(done)}.`);
  }

  async function refresh() {
    const queue = await find();
    known.hidden = !queue;
    if (queue) {
      summary.update([
        ['Destination', { name: queue.destination }],
        ['Reason', words(queue.reason)],
        ['Size', `${messages(queue.messages)}, ${bytes(queue.bytes)}`],
        ['First', timeCell(queue.since)],
        ['Latest', timeCell(queue.latest)],
      ]);
    }
    await letters.refresh();
  }

  return { ...letters, refresh };
}
