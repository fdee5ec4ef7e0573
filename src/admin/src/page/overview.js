// One look says whether all is well, for the whole cluster.

import { api } from './api.js';
import { headline } from './attention.js';
import { bytes, count, fullTime, perSecond, short, visible } from './format.js';
import { SPANS, figures, series } from './history.js';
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
  const whole = { minStep: 1 };
  const all = [
    [plot('Messages in', perSecond, { minStep: 0.1 }), 'publish_received'],
    [plot('Messages out', perSecond, { minStep: 0.1 }), 'publish_sent'],
    [plot('Dropped', perSecond, { minStep: 0.1 }), 'dropped'],
    [plot('Connections', count, whole), 'connected'],
    [plot('Bytes in', (v) => bytes(v) + '/s', whole), 'bytes_received'],
    [plot('Bytes out', (v) => bytes(v) + '/s', whole), 'bytes_sent'],
    [plot('Queued messages', short, whole), 'queued'],
    [plot('CPU (cores)', (v) => v.toFixed(2), { minStep: 0.01 }), 'processors'],
  ];
  const marks = h('ul', { class: 'marks', 'aria-label': 'Chart markers' });
  const lacking = h('p', { class: 'note' });
  const source = figures();
  async function refresh() {
    const answer = await source.get(Number(span.input.value));
    const step = answer.step_seconds * 1000;
    // After a start, the time axis covers only the time for which there are samples.
    const view = { maxGap: 1.5 * step, marks: answer.marks.map((mark) => Date.parse(mark.at)) };
    for (const [chart, name] of all) chart.update(series(answer, name), view);
    say(lacking, gapsText(answer.gaps || [], step));
    const lines = answer.marks.slice(-6).map((mark) => visible(`${fullTime(mark.at)} ${mark.node ? `${mark.node} ` : ''}${mark.what}`));
    if (marks.textContent !== lines.join('')) marks.replaceChildren(...lines.map((text) => h('li', {}, text)));
  }
  span.input.addEventListener('change', () => {
    sessionStorage.setItem('span', span.input.value);
    refresh().catch(() => {});
  });
  const element = h('section', { class: 'panel' }, h('div', { class: 'row spread range' }, h('h2', {}, 'Traffic of all nodes'), span.element),
    h('div', { class: 'charts' }, all.map(([chart]) => chart.element)), marks, lacking);
  return { element, refresh };
}

export function overview(root) {
  const top = headline();
  const upgrade = upgradeNotice();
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
  root.append(h('div', { class: 'stack summary' }, top.element, upgrade.element,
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
      tiles.connected.update(count(counts.clients), of.length > 1 ? `on ${of.length} nodes` : `peak: ${count(clients.maximum)}`);
      tiles.sessions.update(count(counts.sessions), `${count(Math.min(clients.disconnected, counts.sessions))} offline`);
      tiles.subscriptions.update(count(counts.subscriptions), '');
      tiles.retained.update(count(counts.retained), '');
      tiles.queued.update(count(counts.queued), queued.bytes ? bytes(queued.bytes) : '');
      tiles.memory.update(bytes(sum((node) => node.memory_bytes)), of.length > 1 ? 'total' : '');
    },
  };
}
