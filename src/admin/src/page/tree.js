// The topic explorer: one searchable tree of retained and live topics. The search, the open branches and their pages are
// in the URL.

import { api, segment } from './api.js';
import { ago, bytes, count, fullTime, messageRate, visible, visibleName, without } from './format.js';
import { field, h, keyed, name, say, setName } from './ui.js';

/**
 * @typedef {{ bytes: number | null, payload_preview: string | null, is_sparkplug: boolean, is_retained: boolean,
 *   client_id: string | null, is_will: boolean, subscribers: number | null }} Value
 * @typedef {{ topic: string, topics: number, retained: number, messages: number, last_message_at: string | null, value: Value | null }} Level
 * @typedef {{ items: Level[], next: string | null, too_many: boolean, missing: object[] }} Page
 * @typedef {{ level: Level, depth: number } | { under: string | null, next: string | null, depth: number }} Row
 */

/** Each open branch needs its own request, so opening another one closes the oldest. */
const MAX_OPEN = 12;
const PAGE = 100;
const RATE_WINDOW_MS = 60_000;
const HEADINGS = ['Topic', 'Last value', 'Rate', 'Last message', 'Published by', 'Subscribers'];
/** Stands for the top level in the URL. No topic contains a wildcard. */
const ROOT = '#';

/** @param {Value | null} value */
function preview(value) {
  if (!value) return '';
  if (value.bytes === null) return '(large message)';
  if (value.is_sparkplug) return `Sparkplug B, ${bytes(value.bytes)}`;
  if (value.payload_preview === null) return `binary, ${bytes(value.bytes)}`;
  return visible(value.payload_preview) + (value.bytes > new TextEncoder().encode(value.payload_preview).length ? ' …' : '');
}

/** @param {Value | null} value */
function publisher(value) {
  if (!value || value.client_id === null) return '';
  return visibleName(value.client_id) || (value.is_will ? '(last will)' : '(API)');
}

/** Measures a level's rate between its messages, so that the result does not depend on when the page asks. */
function rateMeter() {
  /** @type {{ seen: number, at: number, messages: number }[]} */
  let samples = [];
  return (/** @type {Level} */ level, now = Date.now()) => {
    const newest = samples.at(-1);
    if (newest && level.messages < newest.messages) samples = [];
    if (level.messages > 0 && level.messages !== newest?.messages) {
      samples.push({ seen: now, at: Date.parse(level.last_message_at ?? ''), messages: level.messages });
    }
    while (samples.length > 2 && samples[1].seen < now - RATE_WINDOW_MS) samples.shift();
    const [first, last] = [samples[0], samples.at(-1)];
    if (!last || last.at <= first.at) return '';
    const [messages, span] = [last.messages - first.messages, last.at - first.at];
    const overdue = Math.max(0, now - last.seen - span / messages);
    return messageRate(overdue > Math.max(RATE_WINDOW_MS, (2 * span) / messages) ? 0 : (1000 * messages) / (span + overdue));
  };
}

/**
 * @param {HTMLElement} root
 * @param {string} _rest
 * @param {URLSearchParams} parameters
 */
