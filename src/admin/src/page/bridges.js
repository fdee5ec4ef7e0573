// Bridges to other brokers: whether each is there, what waits for it, what its rules carry and what becomes of a topic.

import { api, segment } from './api.js';
import { isSink } from './bridge-kinds.js';
import { testPanel } from './bridge-test.js';
import { ago, bytes, count, duration, fullTime, perSecond, visible, words } from './format.js';
import { inBrowser, keptAsDeadLetters, list } from './lists.js';
import { confirm, facts, field, h, name, outcome, panel, run, say, table } from './ui.js';

const STATES = {
  connecting: ['…', 'is-warn'], connected: ['✓', 'is-good'], waiting: ['✕', 'is-bad'], idle: ['–', ''], paused: ['!', 'is-warn'],
  draining: ['!', 'is-warn'], drained: ['–', ''], ended: ['✕', 'is-bad'], elsewhere: ['!', 'is-warn'],
};

/** Labels for the states whose names do not explain themselves. */
const STATE_LABELS = { waiting: 'Waiting to reconnect', ended: 'Stopped', elsewhere: 'On no reachable node' };

/** A state as a word with its sign. */
function stateOf(bridge) {
  const [sign, mark] = STATES[bridge.state] || ['?', ''];
  return { text: `${sign} ${STATE_LABELS[bridge.state] || words(bridge.state)}`, mark, title: `since ${fullTime(bridge.since)}` };
}

function bridgeLink(bridge) {
  return { name: bridge.name, href: `#/bridges/${segment(bridge.name)}` };
}

const lastError = (bridge) => (bridge.last_error ? { name: bridge.last_error } : '–');

/** Why it is not there, without the address before it, which stands in another column. */
function reason(bridge) {
  const address = bridge.addresses.find((known) => bridge.last_error?.startsWith(`${known}: `));
  return bridge.last_error ? { name: address ? bridge.last_error.slice(address.length + 2) : bridge.last_error } : '–';
}

/** What each bridge had carried at the last looks; kept in this page only. */
const samples = new Map();
const SPAN = 10_000;

function carried(bridge, way) {
  return bridge.rules.reduce((sum, rule) => sum + rule[way].messages, 0);
}

/** Messages a second in both directions, over the last looks. */
function rates(bridge, now = Date.now()) {
  const seen = samples.get(bridge.name) || [];
  const last = { at: now, sent: carried(bridge, 'sent'), received: carried(bridge, 'received') };
  // Other rules, or another start: they count from zero again.
  const before = seen.at(-1);
  if (before && (before.sent > last.sent || before.received > last.received)) seen.length = 0;
  seen.push(last);
  while (seen.length > 2 && seen[0].at < now - SPAN) seen.shift();
  samples.set(bridge.name, seen);
  const [first] = seen;
  const seconds = (last.at - first.at) / 1000;
  return seconds ? { sent: (last.sent - first.sent) / seconds, received: (last.received - first.received) / seconds } : {};
}

const rate = (value) => (value === undefined ? '–' : perSecond(value));
const oldest = (queue) => (queue.oldest_ms === null ? '–' : duration(queue.oldest_ms / 1000));

/** All bridges, each as the node tells it that runs it. */
const ask = () => api('bridges', { parameters: { nodes: 'all' } });

