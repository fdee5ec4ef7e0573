// One client: its connection, its session, what it did not get and why.

import { ApiError, api, item, segment } from './api.js';
import { ago, bound, bytes, count, duration, fullTime, messageRate, visible, words } from './format.js';
import { bridgeOf, endSession, ends, kick, options, timeCell } from './lists.js';
import { may } from './login.js';
import { queuePanel } from './queues.js';
import { steps, storyPanel } from './story.js';
import { facts, field, h, name, outcome, panel, run, say, table } from './ui.js';

function answerOf(error) {
  if (error instanceof ApiError && error.status === 404) return null;
  throw error;
}

/** The whole of a nested answer as label and value, for what this page has no words of its own for. */
function plain(value, before = '') {
  if (value === null || typeof value !== 'object') return [[before || 'Value', value === null ? '–' : visible(String(value))]];
  return Object.entries(value).flatMap(([key, inner]) => plain(inner, before ? `${before}, ${words(key).toLowerCase()}` : words(key)));
}

/** Asks whether this client may use a topic, and what became of it. */
function explainer(client) {
  const topic = field('Topic', { placeholder: 'plant/7/temperature', required: true });
  const action = field('Action', {}, [
    ['receive', 'Receive from this topic'], ['publish', 'Publish to this topic'], ['subscribe', 'Subscribe to this topic']]);
  const result = outcome();
  const answer = facts();
  const button = h('button', {}, 'Explain');
  const form = h('form', { class: 'filters' }, topic.element, action.element, button);
  form.addEventListener('submit', (event) => {
    event.preventDefault();
    run(button, result, async () => {
      result.show('');
      const asked = { client: client.id, topic: topic.input.value };
      const rule = await api('rules/test', { parameters: { ...asked, user: client.user, action: action.input.value } });
      const pairs = [['Authorization', { text: rule.allowed ? '✓ allowed' : '✕ denied', mark: rule.allowed ? 'is-good' : 'is-bad' }]];
      if (rule.why) pairs.push(['Reason', visible(rule.why)]);
      if (rule.rule) pairs.push([rule.rule.line ? `${rule.rule.file}, line ${rule.rule.line}` : rule.rule.file, { name: rule.rule.text }]);
      if (action.input.value === 'receive' && may('viewer')) {
        const story = await api('explain', { parameters: { ...asked, topic: rule.topic } }).catch(answerOf);
        if (story) pairs.push(['Receives messages', visible(`${story.receives ? 'yes' : 'no'}: ${story.summary}`)], ...steps(story));
      }
      answer.update(pairs);
    });
  });
  return panel('Explain a topic', form, result.element, answer.element);
}

