// The screens that are one list: clients, sessions, subscriptions.

import { api, item, segment } from './api.js';
import { copyButton } from './csv.js';
import { ago, bytes, count, duration, fullTime, messageRate, without } from './format.js';
import { confirm, field, h, outcome, rescueFocus, run, say, table } from './ui.js';

const PAGE = 50;

/** The address of a client's own screen, or that of the bridge whose session it is. */
export function clientLink(id) {
  const bridge = bridgeOf(id);
  if (bridge !== null) return { name: `Bridge ${bridge}`, href: `#/bridges/${segment(bridge)}` };
  return { name: id, href: `#/clients/${segment(id)}` };
}

/** The name of the bridge whose session has this identifier, if it is one. */
export function bridgeOf(id) {
  return id.startsWith('$bridge/') ? id.slice('$bridge/'.length) : null;
}

/**
 * Sorts, filters and pages in the browser what `all()` gives: the `ask` of a list that is short. A column's `sort` is a name of
 * the row, or of `values`; the filter `match` looks into `text(row)`.
 */
export function inBrowser(all, text, values = {}) {
  return async ({ match = '', sort, order, limit, cursor }) => {
    const rows = (await all()).filter((row) => text(row).includes(match));
    const value = values[sort] || ((row) => row[sort]);
    const compare = (a, b) => (typeof a === 'number' || typeof b === 'number' ? (a ?? -1) - (b ?? -1) : String(a ?? '').localeCompare(b ?? ''));
    if (sort) rows.sort((a, b) => compare(value(a), value(b)));
    if (order === 'desc') rows.reverse();
    const end = Number(cursor || 0) + limit;
    return { items: rows.slice(end - limit, end), next: end < rows.length ? String(end) : null, total: rows.length };
  };
}

/**
 * A list with filters, an order and pages. All of it is kept in the address of the screen, so that it can be sent to
 * another user. `filters`: `{ name, label, placeholder, number, toParameters(value), optional }`, where an `optional` filter is
 * shown only if the address has it; `fixed` are parameters that are always sent; `tools` are buttons
 * beside the pages, and `actions` are buttons in each row. `usual` is the column that the list is sorted by unless the user chooses another one. `ask(parameters)` gives a
 * page, if that is not what `path` answers.
 */