export function bridges(root, _rest, parameters) {
  const flat = (one) => ({ ...one, ...rates(one), remote: one.address || one.addresses[0], queued: one.queue.messages, dropped: one.queue.dropped, oldest_ms: one.queue.oldest_ms });
  const screen = list(root, {
    title: 'Bridges', parameters, key: (row) => row.name, ask: inBrowser(async () => (await ask()).map(flat), (row) => row.name),
    note: 'Connections to other brokers, HTTP endpoints and databases. While a remote is offline, its messages are queued on disk. By default, an MQTT bridge drops QoS 0 messages instead.',
    empty: 'No bridges found. An administrator can create one here, with nightjar ctl bridge add, or in the configuration file.',
    filters: [{ name: 'match', label: 'Name', placeholder: 'partial match' }],
    columns: [
      { title: 'Bridge', sort: 'name', value: bridgeLink },
      { title: 'State', sort: 'state', value: stateOf },
      { title: 'Remote', sort: 'remote', value: (row) => ({ name: row.remote }) },
      { title: 'Queued', sort: 'queued', number: true, value: (row) => ({ text: count(row.queued), mark: row.queued ? 'is-warn' : '' }) },
      { title: 'Oldest', sort: 'oldest_ms', number: true, value: (row) => oldest(row.queue) },
      { title: 'Dropped', sort: 'dropped', number: true, value: (row) => ({ text: count(row.dropped), mark: row.dropped ? 'is-warn' : '' }) },
      { title: 'Out', sort: 'sent', number: true, value: (row) => ({ text: rate(row.sent), mark: 'nowrap' }) },
      { title: 'In', sort: 'received', number: true, value: (row) => ({ text: isSink(row) ? '–' : rate(row.received), mark: 'nowrap' }) },
      { title: 'Node', sort: 'node', clusterOnly: true, value: (row) => (row.node ? { name: row.node } : '–') },
      { title: 'Last error', sort: 'last_error', value: reason },
    ],
  });
  root.querySelector('.row').append(h('a', { class: 'button needs-administrator', href: '#/bridge-form' }, 'New bridge'));
  return screen;
}

/** Asks what becomes of a topic. */
function mapper(bridge, status) {
  const topic = field('Topic', { placeholder: 'plant/7/temperature', required: true });
  const result = outcome();
  const answer = facts();
  const button = h('button', {}, 'Map');
  const form = h('form', { class: 'filters' }, topic.element, button);
  const told = (way) => (way ? { name: way.topic } : 'no matching rule');
  form.addEventListener('submit', (event) => {
    event.preventDefault();
    run(button, result, async () => {
      result.show('');
      const found = await api(`bridges/${segment(bridge)}/map`, { parameters: { topic: topic.input.value, node: status()?.node } });
      const pairs = [['Outbound: remote topic', told(found.out)]];
      if (found.out) pairs.push([`Outbound: rule ${found.out.rule}`, { name: found.out.line }]);
      if (!isSink(status())) pairs.push(['Inbound: local topic', told(found.in)]);
      if (found.in) pairs.push([`Inbound: rule ${found.in.rule}`, { name: found.in.line }]);
      answer.update(pairs);
    });
  });
  return panel('Map a topic', form, result.element, answer.element);
}

const ACTIONS = {
  pause: ['Pause this bridge? Until you resume it, it stays disconnected, and queues outbound messages as it does during an outage.', 'Pause', 'Paused.'],
  resume: ['Resume this bridge?', 'Resume', 'Resumed.'],
  drain: ['Drain this bridge? It stops accepting messages, forwards its backlog and then disconnects.', 'Drain', 'Draining.'],
  remove: ['Remove this bridge?', 'Remove', 'Removed.'],
  reset: ['Undo all runtime changes to this bridge? The settings in the configuration file will apply again.', 'Undo changes', 'Changes undone.'],
};

/** Does one of the actions after a question. */
async function act(kind, bridge, backlog, button, result, mistakes) {
  const [question, action, done] = ACTIONS[kind];
  const lost = kind === 'remove' ? await keptAsDeadLetters(backlog.messages, backlog.bytes) : null;
  if (!(await confirm(question, action, bridge, { lost }))) return false;
  return run(button, result, async () => {
    mistakes.replaceChildren();
    const path = `bridges/${segment(bridge)}`;
    try {
      if (kind === 'remove') await api(path, { method: 'DELETE' });
      else if (kind === 'reset') await api(`${path}/settings`, { method: 'DELETE' });
      else await api(`${path}/${kind}`, { method: 'POST', body: {} });
    } catch (error) {
      mistakes.replaceChildren(...(error.body?.mistakes || []).map((mistake) => h('li', {}, String(mistake))));
      throw error;
    }
    return done;
  });
}

