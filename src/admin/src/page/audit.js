// The audit log: who changed what, from where, and with which result.

import { api } from './api.js';
import { fullTime, visible } from './format.js';
import { list } from './lists.js';
import { METHODS } from './login.js';

/**
 * @typedef {{ id: string, at: string, account: string, role: string | null, method: string, address: string, node: string | null,
 *   action: string, target: string, result: string, detail: string | null }} Entry
 */

/** The broker scans a limited number of entries for each request. One page makes at most this many requests. */
const MAX_REQUESTS = 5;

/** @type {Record<string, { text: string, mark: string }>} */
const RESULTS = {
  ok: { text: '✓ ok', mark: 'is-good' },
  denied: { text: '✕ denied', mark: 'is-bad' },
  failed: { text: '✕ failed', mark: 'is-bad' },
  unknown: { text: '? unknown', mark: 'is-warn' },
};

/**
 * Reads a page, continuing past responses in which a filter has left few entries.
 * @param {{ limit: number, cursor: string | null }} wanted
 */
async function readPage(wanted) {
  /** @type {Entry[]} */
  const items = [];
  let next = wanted.cursor;
  for (let requests = 0; requests < MAX_REQUESTS; requests += 1) {
    const page = await api('audit', { parameters: { ...wanted, cursor: next, limit: wanted.limit - items.length } });
    items.push(...page.items);
    next = page.next ?? null;
    if (next === null || items.length >= wanted.limit) break;
  }
  return { items, next };
}

/** @param {string | null} text */
const wrapped = (text) => (text ? { name: text, mark: 'wrapped' } : '–');

/**
 * @param {HTMLElement} root
 * @param {string} _rest
 * @param {URLSearchParams} parameters
 */
export function auditLog(root, _rest, parameters) {
  const screen = list(root, {
    title: 'Audit log', parameters, ask: readPage, key: (/** @type {Entry} */ row) => row.id, empty: 'No entries found.',
    note: 'Logins and administrative changes on all nodes, newest first. An unknown result means that the request timed out, and may have taken effect.',
    filters: [
      { name: 'account', label: 'Account' },
      { name: 'search', label: 'Action, target or address', placeholder: 'partial match' },
    ],
    columns: [
      { title: 'Time', value: (/** @type {Entry} */ row) => ({ text: fullTime(row.at), mark: 'nowrap' }) },
      { title: 'Account', value: (/** @type {Entry} */ row) => wrapped(row.method === 'api_key' ? `${row.account} (API key)` : row.account) },
      { title: 'Action', value: (/** @type {Entry} */ row) => ({ text: visible(row.action), mark: 'words' }) },
      { title: 'Target', value: (/** @type {Entry} */ row) => wrapped(row.target) },
      { title: 'Result', value: (/** @type {Entry} */ row) => RESULTS[row.result] ?? visible(row.result) },
      { title: 'Detail', value: (/** @type {Entry} */ row) => wrapped(row.detail) },
      { title: 'Address', value: (/** @type {Entry} */ row) => ({ text: visible(row.address), mark: 'nowrap' }) },
      { title: 'Login', minor: true, value: (/** @type {Entry} */ row) => ({ text: [METHODS[row.method] ?? visible(row.method), row.role].filter(Boolean).join(', '), mark: 'words' }) },
      { title: 'Node', minor: true, clusterOnly: true, value: (/** @type {Entry} */ row) => (row.node ? { name: row.node } : '–') },
    ],
  });
  root.querySelector('table')?.classList.add('audit');
  return screen;
}