export function list(root, { title, note = '', path = '', filters, columns, key, empty, parameters, fixed = {}, tools = () => [], actions = [], usual = columns.find((c) => c.sort)?.sort,
  ask = (wanted) => api(path, { parameters: wanted }) }) {
  const result = outcome();
  const order = { sort: parameters.get('sort') || '', order: parameters.get('order') || '' };
  const rows = table(title, columns, { key, empty, actions, onSort: (wanted) => {
    order.order = (order.sort || usual) === wanted && order.order !== 'desc' ? 'desc' : '';
    order.sort = wanted;
    by.input.value = wanted;
    way.input.value = order.order;
    filtered();
  } });
  // The headings are not there on a narrow screen.
  const by = field('Sort by', {}, [['', 'default'], ...columns.filter((c) => c.sort).map((c) => [c.sort, c.title])]);
  for (const option of by.input.options) option.classList.toggle('cluster-only', columns.some((c) => c.clusterOnly && c.sort === option.value));
  by.element.classList.add('narrow');
  by.input.value = order.sort;
  const way = field('Order', {}, [['', 'ascending'], ['desc', 'descending']]);
  way.element.classList.add('narrow');
  way.input.value = order.order;
  const inputs = filters.filter((f) => !f.optional || parameters.has(f.name)).map((f) => [f, field(f.label,
    { value: parameters.get(f.name) || '', placeholder: f.placeholder, ...(f.number ? { type: 'number', min: '0', step: 'any' } : { type: 'search' }) })]);
  const back = h('button', { type: 'button', class: 'small' }, 'Previous');
  const more = h('button', { type: 'button', class: 'small' }, 'Next');
  const place = h('span', { class: 'place' });
  const size = h('span', { class: 'total', title: 'Total' });
  const missing = h('p', { class: 'note', role: 'status', hidden: true });
  // The cursors of the pages before this one, and where each page began. The browser keeps them for whoever comes back.
  const { before = [] } = history.state || {};
  // The broker counts the items only for the first page.
  let { first = 0, cursor = null, total = null } = history.state || {};
  let shown = 0;
  let next = null;
  let asked = 0;

  function wanted() {
    return { ...Object.fromEntries(inputs.map(([f, i]) => [f.name, i.input.value])), ...order };
  }

  function request() {
    return Object.assign({ ...fixed, ...order }, ...inputs.map(([f, i]) => f.toParameters?.(i.input.value) ?? { [f.name]: i.input.value }));
  }

  async function refresh() {
    // A periodic refresh can precede the timer. Its rows must match the address, or Back would lose the filter.
    if (timer) applyFilters();
    const question = (asked += 1);
    const answer = await ask({ ...request(), limit: PAGE, cursor });
    // An answer to what was typed before must not overwrite the one to what was typed since.
    if (question !== asked) return;
    next = answer.next ?? null;
    total = answer.total ?? (cursor === null ? null : total);
    rows.sorted(order.sort || usual, order.order === 'desc');
    rows.update(answer.items);
    say(size, total === null ? '' : count(total));
    shown = answer.items.length;
    back.hidden = before.length === 0;
    copy.button.hidden = shown === 0 && back.hidden && next === null;
    more.hidden = next === null;
    // The broker looks at so much for one page; what fits may come later.
    place.textContent = shown ? `${count(first + 1)} to ${count(first + shown)}${total === null ? '' : ` of ${count(total)}`}` : next === null ? '' : 'No matches on this page';
    missing.hidden = !answer.missing?.length;
    missing.textContent = without(answer.missing);
  }

  const now = () => refresh().catch((error) => result.show(error.message, true));

  function applyFilters() {
    clearTimeout(timer);
    timer = undefined;
    before.length = 0;
    first = 0;
    cursor = null;
    result.show('');
    const pairs = Object.entries(wanted()).filter(([, value]) => value !== '');
    const query = pairs.length ? '?' + new URLSearchParams(pairs) : '';
    history.replaceState(null, '', location.hash.split('?')[0] + query);
  }

  function filtered() {
    applyFilters();
    now();
  }

  let timer;
  const form = h('form', { class: 'filters collapsed', role: 'search', 'aria-label': title, onsubmit: (event) => { event.preventDefault(); filtered(); } },
    inputs.map(([, i]) => i.element), columns.some((c) => c.sort) ? [by.element, way.element] : '');
  // On a phone, the filters would fill half of the screen.
  const toggle = h('button', { type: 'button', class: 'small filter-toggle', 'aria-expanded': 'false', hidden: filters.length === 0 });
  toggle.addEventListener('click', () => toggle.setAttribute('aria-expanded', String(!form.classList.toggle('collapsed'))));
  const countFilters = () => {
    const active = inputs.filter(([, i]) => i.input.value !== '').length;
    say(toggle, active ? `Filters (${active})` : 'Filters');
  };
  countFilters();
  form.addEventListener('input', (event) => {
    countFilters();
    if (event.target === by.input || event.target === way.input) [order.sort, order.order] = [by.input.value, way.input.value];
    clearTimeout(timer);
    timer = setTimeout(filtered, 250);
  });
  /** Goes to another page. Until it is there a second click does nothing. */
  const turn = (button, other, step) => button.addEventListener('click', () => run(button, result, async () => {
    const then = [[...before], cursor, first];
    step();
    try {
      await refresh();
    } catch (error) {
      [, cursor, first] = then;
      before.splice(0, before.length, ...then[0]);
      throw error;
    }
    if (!button.isConnected) return;
    history.replaceState({ before, cursor, first, total }, '');
    rescueFocus(button, other);
    rows.element.scrollIntoView({ block: 'start' });
  }));
  turn(back, more, () => { [cursor, first] = before.pop(); });
  turn(more, back, () => {
    before.push([cursor, first]);
    first += shown;
    cursor = next;
  });
  const copy = copyButton((from) => ask({ ...request(), limit: 1000, cursor: from }), key);

  root.append(
    h('div', { class: 'row' }, h('h1', {}, title), size, toggle), note ? h('p', { class: 'note' }, note) : '',
    form, result.element, missing,
    h('section', { class: 'panel' }, rows.element, h('div', { class: 'row pages' }, copy.button, tools(wanted, result, now), place, back, more), copy.told));
  back.hidden = more.hidden = copy.button.hidden = true;
  return { title, refresh, close: () => clearTimeout(timer) };
}

const messages = (n) => (n === 1 ? '1 queued message' : `${count(n)} queued messages`);

/** Says what becomes of the `n` messages of a queue that is deleted. `size` is their size in bytes. */
export async function keptAsDeadLetters(n, size) {
  if (!n) return 'No messages are queued.';
  const room = (await api('dead-letters/budget').catch(() => null))?.free_bytes;
  const letters = n === 1 ? 'a dead letter' : 'dead letters';
  if (!(room === 0 || size > room)) return `${messages(n)} will be kept as ${letters}.`;
  return `${messages(n)} will become ${letters}, but only ${bytes(room)} are free for dead letters. The broker will permanently delete some of these or older ones.`;
}

