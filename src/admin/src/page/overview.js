// One look says whether all is well, for the whole cluster.

import { api } from './api.js';
import { headline } from './attention.js';
import { chart, gaps, legend } from './chart.js';
import { bytes, count, fullTime, perSecond, short } from './format.js';
import { SPANS, figures, series } from './history.js';
import { nodeDetails, nodeTable } from './nodes.js';
import { field, h, panel, say } from './ui.js';

function tile(title, href) {
  const value = h('strong', {}, '–');
  const note = h('small');
  const element = h(href ? 'a' : 'div', { class: 'tile', href }, h('span', {}, title), value, note);
  return {
    element,
    update(text, more) {
      say(value, text);
      say(note, more);
    },
  };
}

/** The charts with the choice of their span. It is kept, so that the next look is the same. */
function charts() {
  const span = field('Time range', { class: 'short' }, SPANS);
  span.input.value = sessionStorage.getItem('span') || '3600';
  const all = [
    [chart('Messages in', perSecond), 'publish_received'],
    [chart('Messages out', perSecond), 'publish_sent'],
    [chart('Bytes in', (v) => bytes(v) + '/s'), 'bytes_received'],
    [chart('Bytes out', (v) => bytes(v) + '/s'), 'bytes_sent'],
    [chart('Dropped', perSecond), 'dropped'],
    [chart('Connections', short), 'connected'],
    [chart('Queued messages', short), 'queued'],
    [chart('CPU (cores)', (v) => v.toFixed(2)), 'processors'],
  ];
  const marks = h('ul', { class: 'marks', 'aria-label': 'Chart markers' });
  const lacking = h('p', { class: 'note' });
  const [begin, end] = [h('span'), h('span', {}, 'now')];
  // One moment for all charts, by mouse, finger or keyboard.
  const reader = field('Show values at', { type: 'range', min: 0, max: 360, value: 360 });
  const source = figures();
  async function refresh() {
    const seconds = Number(span.input.value);
    const answer = await source.get(seconds);
    const [now, step] = [Date.now(), answer.step_seconds * 1000];
    const shown = answer.marks.filter((mark) => Date.parse(mark.at) > now - seconds * 1000);
    const back = 1 - reader.input.value / reader.input.max;
    const readAt = back ? now - back * seconds * 1000 : null;
    const values = all.map(([c, name]) => c.update(series(answer, name), { span: seconds * 1000, step, marks: shown, now, readAt }));
    const moment = readAt ? fullTime(readAt) : 'now';
    say(reader.element.firstChild, `Show values at: ${moment}`);
    reader.input.setAttribute('aria-valuetext', `${moment}: ${values.join(', ')}`);
    say(begin, fullTime(now - seconds * 1000));
    say(lacking, gaps(answer.gaps || []));
    const lines = legend(shown.slice(-6));
    if (marks.textContent !== lines.join('')) marks.replaceChildren(...lines.map((text) => h('li', {}, text)));
  }
  reader.input.addEventListener('input', () => refresh().catch(() => {}));
  span.input.addEventListener('change', () => {
    sessionStorage.setItem('span', span.input.value);
    refresh().catch(() => {});
  });
  const element = panel('History (all nodes)', h('div', { class: 'filters' }, span.element),
    h('div', { class: 'charts' }, all.map(([c]) => c.element)), h('div', { class: 'reader' }, reader.element, h('div', { class: 'axis' }, begin, end)), marks, lacking);
  return { element, refresh };
}

export function overview(root) {
  const top = headline();
  const about = field('Diagnose a connection or delivery problem', { type: 'search', placeholder: 'client identifier, user, address or topic' });
  const search = h('form', { class: 'panel filters wide', role: 'search' }, about.element, h('button', {}, 'Explain'));
  search.addEventListener('submit', (event) => {
    event.preventDefault();
    if (about.input.value.trim()) location.hash = `#/explain?${new URLSearchParams({ about: about.input.value })}`;
  });
  const tiles = {
    connected: tile('Connected', '#/clients'),
    sessions: tile('Sessions', '#/sessions'),
    subscriptions: tile('Subscriptions', '#/subscriptions'),
    retained: tile('Retained', '#/retained'),
    queued: tile('Queued', '#/sessions?sort=queued&order=desc'),
    memory: tile('Memory', '#/nodes'),
  };
  const nodes = nodeTable();
  const nodesPanel = panel('Nodes', nodes.element);
  const drawn = charts();
  const details = nodeDetails();
  const own = h('h2', { class: 'between' });
  root.append(top.element, search, nodesPanel, h('div', { class: 'tiles' }, Object.values(tiles).map((t) => t.element)), drawn.element, own, details.element);
  nodesPanel.hidden = own.hidden = true;
  let status = {};
  return {
    title: 'Overview',
    status(now, attention) {
      status = now;
      top.update(attention);
      details.status(now);
    },
    stale: top.stale,
    async refresh() {
      const [all] = await Promise.all([api('nodes'), drawn.refresh(), details.refresh()]);
      nodes.update(all);
      nodesPanel.hidden = all.length < 2;
      own.hidden = all.length < 2;
      say(own, `This node: ${all.find((node) => node.this)?.name || ''}`);
      const of = all.map((node) => node.figures).filter(Boolean);
      const sum = (read) => of.reduce((total, node) => total + read(node), 0);
      const most = (read) => Math.max(0, ...of.map(read));
      const { clients = {}, retained = {}, queued = {}, shared_subscriptions: shared } = status;
      tiles.connected.update(count(sum((node) => node.clients)), of.length > 1 ? `on ${of.length} nodes` : `peak: ${count(clients.maximum)}`);
      tiles.sessions.update(count(most((node) => node.sessions)), `${count(clients.disconnected)} offline`);
      tiles.subscriptions.update(count(most((node) => node.subscriptions)), of.length > 1 ? 'highest count on any node' : `${count(shared)} shared`);
      tiles.retained.update(count(most((node) => node.retained)), bytes(retained.bytes));
      tiles.queued.update(count(queued.messages), bytes(queued.bytes));
      tiles.memory.update(bytes(sum((node) => node.memory_bytes)), of.length > 1 ? 'cluster total' : '');
    },
  };
}