function showBridge(bridge, connection, queue, losses) {
  const moving = rates(bridge);
  const unlessSink = (...pairs) => (isSink(bridge) ? [] : pairs);
  connection.update([
    ['State', { ...stateOf(bridge) }],
    ...(bridge.node ? [['Node', { name: bridge.node, href: `#/nodes/${segment(bridge.node)}` }]] : []),
    [['connecting', 'waiting'].includes(bridge.state) ? 'Not connected since' : 'In this state since', `${fullTime(bridge.since)} (${ago(bridge.since)})`],
    ['Mode', words(bridge.mode)],
    ['Address', { name: bridge.address }],
    ['Addresses', { name: bridge.addresses.join(', ') }],
    ['Protocol', bridge.speaks || '–'],
    ...(bridge.certificate_expires ? [['Client certificate expires', fullTime(bridge.certificate_expires)]] : []),
    ['Remote limitations', bridge.limitations.length ? { name: bridge.limitations.join(', '), mark: 'is-warn' } : 'none'],
    isSink(bridge) ? ['Messages out', rate(moving.sent)] : ['Messages out, in', `${rate(moving.sent)}, ${rate(moving.received)}`],
    ['Successful connections', count(bridge.connects)],
    ['Connection failures', count(bridge.failures)],
    ['Last error', lastError(bridge)],
    ...(bridge.last_error_at ? [['Last error time', { text: ago(bridge.last_error_at), title: fullTime(bridge.last_error_at) }]] : []),
    ...(bridge.retry_at ? [['Next retry', { text: ago(bridge.retry_at), title: fullTime(bridge.retry_at) }]] : []),
    ...(bridge.changed.length ? [['Runtime changes', bridge.changed.join(', ')]] : []),
  ]);
  queue.update([
    ['Messages', { text: count(bridge.queue.messages), mark: bridge.queue.messages ? 'is-warn' : '' }],
    ['Bytes', bytes(bridge.queue.bytes)],
    ['Oldest message age', oldest(bridge.queue)],
    ...(bridge.queue.waits_for ? [['Waiting for', { name: bridge.queue.waits_for }]] : []),
    ...(bridge.catch_up ? [['Time remaining', bridge.catch_up.remaining_seconds ? `about ${duration(bridge.catch_up.remaining_seconds)}` : 'unknown: the queue has not shrunk recently']] : []),
    ...(bridge.catch_up?.advice ? [['To go faster', bridge.catch_up.advice]] : []),
    ['In flight', count(bridge.queue.under_way)],
    ['Acknowledged', count(bridge.acknowledged)],
  ]);
  const loss = (label, number) => [label, { text: count(number), mark: number ? 'is-warn' : '' }];
  losses.update([
    loss('Dropped: queue full, QoS 0 or expired', bridge.queue.dropped),
    ...(bridge.remote_dropped ? [loss('Dropped by the remote during a catch-up', bridge.remote_dropped)] : []),
    loss('Dead letters: too large', bridge.set_aside.too_large),
    loss('Dead letters: rejected', bridge.set_aside.refused),
    loss('Dead letters: disconnects or timeouts', bridge.set_aside.closed_at),
    ...unlessSink(loss('Inbound: too large', bridge.not_taken.too_large), loss('Inbound: rejected', bridge.not_taken.refused)),
    ['No longer matched by a rule', count(bridge.unmatched)],
    ...unlessSink(
      ['Echoed by the remote broker', count(bridge.echoes)],
      ['Rejected subscriptions', bridge.refused_filters.length ? { name: bridge.refused_filters.join(', '), mark: 'is-bad' } : 'none']),
  ]);
}

/** What has become of the messages that the queue accepted, as labels and values. */
function accountFacts(account) {
  const byReason = (counts) => Object.entries(counts).map(([why, number]) => `${words(why)}: ${count(number)}`).join('; ') || '0';
  return [
    ['Accepted', count(account.accepted)],
    ['Delivered', count(account.delivered)],
    ['Queued', count(account.queued)],
    ['Became dead letters', byReason(account.dead)],
    ['Discarded', byReason(account.discarded)],
  ];
}

