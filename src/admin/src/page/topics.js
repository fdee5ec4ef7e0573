// Live topics: a tree of what moves, and one topic with all that is known of it.

import { api, segment } from './api.js';
import { ago, count, fullTime, perSecond, visible, visibleName, without } from './format.js';
import { clientLink } from './lists.js';
import { storyPanel } from './story.js';
import { h, name, panel, say, table } from './ui.js';

/** Open branches at a time: each is a question of its own. */
const MOST_OPEN = 12;
const LIMIT = 200;

function rate(level, before) {
  const seconds = before ? (level.since_ms - before.since_ms) / 1000 : level.since_ms / 1000;
  const messages = before && before.messages <= level.messages ? level.messages - before.messages : level.messages;
  return messages / Math.max(seconds, 1);
}

function last(level) {
  const { message } = level;
  if (!message) return '';
  if (message.payload_preview === null) return `${count(message.bytes)} bytes of binary data`;
  return message.bytes > new TextEncoder().encode(message.payload_preview).length ? `${visible(message.payload_preview)} …` : visible(message.payload_preview);
}

function publisher({ message }) {
  if (!message) return '';
  return visibleName(message.client_id) || (message.is_will ? '(last will)' : '(API)');
}

export function topics(root) {
  const open = new Set();
  const before = new Map();
  // Where the page of each long branch begins.
  const cursors = new Map();
  const body = h('tbody');
  const none = h('p', { class: 'empty' }, 'No messages have been published since you opened this page.');
  const heads = ['Topic', 'Last value', 'Rate', 'Last message', 'Published by', 'Subscribers'];
  const grid = h('table', { class: 'tree', 'aria-label': 'Active topics' }, h('thead', {}, h('tr', {}, heads.map((text) => h('th', { scope: 'col' }, text)))), body);
  const note = h('p', { class: 'note', role: 'status' });
  let rows = new Map();

  function makeRow(topic) {
    const button = h('button', { type: 'button', class: 'fold', 'aria-expanded': 'false' });
    const title = h('a', { href: `#/topics/${segment(topic)}` }, name(topic.split('/').at(-1), {}));
    const cells = heads.slice(1).map((text) => h('td', { 'data-label': text }));
    button.addEventListener('click', () => {
      if (open.has(topic)) [...open].filter((one) => one === topic || one.startsWith(`${topic}/`)).forEach((one) => open.delete(one));
      else if (open.size < MOST_OPEN) open.add(topic);
      else say(note, `You can expand up to ${MOST_OPEN} branches at a time. Collapse a branch first.`);
      refresh().catch(() => {});
    });
    const branch = h('td', { class: 'branch' }, button, title, h('small'));
    return { row: h('tr', {}, branch, cells), button, more: branch.lastChild, cells };
  }

  /** The last row of a branch that has more than a page. */
  function makeTurner(under) {
    const button = h('button', { type: 'button', class: 'small' });
    const made = { row: h('tr', {}, h('td', { class: 'branch', colspan: heads.length }, button)), button, next: null };
    button.addEventListener('click', () => {
      cursors.set(under, made.next);
      refresh().catch(() => {});
    });
    return made;
  }

  function fill(made, level, depth) {
    const { button, more, cells, row } = made;
    const isBranch = level.topics > (level.message ? 1 : 0);
    row.style.setProperty('--depth', depth);
    button.hidden = !isBranch;
    button.setAttribute('aria-expanded', String(open.has(level.topic)));
    button.setAttribute('aria-label', `${open.has(level.topic) ? 'Collapse' : 'Expand'} ${visible(level.topic)}`);
    say(button, open.has(level.topic) ? '▾' : '▸');
    say(more, isBranch ? ` ${count(level.topics)} topics` : '');
    const values = [last(level), perSecond(rate(level, before.get(level.topic))), ago(level.last_at), publisher(level), level.message ? count(level.message.receivers) : ''];
    values.forEach((value, i) => say(cells[i], value));
    cells[2].title = fullTime(level.last_at);
  }

  async function refresh() {
    // The first levels are those below nothing; a topic that begins with a slash lies below an empty one.
    const asked = [null, ...open];
    const answers = await Promise.all(asked.map((under) => api(`topics?limit=${LIMIT}${under === null ? '' : `&under=${segment(under)}`}`,
      { parameters: { cursor: cursors.get(under) } })));
    const below = new Map(asked.map((under, i) => [under, answers[i]]));
    const next = new Map();
    let place = null;
    const put = (key, made) => {
      const wanted = place ? place.nextSibling : body.firstChild;
      if (wanted !== made.row) body.insertBefore(made.row, wanted);
      place = made.row;
      next.set(key, made);
    };
    const add = (under, depth) => {
      const page = below.get(under) || { items: [] };
      for (const level of page.items) {
        const made = rows.get(level.topic) || makeRow(level.topic);
        fill(made, level, depth);
        put(level.topic, made);
        if (open.has(level.topic)) add(level.topic, depth + 1);
      }
      if (!page.next && !cursors.get(under)) return;
      // No topic has a wildcard.
      const key = `${under ?? '+'}/#`;
      const turner = rows.get(key) || makeTurner(under);
      turner.next = page.next;
      turner.row.style.setProperty('--depth', depth);
      say(turner.button, page.next ? `Next ${LIMIT} in this branch` : 'First page of this branch');
      put(key, turner);
    };
    add(null, 0);
    for (const [topic, made] of rows) if (!next.has(topic)) made.row.remove();
    rows = next;
    for (const { items } of answers) for (const level of items) before.set(level.topic, { messages: level.messages, since_ms: level.since_ms });
    grid.hidden = rows.size === 0;
    none.hidden = rows.size > 0;
    const cut = answers[0].too_many ? 'There are too many active topics to track. The least recently active topics are omitted. ' : '';
    const silent = without(answers[0].missing);
    if (cut + silent || open.size < MOST_OPEN) say(note, cut + silent);
  }

  root.append(h('h1', {}, 'Live topics'),
    h('p', { class: 'note' }, 'Topics appear as messages are published. The broker collects this data only while the page is open.'),
    note, h('section', { class: 'panel' }, h('div', { class: 'table' }, grid), none));
  return { title: 'Topics', refresh };
}

export function topic(root, id) {
  const story = storyPanel('topic', id);
  const receivers = table('Subscriptions', [
    { title: 'Client', value: (row) => clientLink(row.client_id) },
    { title: 'Filter', value: (row) => ({ name: row.filter }) },
    { title: 'QoS', number: true, value: (row) => row.qos },
    { title: 'Node', value: (row) => (row.node ? { name: row.node } : '–') },
  ], { key: (row) => `${row.client_id}\u0001${row.filter}`, empty: 'No subscriptions match this topic.' });
  root.append(
    h('p', { class: 'path' }, h('a', { href: '#/topics' }, 'Live topics'), ' / ', h('a', { href: `#/retained/${segment(id)}` }, 'Retained message')),
    h('h1', {}, name(id, { class: 'whole' })), story.element, panel('Matching subscriptions', receivers.element));
  return {
    title: visible(id),
    async refresh() {
      const [found] = await Promise.all([api('subscriptions', { parameters: { topic: id, nodes: 'all', limit: 200 } }), story.refresh()]);
      receivers.update(found.items);
    },
  };
}
