// The status of each node's backups, and the download of a new backup.

import { api, open } from './api.js';
import { brokerTime, bytes, duration, fullTime, visible } from './format.js';
import { act, saveFile } from './forms.js';
import { nodeColumn, timeCell } from './lists.js';
import { h, outcome, panel, table } from './ui.js';

/**
 * @typedef {{ node: string | null, running?: boolean, every_seconds?: number | null, folder?: string | null, last_at?: string | null,
 *   failed_at?: string | null, error?: string | null, unknown?: string }} Status `unknown` says why the node did not answer.
 */

/** @param {Status} status */
function stateOf({ unknown, running, failed_at: failedAt, error, last_at: lastAt }) {
  if (unknown) return { text: visible(`? ${unknown}`), mark: 'is-warn' };
  if (running) return '… Running';
  if (failedAt) return { text: visible(`✕ Failed at ${fullTime(failedAt)}: ${error}`), mark: 'is-bad' };
  return lastAt ? { text: '✓ Complete', mark: 'is-good' } : 'No backup is known';
}

/** @param {HTMLElement} root */
export function backups(root) {
  const rows = table('Backups', [
    { ...nodeColumn, minor: false },
    { title: 'State', value: stateOf },
    { title: 'Last backup', value: (/** @type {Status} */ row) => timeCell(row.last_at) },
    { title: 'Schedule', value: (/** @type {Status} */ row) => (row.every_seconds ? `every ${duration(row.every_seconds)}` : row.unknown ? '–' : 'none') },
    { title: 'Directory', value: (/** @type {Status} */ row) => (row.folder ? { name: row.folder } : '–') },
  ], { key: (/** @type {Status} */ row) => String(row.node) });
  const [button, result] = [h('button', { type: 'button' }, 'Download a backup'), outcome()];
  const download = panel('Download', h('p', { class: 'note' }, 'The file contains all stored messages, accounts and secrets, but not the configuration files. '
    + 'Keep this page open until it is saved. For a large broker, use nightjar ctl backup.'), button, result.element);
  download.classList.add('needs-administrator');

  button.addEventListener('click', () => act(button, result, async () => {
    result.show('Creating the backup…');
    const answer = await open('backup', /** @type {any} */ ({ method: 'POST' }));
    // The broker aborts the response if the backup fails, so no incomplete file is saved.
    const file = await answer.blob().catch(() => Promise.reject(new Error('the backup did not arrive completely')));
    saveFile(`nightjar-${fullTime(brokerTime()).replace(' ', '-').replaceAll(':', '')}.backup`, file);
    return `Downloaded ${bytes(file.size)}.`;
  }));

  root.append(h('h1', {}, 'Backups'), h('p', { class: 'note' }, 'Schedule backups in the [backup] section of the configuration. Restore one with nightjar store restore.'),
    h('section', { class: 'panel' }, rows.element), download);
  return {
    title: 'Backups',
    async refresh() {
      /** @type {{ name: string | null, figures: object | null, why: string | null, witness?: boolean }[]} */
      const nodes = await api('nodes');
      const statuses = await Promise.all(nodes.filter(({ witness }) => !witness).map(async ({ name: node, figures, why }) => (
        figures ? { node, ...await api('backup', { parameters: { node } }) } : { node, unknown: why ?? 'does not answer' })));
      rows.update(statuses.sort((one, other) => String(one.node).localeCompare(other.node)));
    },
  };
}