export function bridge(root, id) {
  let backlog = { messages: 0, bytes: 0 };
  let status = null;
  const result = outcome();
  const mistakes = h('ul', { class: 'mistakes' });
  const state = h('span', { class: 'state' });
  const buttons = Object.fromEntries(Object.entries(ACTIONS).map(([kind, [, action]]) => {
    const button = h('button', { type: 'button', class: { remove: 'danger needs-administrator', reset: 'needs-administrator' }[kind] ?? 'needs-operator', hidden: true }, action);
    button.addEventListener('click', async () => { if (await act(kind, id, backlog, button, result, mistakes)) refresh().catch(() => {}); });
    return [kind, button];
  }));
  const connection = facts();
  const queue = facts();
  const losses = facts();
  const counts = facts();
  const countsPanel = panel('Outbound message counts', counts.element,
    h('a', { href: `#/dead-letters?${new URLSearchParams({ destination: `$bridge/${id}` })}` }, 'Show dead letters'));
  countsPanel.hidden = true;
  const ruleColumns = [
    { title: 'No.', number: true, value: (row) => row.number },
    { title: 'Rule', value: (row) => ({ name: row.line }) },
    { title: 'Out', number: true, value: (row) => count(row.sent.messages) },
    { title: 'Bytes out', number: true, value: (row) => bytes(row.sent.bytes) },
    { title: 'In', number: true, value: (row) => count(row.received.messages) },
    { title: 'Bytes in', number: true, value: (row) => bytes(row.received.bytes) },
  ];
  // A sink receives nothing.
  const [rules, sinkRules] = [ruleColumns, ruleColumns.slice(0, -2)].map((columns) => table('Rules', columns, { key: (row) => String(row.number), empty: 'This bridge has no rules.' }));
  const browse = h('p', { class: 'more' }, h('a', { href: `#/queues/${segment(`$bridge/${id}`)}` }, 'Browse the queue'));
  const rulesPlace = h('div');
  const edit = h('a', { class: 'button needs-administrator', href: `#/bridge-form/${segment(id)}`, hidden: true }, 'Edit');
  const test = testPanel(async () => ({ name: id }), { note: 'Tests the connection, and shows what the bridge would write for a sample message.', hasQueue: true });
  const known = h('div', { class: 'stack', hidden: true },
    h('div', { class: 'columns' }, panel('Connection', connection.element),
      h('div', { class: 'stack' }, panel('Outbound queue', queue.element, browse), panel('Not forwarded', losses.element))),
    countsPanel, panel('Rules', rulesPlace), mapper(id, () => status), test);
  const unknown = h('p', { class: 'panel empty', hidden: true }, 'Bridge not found.');
  root.append(
    h('p', { class: 'path' }, h('a', { href: '#/bridges' }, 'Bridges'), ' / ', state),
    h('div', { class: 'heading' }, h('h1', {}, name(id, { class: 'whole' })), h('div', { class: 'row' }, edit, Object.values(buttons))),
    result.element, mistakes, unknown, known);

  async function refresh() {
    const found = (await ask()).find((one) => one.name === id) || null;
    unknown.hidden = found !== null;
    known.hidden = found === null;
    say(state, found ? found.state : 'unknown');
    for (const button of [edit, ...Object.values(buttons)]) button.hidden = found === null;
    if (!found) return;
    buttons.pause.hidden = found.mode === 'paused';
    buttons.resume.hidden = found.mode === 'running';
    buttons.drain.hidden = found.mode === 'draining';
    // A bridge that was created at run time has its address and rules among the changes, and nothing to return to.
    buttons.reset.hidden = found.changed.length === 0 || ['address', 'topics'].every((key) => found.changed.includes(key));
    showBridge(found, connection, queue, losses);
    const shownRules = isSink(found) ? sinkRules : rules;
    if (!shownRules.element.isConnected) rulesPlace.replaceChildren(shownRules.element);
    shownRules.update(found.rules.map((rule, i) => ({ ...rule, number: i + 1 })));
    backlog = found.queue;
    status = found;
    // The bridge may be configured only on another node.
    const { account } = await api(`bridges/${segment(id)}`, { parameters: { node: found.node } }).catch((error) => ([404, 502].includes(error.status) ? {} : Promise.reject(error)));
    countsPanel.hidden = !account;
    if (account) counts.update(accountFacts(account));
  }

  return { title: visible(id), refresh };
}
