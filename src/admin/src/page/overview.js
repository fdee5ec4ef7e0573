// One look says whether all is well, for the whole cluster.

import { api } from './api.js';
import { headline } from './attention.js';
import { connectPanel } from './connect.js';
import { bytes, count, fullTime, perSecond, short, visible } from './format.js';
import { SPANS, figures, series } from './history.js';
import { connectedClients } from './lists.js';
import { localNode } from './local-node.js';
import { nodeDetails, nodeTable } from './nodes.js';
import { plot } from './plot.js';
import { field, h, say } from './ui.js';
import { upgradeNotice } from './upgrade.js';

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

/** The periods in which the charts lack a node's samples. A sample covers the step before its time. */
function gapsText(gaps, step) {
  const periods = gaps.slice(-6).map((gap) => `${visible(gap.node)} from ${fullTime(Date.parse(gap.since) - step)} to ${fullTime(gap.until)}`);
  return periods.length ? `No data for ${periods.join('; ')}.` : '';
}

/** The charts with the choice of their span. It is kept, so that the next look is the same. */
function charts() {
  const span = field('Time range', {}, SPANS);
  span.input.value = sessionStorage.getItem('span') || '3600';
  let zoomed = null;
  const reset = h('button', { type: 'button', class: 'small', hidden: true, onclick: () => onZoom(null) }, 'Reset zoom');
  const all = [
    ['Messages in', 'publish_received', perSecond, 0.1],
    ['Messages out', 'publish_sent', perSecond, 0.1],
    ['Dropped', 'dropped', perSecond, 0.1],
    ['Connections', 'connected', count, 1],
    ['Bytes in', 'bytes_received', (v) => bytes(v) + '/s', 1],
    ['Bytes out', 'bytes_sent', (v) => bytes(v) + '/s', 1],
    ['Queued messages', 'queued', short, 1],
    ['CPU (cores)', 'processors', (v) => v.toFixed(2), 0.01],
  ].map(([title, name, format, minStep]) => ({ title, name, chart: plot(format, { minStep, onZoom }) }));
  function onZoom(period) {
    zoomed = period;
    reset.hidden = !period;
    refresh().catch(() => {});
  }
  const marks = h('ul', { class: 'marks', 'aria-label': 'Chart markers' });
  const lacking = h('p', { class: 'note' });
  const source = figures();
  async function refresh() {
    const answer = await source.get(Number(span.input.value));
    const step = answer.step_seconds * 1000;
    // After a start, the time axis covers only the time for which there are samples.
    const view = { span: zoomed, marks: answer.marks.map((mark) => Date.parse(mark.at)) };
    for (const { title, name, chart } of all) {
      const points = series(answer, name);
      const unrecorded = points.slice(1).map(([at], index) => [points[index][0], at]).filter(([from, until]) => until - from > 1.5 * step);
      chart.update([{ name: title, points }], { ...view, unrecorded });
    }
    say(lacking, gapsText(answer.gaps || [], step));
    const lines = answer.marks.slice(-6).map((mark) => visible(`${fullTime(mark.at)} ${mark.node ? `${mark.node} ` : ''}${mark.what}`));
    if (marks.textContent !== lines.join('')) marks.replaceChildren(...lines.map((text) => h('li', {}, text)));
  }
  span.input.addEventListener('change', () => {
    sessionStorage.setItem('span', span.input.value);
    onZoom(null);
  });
  const element = h('section', { class: 'panel' }, h('div', { class: 'row spread range' }, h('h2', {}, 'Traffic', h('span', { class: 'cluster-only' }, ' of all nodes')), h('div', { class: 'row' }, reset, span.element)),
    h('div', { class: 'charts' }, all.map(({ chart }) => chart.element)), marks, lacking);
  return { element, refresh };
}

export function overview(root) {
  const top = headline();
  const upgrade = upgradeNotice();
  const connect = connectPanel();
  const tiles = {
    connected: tile('Connected', '#/clients'),
    sessions: tile('Persistent sessions', '#/sessions'),
    subscriptions: tile('Subscriptions', '#/subscriptions'),
    retained: tile('Retained', '#/retained'),
    queued: tile('Queued', '#/sessions?sort=queued&order=desc'),
    memory: tile('Memory', '#/nodes'),
  };
  const nodes = nodeTable();
  const nodesPanel = h('section', { class: 'panel', 'aria-label': 'Nodes' }, nodes.element);
  const drawn = charts();
  const details = nodeDetails();
  const own = h('h2', { class: 'between' });
  root.append(h('div', { class: 'stack summary' }, top.element, upgrade.element, connect.element,
    h('div', { class: 'tiles' }, Object.values(tiles).map((t) => t.element)), nodesPanel, drawn.element),
    own, details.element);
  nodesPanel.hidden = own.hidden = true;
  let status = {};
  return {
    title: 'Overview',
    status(now, attention) {
      status = now;
      top.update(attention);
      upgrade.update(now.upgrade);
      details.status(now);
    },
    stale: top.stale,
    async refresh() {
      const [all, counts] = await Promise.all([api('nodes'), api('counts'), drawn.refresh(), details.refresh()]);
      nodes.update(all);
      nodesPanel.hidden = all.length < 2;
      own.hidden = all.length < 2;
      say(own, `This node: ${visible((await localNode()) ?? '')}`);
      const of = all.map((node) => node.figures).filter(Boolean);
      const sum = (read) => of.reduce((total, node) => total + read(node), 0);
      const { clients = {}, queued = {} } = status;
      // Each bridge has a session, and counts as a client while it is connected.
      const bridges = sum((node) => node.bridges.length);
      const devices = bridges && counts.clients && counts.clients <= bridges ? (await connectedClients({ nodes: 'all' })).items.length : counts.clients;
      await connect.update(devices === 0 && counts.retained === 0 && counts.sessions <= bridges);
      tiles.connected.update(count(counts.clients), of.length > 1 ? `on ${of.length} nodes` : bridges ? 'including bridges' : `peak: ${count(clients.maximum)}`);
      tiles.sessions.update(count(counts.sessions), `${count(Math.min(clients.disconnected, counts.sessions))} offline`);
      tiles.subscriptions.update(count(counts.subscriptions), '');
      tiles.retained.update(count(counts.retained), '');
      tiles.queued.update(count(counts.queued), queued.bytes ? bytes(queued.bytes) : '');
      tiles.memory.update(bytes(sum((node) => node.memory_bytes)), of.length > 1 ? 'total' : '');
    },
  };
}
