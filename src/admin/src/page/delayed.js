// The delayed messages that are not yet due.

import { api, item, segment } from './api.js';
import { bytes } from './format.js';
import { act } from './forms.js';
import { clientLink, list, timeCell } from './lists.js';
import { confirm, outcome } from './ui.js';

/**
 * @typedef {{ id: string, topic: string, publish_at: string, client_id: string | null, bytes: number, payload_preview: string | null,
 *   qos: number, retain: boolean }} Delayed
 */

/**
 * @param {HTMLElement} root
 * @param {string} _rest
 * @param {URLSearchParams} parameters
 */
export function delayed(root, _rest, parameters) {
  const result = outcome();

  /** @type {(row: Delayed, button: HTMLElement) => void} */
  const cancel = (row, button) => act(button, result, async () => {
    if (!(await confirm('Cancel this delayed message?', 'Delete message', row.topic, { lost: 'It will be permanently deleted instead of published.' }))) return '';
    await api(item('delayed', row.id), { method: 'DELETE' });
    // The periodic refresh reports its own failures.
    await screen.refresh().catch(() => {});
    return 'Cancelled the message.';
  });

  const screen = list(root, {
    title: 'Delayed messages', path: 'delayed', parameters, key: (/** @type {Delayed} */ row) => row.id, empty: 'No delayed messages found.',
    note: 'If mqtt.delayed_publish is on, a message for $delayed/SECONDS/TOPIC waits here until it is due.',
    filters: [{ name: 'filter', label: 'Topic filter', placeholder: 'lamp/#' }],
    columns: [
      { title: 'Topic', value: (/** @type {Delayed} */ row) => ({ name: row.topic, href: `#/topics/${segment(row.topic)}` }) },
      { title: 'Due', value: (/** @type {Delayed} */ row) => timeCell(row.publish_at) },
      { title: 'Payload', value: (/** @type {Delayed} */ row) => (row.payload_preview === null ? { text: '(binary)', mark: 'none' } : { name: row.payload_preview }) },
      { title: 'Published by', minor: true, value: (/** @type {Delayed} */ row) => (row.client_id === null ? '(API)' : clientLink(row.client_id)) },
      { title: 'Size', number: true, minor: true, value: (/** @type {Delayed} */ row) => bytes(row.bytes) },
      { title: 'QoS', number: true, minor: true, value: (/** @type {Delayed} */ row) => `${row.qos}${row.retain ? ', retain' : ''}` },
    ],
    actions: /** @type {any} */ ([{ title: 'Cancel', danger: true, needs: 'operator', run: cancel }]),
  });
  root.querySelector('.filters')?.after(result.element);
  return screen;
}
