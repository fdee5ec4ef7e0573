// The history of the alerts.

import { brokerTime, duration, fullTime, told, visible } from './format.js';
import { inBrowser, list } from './lists.js';
import { readLocal } from './local-node.js';

/**
 * @typedef {{ began_at: string, cleared_at: string | null, kind: string, severity: string, text: string, node: string | null,
 *   subject: string | null, link: string | null }} Occurrence
 */

/** @param {Occurrence} row */
const seconds = (row) => ((row.cleared_at ? Date.parse(row.cleared_at) : brokerTime()) - Date.parse(row.began_at)) / 1000;

/** @param {string} at */
const time = (at) => ({ text: fullTime(at), mark: 'nowrap' });

/** @param {Occurrence} row */
const text = (row) => (row.node ? `${visible(row.node)}: ` : '') + told(row.text);

/**
 * @param {HTMLElement} root
 * @param {string} _rest
 * @param {URLSearchParams} parameters
 */
export function alertHistory(root, _rest, parameters) {
  const all = async () => (await readLocal('alerts/history')).map((/** @type {any} */ { alert, ...times }) => ({ ...times, ...alert }));
  return list(root, {
    title: 'Alert history', parameters, usual: '', empty: 'No alerts since this node started.',
    note: 'Active alerts, and the last 200 that have cleared since this node started.',
    ask: inBrowser(all, (/** @type {Occurrence} */ row) => `${row.kind} ${text(row)}`, { seconds }),
    key: (/** @type {Occurrence} */ row) => `${row.kind} ${row.node} ${row.subject} ${row.began_at}`,
    filters: [{ name: 'match', label: 'Text', placeholder: 'partial match' }],
    columns: [
      { title: 'Alert', value: (/** @type {Occurrence} */ row) => ({ text: text(row), href: row.link ?? '#/' }) },
      { title: 'Severity', sort: 'severity', minor: true, value: (/** @type {Occurrence} */ row) => ({ text: row.severity, mark: 'nowrap' }) },
      { title: 'Began', sort: 'began_at', value: (/** @type {Occurrence} */ row) => time(row.began_at) },
      { title: 'Cleared', sort: 'cleared_at', value: (/** @type {Occurrence} */ row) => (row.cleared_at ? time(row.cleared_at) : { text: 'active', mark: row.severity === 'critical' ? 'is-bad' : 'is-warn' }) },
      { title: 'Duration', sort: 'seconds', number: true, minor: true, value: (/** @type {Occurrence} */ row) => ({ text: duration(seconds(row)), mark: 'nowrap' }) },
    ],
  });
}