export function client(root, id) {
  const result = outcome();
  const state = h('span', { class: 'state' });
  const disconnect = h('button', { type: 'button', class: 'danger', hidden: true }, 'Disconnect');
  const end = h('button', { type: 'button', class: 'danger', hidden: true }, 'Delete session');
  const ban = h('button', { type: 'button', class: 'needs-operator', hidden: bridgeOf(id) !== null, onclick: () => { location.hash = `#/bans?client=${segment(id)}`; } }, 'Ban or limit');
  const connection = facts();
  const session = facts();
  const flow = facts();
  const will = facts();
  const limits = facts();
  const subscriptions = table('Subscriptions', [
    { title: 'Filter', value: (row) => ({ name: row.filter }) },
    { title: 'QoS', number: true, value: (row) => row.qos },
    { title: 'Options', value: options },
  ], { key: (row) => row.filter, empty: 'This client has no subscriptions.' });
  const drops = table('Dropped', [
    { title: 'Time', value: (row) => ({ text: ago(row.at), title: fullTime(row.at) }) },
    { title: 'Topic', value: (row) => ({ name: row.topic }) },
    { title: 'Reason', value: (row) => words(row.reason) },
    { title: 'Messages', number: true, value: (row) => count(row.count) },
  ], { key: (row) => `${row.at}${row.topic}${row.reason}`, empty: 'No messages to this client have been dropped on this connection.' });
  const about = { id, user: '' };
  // What would be lost by an action.
  let its = null;
  const story = storyPanel('client', id);
  const queue = queuePanel(id);
  let tab = 'clients';
  const bridge = bridgeOf(id);
  const limitsPanel = panel('Limits', limits.element);
  const connected = h('div', { class: 'stack' },
    h('div', { class: 'columns' }, panel('Connection', connection.element), panel('Traffic', flow.element)), limitsPanel);
  const dropsPanel = panel('Not delivered', drops.element);
  const known = h('div', { class: 'stack' }, connected,
    h('div', { class: 'columns' }, panel('Session', session.element), panel('Last will', will.element)),
    queue.element, panel('Subscriptions', subscriptions.element), dropsPanel, explainer(about));
  const unknown = h('p', { class: 'panel empty', hidden: true }, 'This client is not connected, and has no persistent session.', h('span', {}));
  root.append(
    h('p', { class: 'path' }, h('a', { href: '#/clients' }, 'Clients'), ' / ', state),
    h('div', { class: 'heading' }, h('h1', {}, name(id, { class: 'whole' })), h('div', { class: 'row' }, ban, disconnect, end)),
    bridge === null ? '' : h('p', { class: 'note' }, 'This session belongs to ', h('a', { href: `#/bridges/${segment(bridge)}` }, 'the bridge ', name(bridge)), '.'),
    // Somebody who was never let in has a story too.
    result.element, unknown, story.element, known);

  disconnect.addEventListener('click', async () => { if (await kick(id, its, disconnect, result)) refresh().catch(() => {}); });
  end.addEventListener('click', async () => { if (await endSession(id, its, end, result)) refresh().catch(() => {}); });

  function showConnection(c) {
    connection.update([
      ...(c.node ? [['Node', { name: c.node, href: `#/nodes/${segment(c.node)}` }]] : []),
      ['User', { name: c.user }],
      ['Authentication method', c.method],
      ['TLS', c.tls || 'no'],
      ...(c.certificate_expires ? [['Certificate expires', fullTime(c.certificate_expires)]] : []),
      ['Address', c.address],
      ['Listener', `${c.listener}, ${c.transport}`],
      ['MQTT', c.version],
      ['Connected', { text: ago(c.connected_at), title: fullTime(c.connected_at) }],
      ['Keep alive', c.keep_alive ? duration(c.keep_alive) : 'off'],
      ['Clean start', c.clean_start ? 'yes' : 'no'],
    ]);
    flow.update([
      ['Last message', timeCell(c.last_message_at, 'none')],
      ['Last topic', c.last_topic ? { name: c.last_topic, href: `#/topics/${segment(c.last_topic)}` } : 'none'],
      ['Message rate', messageRate(c.message_rate)],
      ['Messages received from client', count(c.received)],
      ['Messages sent to client', count(c.sent)],
      ['In flight to client', `${count(c.inflight_out)} of ${count(c.window)}`],
      ['In flight from client', count(c.inflight_in)],
      ['Send buffer', bytes(c.outbox_bytes)],
      ['Queued', count(c.queued)],
    ]);
    const bounds = Object.entries(c.limits || {});
    limitsPanel.hidden = bounds.length === 0;
    limits.update(bounds.map(([key, value]) => [words(key), key.endsWith('_size') && value === null ? 'not specified' : bound(value)]));
    drops.update([...(c.drops || [])].reverse());
  }

  async function refresh() {
    let elsewhere = '';
    const c = await api(item('clients', id)).catch((error) => {
      const silent = error.status === 502 ? error.message : (error.body?.missing || []).map((node) => `${node.node} ${node.why}`).join(', ');
      if (silent) elsewhere = visible(` The client may be connected to an unavailable node: ${silent}.`);
      return error.status === 502 ? null : answerOf(error);
    });
    const s = c ? null : await api(item('sessions', id)).catch(answerOf);
    tab = c || elsewhere ? 'clients' : s ? 'sessions' : 'disconnected';
    unknown.hidden = Boolean(c || s);
    known.hidden = !unknown.hidden;
    say(unknown.lastChild, elsewhere);
    const told = story.refresh(`${c?.connected_at} ${Boolean(s)}`);
    connected.hidden = dropsPanel.hidden = !c;
    disconnect.hidden = !c;
    say(state, c ? 'connected' : 'not connected');
    if (c) showConnection(c);
    its = c ? { connected: true, queued: c.queued, will: c.will, subscriptions: c.subscriptions.length, ...c.session }
      : s && { present: true, persistent: true, ...s, subscriptions: s.subscriptions.length };
    about.user = (c || s)?.user || '';
    end.hidden = !its?.persistent || bridge !== null;
    if (!its) return told;
    session.update([
      ['Type', its.persistent ? 'persistent: survives client and broker restarts' : 'transient: deleted on disconnect'],
      ...(c ? [['Resumed on connect', its.present ? 'yes' : 'no']] : []),
      ['Expires', its.persistent ? ends(its) : 'on disconnect'],
      ['Queued', `${count(its.queued)} message${its.queued === 1 ? '' : 's'}, ${bytes(its.queued_bytes)}`],
    ]);
    const lastWords = (c || s).will;
    will.update([...(lastWords ? plain(lastWords) : [['Last will', 'none']]), ...(s?.will_due ? [['Scheduled for publication', ago(s.will_due)]] : [])]);
    const rows = (c || s).subscriptions;
    subscriptions.update(Array.isArray(rows) ? rows : []);
    return Promise.all([told, queue.refresh(its.persistent ? its.queued : 0)]);
  }

  return { title: visible(id), refresh, tab: () => tab };
}
