// The topic explorer: one searchable tree of retained and live topics. The search, the open branches and their pages are
// in the URL.

import { api, segment } from './api.js';
import { ago, bytes, count, fullTime, messageRate, visible, visibleName, without } from './format.js';
import { field, h, keyed, name, say, setName, setQuery } from './ui.js';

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
 * A link that keeps the state of the tree and the time range, as they are when it is used.
 * @param {string} path
 * @param {string | HTMLElement} content
 */
function keepingLink(path, content) {
  const link = h('a', { href: path }, content);
  for (const event of ['pointerdown', 'focus', 'click']) {
    link.addEventListener(event, () => {
      const query = new URLSearchParams(location.hash.split('?')[1]);
      for (const key of ['field', 'stream']) query.delete(key);
      link.href = `${path}${String(query) && '?'}${query}`;
    });
  }
  return link;
}

/**
 * @param {URLSearchParams} parameters
 * @param {string} [current] The topic whose page is open. The tree then has only names and values.
 */
function tree(parameters, current) {
  const headings = current === undefined ? HEADINGS : HEADINGS.slice(0, 2);
  const search = field('Search topics', { type: 'search', value: parameters.get('search') ?? '', placeholder: current === undefined ? 'kitchen temp, or plant/+/state' : 'kitchen temp' });
  const parents = (current ?? '').split('/').map((_, depth, levels) => levels.slice(0, depth).join('/')).slice(1, MAX_OPEN + 1);
  let open = [...new Set([...parameters.getAll('open').filter((topic) => !parents.includes(topic)), ...parents])].slice(-MAX_OPEN);
  /** The cursor of each branch that is not on its first page. A cursor contains no colon. */
  const cursors = new Map(parameters.getAll('page').map((page) => [page.slice(page.indexOf(':') + 1), page.split(':')[0]]));
  const body = h('tbody');
  const none = h('p', { class: 'empty', hidden: true });
  const note = h('p', { class: 'note', role: 'status' });
  const grid = h('table', { class: 'tree', 'aria-label': 'Topics' }, h('thead', {}, h('tr', {}, headings.map((text) => h('th', { scope: 'col' }, text)))), body);
  const isSearch = () => search.input.value.trim() !== '';
  let requests = 0;
  let timer = 0;

  function saveState() {
    setQuery({ search: isSearch() ? search.input.value : null, open, page: [...cursors].map(([under, cursor]) => `${cursor}:${under}`) });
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
    const link = keepingLink(`#/topics/${segment(topic)}`, label);
    if (topic === current) link.setAttribute('aria-current', 'page');
    // A level without a message has no page, so its name opens it.
    const plain = h('span', { class: 'level', onclick: () => toggle(topic) });
    const cells = headings.slice(1).map((text) => h('td', { 'data-label': text }));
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
      say(size, isBranch && current === undefined ? ` (${count(level.topics)} ${level.topics === 1 ? 'topic' : 'topics'})` : '');
      const texts = [preview(value), rate(level), ago(level.last_message_at), publisher(value), value ? count(value.subscribers) : ''];
      cells.forEach((cell, index) => say(cell, texts[index]));
      if (cells[2]) cells[2].title = fullTime(level.last_message_at);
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
      element: h('tr', {}, h('td', { class: 'branch', colspan: headings.length }, first, ' ', more)),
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
  // The links to other topics then keep the branches of this one open.
  for (const event of ['pointerdown', 'focusin', 'click']) body.addEventListener(event, saveState, { capture: true });
  return { form, note, rows: h('div', {}, h('div', { class: 'table' }, grid), none), refresh, close: () => clearTimeout(timer) };
}

/**
 * @param {HTMLElement} root
 * @param {string} _rest
 * @param {URLSearchParams} parameters
 */
export function topicTree(root, _rest, parameters) {
  const { form, note, rows, refresh, close } = tree(parameters);
  root.append(h('h1', {}, 'Topics'),
    h('p', { class: 'note' }, 'Retained and recorded topics are always listed. Others appear when they are published while this page is open, or up to 5 minutes after you leave it.'),
    form, note, h('section', { class: 'panel' }, rows));
  return { title: 'Topics', refresh, close };
}

/**
 * The tree beside the page of a topic, and a link to the whole explorer, which replaces it on a narrow screen.
 * @param {string} topic
 * @param {URLSearchParams} parameters
 */
export function sideTree(topic, parameters) {
  const { form, note, rows, refresh, close } = tree(parameters, topic);
  const element = h('aside', { class: 'panel', 'aria-label': 'Topic tree' }, form, note, rows);
  let isScrolled = false;
  return {
    element,
    link: keepingLink('#/topics', 'Topics'),
    close,
    async refresh() {
      if (!element.offsetParent) return;
      await refresh();
      const link = element.querySelector('[aria-current]');
      if (!link || isScrolled) return;
      isScrolled = true;
      element.scrollTop = link.getBoundingClientRect().top - element.getBoundingClientRect().top - element.clientHeight / 2;
    },
  };
}