/** A button that disconnects a client after a question. `its` is what is known of the client. */
export async function kick(id, its, button, result) {
  const will = its?.will ? ' Its last will message will be published.' : '';
  const lost = its?.persistent
    ? `Its session and ${messages(its.queued)} will be kept.${will} The client can reconnect immediately.`
    : `Its subscriptions and ${messages(its?.queued || 0)} will be deleted.${will} The client can reconnect immediately.`;
  if (!(await confirm('Disconnect this client?', 'Disconnect', id, { lost }))) return false;
  return run(button, result, async () => {
    await api(item('clients', id), { method: 'DELETE' });
    return 'Disconnected. The client may reconnect automatically.';
  });
}

/** A button that deletes a session after a question. */
export async function endSession(id, its, button, result) {
  const subscriptions = its?.subscriptions === 1 ? '1 subscription' : `${count(its?.subscriptions || 0)} subscriptions`;
  const lost = `${subscriptions} will be permanently deleted. ${await keptAsDeadLetters(its?.queued, its?.queued_bytes)}`;
  if (!(await confirm('Delete this session?', 'Delete', id, { lost }))) return false;
  return run(button, result, async () => {
    await api(item('sessions', id), { method: 'DELETE' });
    return 'Deleted.';
  });
}

export const nodeColumn = { title: 'Node', sort: 'node', minor: true, clusterOnly: true, value: (row) => (row.node ? { name: row.node } : '–') };

/** A time as its age, with the full time as a tooltip. */
export function timeCell(at, otherwise = '–') {
  return at ? { text: ago(at), title: fullTime(at) } : otherwise;
}

export const lastMessageColumn = { title: 'Last message', sort: 'last_message_at', value: (row) => timeCell(row.last_message_at) };

export const SEARCH = { name: 'search', label: 'Client, user or address', placeholder: 'partial match' };

/** Sends a filter in minutes as the parameter `name`, in seconds. */
export function minutesAsSeconds(name) {
  return (minutes) => ({ [name]: minutes === '' ? '' : Math.min(1e9, Math.max(0, Math.round(minutes * 60))) });
}

/** A page of the connected clients. The broker also lists the connections of its bridges, which have their own screen. */
export async function connectedClients(parameters) {
  const page = await api('clients', { parameters });
  const items = page.items.filter((row) => bridgeOf(row.client_id) === null);
  return { ...page, items, total: page.total && page.total - (page.items.length - items.length) };
}

export function clients(root, _rest, parameters) {
  const node = parameters.get('node');
  return list(root, {
    title: node ? `Clients on ${node}` : 'Clients', ask: connectedClients, parameters, key: (row) => `${row.client_id}\u0001${row.node}`, empty: 'No connected clients found.',
    fixed: node ? { node } : { nodes: 'all' },
    filters: [
      SEARCH,
      { name: 'silent', label: 'Silent for more than (minutes)', number: true, toParameters: minutesAsSeconds('silent_seconds') },
      { name: 'listener', label: 'Listener' },
      { name: 'match', label: 'Client identifier', optional: true },
      { name: 'user', label: 'Exact user', optional: true },
      { name: 'address', label: 'Exact address', optional: true },
      { name: 'expiring', label: 'Certificate expires within (days)', number: true, optional: true, toParameters: (days) => minutesAsSeconds('expiring_seconds')(days === '' ? '' : days * 1440) },
    ],
    columns: [
      { title: 'Client', sort: 'client_id', value: (row) => clientLink(row.client_id) },
      lastMessageColumn,
      { title: 'Rate', sort: 'message_rate', number: true, value: (row) => messageRate(row.message_rate) },
      { title: 'User', sort: 'user', minor: true, value: (row) => ({ name: row.user }) },
      { title: 'Address', sort: 'address', minor: true, value: (row) => row.address },
      { title: 'Listener', sort: 'listener', minor: true, value: (row) => `${row.listener}, ${row.transport}` },
      { title: 'MQTT', sort: 'version', minor: true, value: (row) => row.version },
      { title: 'Connected', sort: 'connected_at', minor: true, value: (row) => timeCell(row.connected_at) },
      { title: 'Subs', sort: 'subscriptions', number: true, minor: true, value: (row) => count(row.subscriptions) },
      { title: 'Queued', sort: 'queued', number: true, minor: true, value: (row) => ({ text: count(row.queued), mark: row.queued ? 'is-warn' : '' }) },
      { title: 'In flight', sort: 'inflight', number: true, minor: true, value: (row) => count(row.inflight) },
      nodeColumn,
    ],
  });
}

