// The nodes: each with its load and what it has, and one in detail.

import { api, segment } from './api.js';
import { ago, bound, bytes, count, duration, fullTime, milliseconds, moment, perSecond, visible, words } from './format.js';
import { recent } from './history.js';
import { inBrowser, list, timeCell } from './lists.js';
import { readLocal } from './local-node.js';
import { facts, h, name, panel, table } from './ui.js';

function state(node) {
  if (node.figures && node.witness) return { text: '✓ witness', mark: 'is-good' };
  if (node.figures) return node.figures.ready ? { text: '✓ ready', mark: 'is-good' } : { text: '! not ready', mark: 'is-warn' };
  if (node.up) return { text: `! ${node.why}`, mark: 'is-warn' };
  return { text: `✕ ${node.why}${node.last_seen ? `, last seen ${ago(node.last_seen)}` : ''}`, mark: 'is-bad' };
}

const figure = (read) => (node) => (node.figures ? read(node.figures) : '–');

const COLUMNS = [
  { title: 'Node', sort: 'name', value: (node) => (node.name ? { name: node.name, href: `#/nodes/${segment(node.name)}` } : 'this node') },
  { title: 'State', sort: 'ready', value: state },
  { title: 'Version', sort: 'version', minor: true, value: figure((of) => of.version) },
  { title: 'CPU (cores)', sort: 'processors', number: true, minor: true, value: figure((of) => of.processors.toFixed(2)) },
  { title: 'Messages in, out', sort: 'messages_in', number: true, value: figure((of) => `${perSecond(of.messages_in)}, ${perSecond(of.messages_out)}`) },
  { title: 'Clients', sort: 'clients', number: true, value: (node) => (node.figures && node.name
    ? { text: count(node.figures.clients), href: `#/clients?node=${encodeURIComponent(node.name)}` } : figure((of) => count(of.clients))(node)) },
  { title: 'Bridges', sort: 'bridges', minor: true, value: figure((of) => visible(of.bridges.join(', ')) || '–') },
  { title: 'Memory', sort: 'memory_bytes', number: true, minor: true, value: figure((of) => bytes(of.memory_bytes)) },
  { title: 'Disk free', sort: 'disk_free_bytes', number: true, minor: true, value: figure((of) => bytes(of.disk_free_bytes)) },
];

const key = (node) => node.name || 'this';
const byName = (all) => [...all].sort((one, other) => key(one).localeCompare(key(other)));

/** All nodes in a table. */
export function nodeTable() {
  const rows = table('Nodes', COLUMNS, { key, empty: 'No nodes responded.' });
  return { element: rows.element, update: (all) => rows.update(byName(all)) };
}

export function nodes(root, _rest, parameters) {
  const all = async () => byName(await api('nodes')).map((node) => ({ ...node, ...node.figures }));
  return list(root, {
    title: 'Nodes', parameters, columns: COLUMNS, key, empty: 'No nodes found.', ask: inBrowser(all, key),
    note: 'Clients are counted on the node that they are connected to. Every node has all sessions and retained messages.',
    filters: [{ name: 'match', label: 'Name', placeholder: 'partial match' }],
  });
}

function certificate(listener) {
  if (!listener.tls) return '–';
  const at = moment(listener.certificate_expires);
  if (!at) return 'unknown';
  const left = at.getTime() - Date.now();
  const text = left < 0 ? `expired ${ago(at)}` : ago(at);
  return { text, title: fullTime(at), mark: left < 0 ? 'is-bad' : '' };
}

const REASONS = {
  dropped: {
    slow: 'Slow subscriber (QoS 0)', queue_full: 'Queue full', too_large: 'Too large for the subscriber',
    expired: 'Expired before delivery', denied: 'Subscriber not authorized', loop: 'Duplicate (bridge loop)',
  },
  refused: {
    credentials: 'Invalid credentials', owner: 'Session owned by another user', user: 'Per-user connection limit',
    takeover: 'Too many session takeovers', connect: 'Not allowed by the configuration', connections: 'Too many connections',
    address: 'Per-address connection limit', quota: 'Message, memory or disk limit',
    subscriptions: 'Too many subscriptions',
  },
  denied: { publish: 'Not authorized to publish', subscribe: 'Not authorized to subscribe' },
};

/** What happened at all, what happens now first. */
function reasons(status, rates, kinds) {
  return kinds
    .flatMap((kind) => Object.entries(status[kind] || {}).map(([reason, total]) =>
      ({ key: `${kind} ${reason}`, text: REASONS[kind][reason] || words(reason), total, rate: rates.rate(kind, reason) })))
    .filter((row) => row.total > 0)
    .sort((a, b) => b.rate - a.rate || b.total - a.total || a.text.localeCompare(b.text));
}