export function topicTree(root, _rest, parameters) {
  const search = field('Search topics', { type: 'search', value: parameters.get('search') ?? '', placeholder: 'kitchen temp, or plant/+/state' });
  let open = parameters.getAll('open').slice(0, MAX_OPEN);
  /** The cursor of each branch that is not on its first page. A cursor contains no colon. */
  const cursors = new Map(parameters.getAll('page').map((page) => [page.slice(page.indexOf(':') + 1), page.split(':')[0]]));
  const body = h('tbody');
  const none = h('p', { class: 'empty', hidden: true });
  const note = h('p', { class: 'note', role: 'status' });
  const grid = h('table', { class: 'tree', 'aria-label': 'Topics' }, h('thead', {}, h('tr', {}, HEADINGS.map((text) => h('th', { scope: 'col' }, text)))), body);
  const isSearch = () => search.input.value.trim() !== '';
  let requests = 0;
  let timer = 0;

  function saveState() {
    const query = new URLSearchParams(isSearch() ? { search: search.input.value } : {});
    for (const topic of open) query.append('open', topic);
    for (const [under, cursor] of cursors) query.append('page', `${cursor}:${under}`);
    history.replaceState(history.state, '', `#/topics${String(query) && '?'}${query}`);
  }

  function changed() {
    saveState();
    refresh().catch((error) => say(note, error.message));
  }

  /** @param {string} topic */
  function toggle(topic) {
    const isBelow = (/** @type {string} */ other, /** @type {string} */ parent) => other === parent || other.startsWith(`${parent}/`);
    const oldest = open.length >= MAX_OPEN ? open.find((other) => !isBelow(topic, other)) : undefined;
    const isOpen = open.includes(topic);
    const closed = isOpen ? topic : oldest;
    if (closed !== undefined) open = open.filter((other) => !isBelow(other, closed));
    if (!isOpen) open.push(topic);
    for (const under of cursors.keys()) if (under !== ROOT && !open.includes(under)) cursors.delete(under);
    changed();
  }

  /** @param {Level} first */
  function levelRow({ topic }) {
    const fold = h('button', { type: 'button', class: 'fold', onclick: () => toggle(topic) });
    const [label, size, flag] = [name(''), h('small'), h('small', { class: 'flag' }, 'retained')];
    const link = h('a', { href: `#/topics/${segment(topic)}` }, label);
    // A level without a message has no page, so its name opens it.
    const plain = h('span', { class: 'level', onclick: () => toggle(topic) });
    const cells = HEADINGS.slice(1).map((text) => h('td', { 'data-label': text }));
    const element = h('tr', {}, h('td', { class: 'branch' }, fold, link, plain, size, flag), cells);
    const rate = rateMeter();
    /** @param {Level} level */
    const update = (level) => {
      const { value } = level;
      const isOpen = open.includes(topic);
      const isBranch = level.topics > (value ? 1 : 0);
      fold.classList.toggle('leaf', !isBranch);
      fold.setAttribute('aria-expanded', String(isOpen));
      fold.setAttribute('aria-label', `${isOpen ? 'Collapse' : 'Expand'} ${visible(topic)}`);
      say(fold, isOpen ? '▾' : '▸');
      const parent = value ? link : plain;
      if (label.parentElement !== parent) parent.append(label);
      [link.hidden, plain.hidden, flag.hidden] = [!value, Boolean(value), !value?.is_retained];
      setName(label, isSearch() ? topic : topic.slice(topic.lastIndexOf('/') + 1));
      say(size, isBranch ? ` (${count(level.topics)} ${level.topics === 1 ? 'topic' : 'topics'})` : '');
      const texts = [preview(value), rate(level), ago(level.last_message_at), publisher(value), value ? count(value.subscribers) : ''];
      texts.forEach((text, index) => say(cells[index], text));
      cells[2].title = fullTime(level.last_message_at);
    };
    return { element, update };
  }

  /**
   * The last row of a branch that has several pages.
   * @param {string} under
   */
  function pageRow(under) {
    /** @type {string | null} */
    let next = null;
    /** @type {(title: string, action: () => void) => HTMLElement} */
    const button = (title, action) => h('button', { type: 'button', class: 'small', onclick: () => { action(); changed(); } }, title);
    const first = button('First page', () => cursors.delete(under));
    const more = button(`Next ${PAGE}`, () => cursors.set(under, next ?? ''));
    return {
      element: h('tr', {}, h('td', { class: 'branch', colspan: HEADINGS.length }, first, ' ', more)),
      /** @param {string | null} cursor */
      update(cursor) {
        next = cursor;
        [first.hidden, more.hidden] = [!cursors.has(under), next === null];
      },
    };
  }

  const updateRows = keyed(body, (/** @type {Row} */ row) => ('level' in row ? row.level.topic : `${row.under}/#`), (/** @type {Row} */ first) => {
    const made = 'level' in first ? levelRow(first.level) : pageRow(first.under ?? ROOT);
    return {
      element: made.element,
      /** @param {any} row */
      update(row) {
        made.element.style.setProperty('--depth', row.depth);
        made.update('level' in row ? row.level : row.next);
      },
    };
  });

  async function refresh() {
    const request = (requests += 1);
    const branches = [null, ...(isSearch() ? [] : open)];
    /** @type {Page[]} */
    const pages = await Promise.all(branches.map((under) => {
      // An empty level is the parent of the topics that start with a slash, so it must be sent too.
      const path = under === null ? 'topic-tree' : `topic-tree?under=${segment(under)}`;
      return api(path, { parameters: { limit: PAGE, search: search.input.value.trim(), cursor: cursors.get(under ?? ROOT) } });
    }));
    if (request !== requests) return;
    /** @type {(under: string | null, depth: number) => Row[]} */
    const rowsOf = (under, depth) => {
      const page = pages[branches.indexOf(under)];
      if (!page) return [];
      const rows = page.items.flatMap((level) => [{ level, depth }, ...rowsOf(level.topic, depth + 1)]);
      return page.next || cursors.has(under ?? ROOT) ? [...rows, { under, next: page.next, depth }] : rows;
    };
    const rows = rowsOf(null, 0);
    updateRows(rows);
    [grid.hidden, none.hidden] = [rows.length === 0, rows.length > 0];
    say(none, isSearch() ? 'No topic matches yet.' : 'There are no retained or recorded messages, and nothing has been published since you opened this page.');
    const omitted = pages[0].too_many ? 'There are too many topics to list, so the least recently active are omitted. ' : '';
    say(note, omitted + without(pages[0].missing));
  }

  const form = h('form', { class: 'filters wide', role: 'search', 'aria-label': 'Topic tree', onsubmit: (/** @type {Event} */ event) => event.preventDefault() }, search.element);
  form.addEventListener('input', () => {
    cursors.clear();
    saveState();
    clearTimeout(timer);
    timer = setTimeout(changed, 250);
  });
  root.append(h('h1', {}, 'Topics'),
    h('p', { class: 'note' }, 'Retained messages are always listed. Other topics appear when they are published while this page is open, or up to 5 minutes after you leave it.'),
    form, note, h('section', { class: 'panel' }, h('div', { class: 'table' }, grid), none));
  return { title: 'Topics', refresh, close: () => clearTimeout(timer) };
}