/** The number of queued messages, as a link to them. */
function queuedCell(queue, queued) {
  return queued ? { text: count(queued), href: `#/queues/${segment(queue)}`, title: 'Browse the queue', mark: 'is-warn' } : count(queued);
}

export function sessions(root, _rest, parameters) {
  const screen = list(root, {
    title: 'Sessions', path: 'sessions', parameters, key: (row) => row.client_id, empty: 'No persistent sessions found.',
    note: 'Persistent sessions of connected and offline clients. These sessions queue QoS 1 and 2 messages.',
    filters: [{ ...SEARCH, label: 'Client or user' }, { name: 'match', label: 'Client identifier', optional: true }],
    columns: [
      { title: 'Client', sort: 'client_id', value: (row) => clientLink(row.client_id) },
      { title: 'User', sort: 'user', minor: true, value: (row) => ({ name: row.user }) },
      { title: 'Connected', sort: 'connected', value: (row) => (row.connected ? 'yes' : 'no') },
      { title: 'Expires', sort: 'expires_at', minor: true, value: ends },
      { title: 'Queued', sort: 'queued', number: true, value: (row) => queuedCell(row.client_id, row.queued) },
      { title: 'Queued bytes', sort: 'queued_bytes', number: true, minor: true, value: (row) => bytes(row.queued_bytes) },
      { title: 'Subscriptions', sort: 'subscriptions', number: true, minor: true, value: (row) => count(row.subscriptions) },
      nodeColumn,
    ],
  });
  // The Queued tile opens this page, and also counts these queues, which belong to no session.
  const shared = table('Queues of shared subscriptions', [
    { title: 'Shared subscription', value: (row) => ({ name: row.filter, href: `#/explain?${new URLSearchParams({ about: row.filter })}` }) },
    { title: 'Queued', number: true, value: (row) => queuedCell(row.filter, row.queued) },
  ], { key: (row) => row.filter, empty: 'No shared subscription has queued messages.' });
  const panel = h('section', { class: 'panel' }, shared.element);
  const filters = root.querySelector('.filters');
  return {
    ...screen,
    async refresh() {
      const [counts] = await Promise.all([api('counts'), screen.refresh()]);
      shared.update(counts.shared_queues);
      // The panel stays once it is shown, because the queue of a busy group is often empty for a moment.
      if (counts.shared_queues.length > 0 && !panel.isConnected) filters.before(panel);
    },
  };
}

/** A session expiry interval that never ends [MQTT-3.1.2.11.2]. */
const FOREVER = 0xffff_ffff;

/** When a session ends. */
export function ends(session) {
  if (session.expires_at) return { text: ago(session.expires_at), title: fullTime(session.expires_at) };
  if (session.connected) {
    const seconds = session.expiry_seconds;
    if (seconds === undefined) return 'not while connected';
    return seconds === null || seconds === FOREVER ? 'never' : `${duration(seconds)} after disconnect`;
  }
  return 'never';
}

/** The options of a subscription that are not as usual. */
export function options(row) {
  const told = [];
  if (row.no_local) told.push('no local');
  if (row.retain_as_published) told.push('retain as published');
  if (row.retain_handling) told.push(row.retain_handling === 1 ? 'retained messages on first subscribe' : 'no retained messages');
  if (row.identifier) told.push(`identifier ${row.identifier}`);
  return told.join(', ') || '–';
}

export function subscriptions(root, _rest, parameters) {
  return list(root, {
    title: 'Subscriptions', path: 'subscriptions', parameters, empty: 'No subscriptions found.', fixed: { nodes: 'all' },
    key: (row) => `${row.client_id}\u0001${row.filter}`,
    filters: [
      { name: 'topic', label: 'Matches topic', placeholder: 'plant/7/temperature' },
      { name: 'client', label: 'Client identifier', placeholder: 'exact match' },
    ],
    columns: [
      { title: 'Client', sort: 'client_id', value: (row) => clientLink(row.client_id) },
      { title: 'Filter', sort: 'filter', value: (row) => ({ name: row.filter }) },
      { title: 'QoS', sort: 'qos', number: true, value: (row) => row.qos },
      { title: 'Options', minor: true, value: options },
      nodeColumn,
    ],
  });
}