function reasonTable(title, empty) {
  return table(title, [
    { title: 'Reason', value: (row) => row.text },
    { title: 'Rate', number: true, value: (row) => ({ text: perSecond(row.rate), mark: row.rate ? 'is-warn' : '' }) },
    { title: 'Since startup', number: true, value: (row) => count(row.total) },
  ], { key: (row) => row.key, compact: true, empty });
}

/** A node with an expired certificate is ready as long as another listener serves. */
function checked(check) {
  if (!check.ok) return { text: '✕ failed', mark: 'is-bad' };
  return check.degraded ? { text: '! degraded', mark: 'is-warn' } : { text: '✓ ok', mark: 'is-good' };
}

/** What one node drops and refuses, its listeners, checks and disk; `of` names another node than the one that is asked. */
export function nodeDetails(of) {
  const rates = recent();
  const drops = reasonTable('Dropped messages by reason', 'This node has not dropped any messages since startup.');
  const refusals = reasonTable('Rejected requests by reason', 'This node has not rejected any CONNECT, PUBLISH or SUBSCRIBE packets since startup.');
  const checks = table('Readiness', [
    { title: 'Check', value: (row) => ({ text: words(row.name), mark: 'nowrap' }) },
    { title: 'State', value: checked },
    { title: 'Detail', value: (row) => visible(row.detail) || '–' },
  ], { key: (row) => row.name, compact: true, empty: 'No readiness checks reported.' });
  const listeners = table('Listeners', [
    { title: 'Name', value: (row) => ({ name: row.name }) },
    { title: 'Address', value: (row) => row.address },
    { title: 'Transports', value: (row) => [row.transports].flat().join(', ') || '–' },
    { title: 'TLS', value: (row) => (row.tls ? 'yes' : 'no') },
    { title: 'Anonymous', value: (row) => (row.anonymous ? { text: row.anonymous_only_local ? 'allowed from this machine' : 'allowed', mark: 'is-warn' } : 'denied') },
    { title: 'Connections', number: true, value: (row) => `${count(row.connections)} of ${bound(row.max_connections)}` },
    { title: 'Certificate expires', value: certificate },
  ], { key: (row) => row.name, empty: 'No open listeners.' });
  const journal = facts();
  const about = facts();
  const element = h('div', { class: 'stack' },
    h('div', { class: 'columns' },
      panel('Dropped messages by reason', drops.element),
      panel('Rejected requests by reason', refusals.element)),
    panel('Listeners', listeners.element),
    h('div', { class: 'columns' }, panel('Readiness', checks.element), panel('Journal and disk', journal.element)),
    panel('Broker', about.element));
  return {
    element,
    status(status) {
      rates.add(status);
      drops.update(reasons(status, rates, ['dropped']));
      refusals.update(reasons(status, rates, ['refused', 'denied']));
      checks.update(status.checks || []);
      const { journal: j = {}, clients = {} } = status;
      journal.update([
        ['Messages acknowledged', { sync: 'after disk sync', interval: 'before disk sync', memory: 'when stored in memory' }[status.durability]],
        ['Unsynced data', bytes(j.waiting_bytes)],
        ['Syncs', count(j.syncs)],
        ['Sync latency', `p50 ${milliseconds(j.sync_p50_us)}, p99 ${milliseconds(j.sync_p99_us)}`],
        ['Journal size', bytes(j.journal_bytes)],
        ['Disk free', bytes(j.disk_free_bytes)],
      ]);
      about.update([
        ['Version', status.version],
        ['Broker ID', status.node_id],
        ['Uptime', duration(status.uptime_seconds)],
        ['Started', fullTime(status.started_at)],
        ['Data directory', { name: status.data_folder }],
        ['Awaiting CONNECT', `${count(clients.half_open)} connections`],
      ]);
    },
    async refresh() {
      listeners.update(await (of ? api('listeners', { parameters: { node: of } }) : readLocal('listeners')));
    },
  };
}

export function node(root, id) {
  const details = nodeDetails(id);
  const known = facts();
  const silent = panel('No statistics', known.element);
  silent.hidden = true;
  root.append(h('p', { class: 'path' }, h('a', { href: '#/nodes' }, 'Nodes')), h('h1', {}, name(id, { class: 'whole' })), silent, details.element);
  return {
    title: visible(id),
    async refresh() {
      try {
        details.status(await api('status', { parameters: { node: id } }));
        await details.refresh();
        silent.hidden = true;
      } catch (error) {
        if (error.status !== 502 && error.status !== 404) throw error;
        silent.hidden = false;
        const [all, { alerts }] = await Promise.all([api('nodes'), api('alerts')]);
        const found = all.find((other) => other.name === id);
        const alert = alerts.find((other) => other.subject === id && other.kind.startsWith('node_'));
        known.update([
          ['Problem', visible(`${error.message}.`)],
          ...(found ? [['Address', found.address], ['Last contact', timeCell(found.last_seen, 'unknown')]] : []),
          ...(alert ? [['Next step', visible(alert.next)]] : []),
        ]);
      }
      details.element.hidden = !silent.hidden;
    },
  };
}
