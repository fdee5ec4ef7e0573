// The replays of streams into bridges, sinks and sessions, and the form that previews and starts one.

import { api, segment } from './api.js';
import { count, fullTime, visible, words } from './format.js';
import { act, actionForm, actionTable, messageCount, setChoices } from './forms.js';
import { may } from './login.js';
import { incompleteNote, rangeFields } from './range.js';
import { confirm, field, h, outcome, panel, say } from './ui.js';

/**
 * @typedef {import('./range.js').Completeness} Completeness
 * @typedef {{ filter: string, stream: string, from: string, to: string }} Selection
 * @typedef {Selection & Completeness & { id: string, bridge: string, session: string | null, state: string, error: string | null,
 *   percent: number, queued: number, excluded: number, expired: number, skipped: number, started_at: string, started_by: string }} Replay
 * @typedef {Completeness & { stream: string, from: string, to: string, messages: number, excluded: number, expired: number,
 *   is_estimate: boolean }} Preview
 */

/** The choice of a session as the destination. No bridge can have this name. */
const SESSION = '$session';

/** The broker counts for up to ten seconds, after it has found the period. */
const PREVIEW_SECONDS = 30;

/** @param {Replay} replay */
function stateOf({ state, error, percent }) {
  if (state === 'finished') return { text: '✓ Finished', title: 'All messages are in the queue of the destination, or delivered.', mark: 'is-good' };
  if (state === 'failed') return { text: visible(`✕ Failed at ${percent}%: ${error}`), mark: 'is-bad' };
  return state === 'running' ? `Running: ${percent}%` : { text: `! ${words(state)} at ${percent}%`, mark: 'is-warn' };
}

/** @param {Replay} replay */
function countsOf(replay) {
  const { queued, excluded, expired, skipped } = replay;
  const note = incompleteNote(replay);
  const parts = [`${count(queued)} queued`, excluded && `${count(excluded)} excluded`, expired && `${count(expired)} expired`,
    skipped && `${count(skipped)} deleted before their turn`, note && 'period incomplete'];
  return { text: parts.filter(Boolean).join(', '), title: note, mark: note ? 'is-warn' : '' };
}

/** @param {Replay} replay */
function destinationOf({ bridge, session }) {
  return session ? { name: session, href: `#/clients/${segment(session)}` } : { name: bridge, href: `#/bridges/${segment(bridge)}` };
}

/** @param {() => Promise<void>} onStarted */
function replayForm(onStarted) {
  const destination = field('Destination', { required: true }, []);
  const client = field('Client ID', { required: true, autocapitalize: 'none' });
  const stream = field('Stream', {}, []);
  const filter = field('Topic filter', { required: true, placeholder: 'plant/#', autocapitalize: 'none' });
  const range = rangeFields();
  const expired = field('Include expired messages', { type: 'checkbox' });
  const [button, result] = [h('button', {}, 'Preview'), outcome()];
  const [summary, start] = [h('p', { class: 'note whole', role: 'status' }), h('button', { type: 'button', hidden: true }, 'Start replay')];
  const none = h('p', { class: 'empty', hidden: true }, 'A replay needs a stream.');
  /** @type {object | null} What the shown preview has counted. */
  let previewed = null;
  let edits = 0;

  function forget() {
    edits += 1;
    previewed = null;
    start.hidden = true;
    client.element.hidden = client.input.disabled = destination.input.value !== SESSION;
    say(summary, '');
  }

  async function preview() {
    forget();
    const mine = edits;
    const isSession = destination.input.value === SESSION;
    const name = String((isSession ? client : destination).input.value);
    const wanted = { [isSession ? 'session' : 'bridge']: name, filter: String(filter.input.value), include_expired: expired.input.checked };
    const body = { ...wanted, stream: stream.input.value || undefined, ...range.period() };
    /** @type {Preview} */
    const found = await api('replays/preview', { method: 'POST', body, seconds: PREVIEW_SECONDS });
    if (mine !== edits) return;
    // A relative range has moved by the time of the start. An open start stays open, or the period would count as incomplete.
    previewed = { ...wanted, stream: found.stream, from: body.from && found.from, to: found.to };
    const about = found.is_estimate ? 'About ' : '';
    const excluded = found.excluded ? ` The rules, subscriptions, permissions or queue size of the destination exclude ${about.toLowerCase()}${messageCount(found.excluded)}.` : '';
    const skipped = found.expired ? ` The replay skips ${about.toLowerCase()}${messageCount(found.expired)} whose expiry time has passed.` : '';
    say(summary, `${about}${messageCount(found.messages)} of the stream ${found.stream}, from ${fullTime(found.from)} to ${fullTime(found.to)}, `
      + `would be queued for ${visible(name)}.${excluded}${skipped} ${incompleteNote(found)}`.trimEnd());
    start.hidden = found.messages === 0 && !found.is_estimate;
  }

  start.addEventListener('click', () => act(start, result, async () => {
    const body = previewed;
    await api('replays', { method: 'POST', body });
    if (body === previewed) forget();
    await onStarted();
    return 'Started the replay.';
  }));
  const form = actionForm({ class: 'stack', 'aria-label': 'Replay' }, [
    h('div', { class: 'filters' }, destination.element, client.element, stream.element, filter.element, ...range.elements, expired.element, button), range.note, summary,
  ], button, result, preview);
  form.addEventListener('input', forget);
  const element = panel('Start a replay', none, form, start, result.element);
  element.classList.add('needs-operator');

  /**
   * @param {HTMLSelectElement} select
   * @param {[string, string][]} choices
   */
  function offer(select, choices) {
    const before = select.value;
    setChoices(select, choices);
    if (select.value !== before) forget();
    form.hidden = destination.input.length < 2 || stream.input.length < 2;
    none.hidden = !form.hidden || destination.input.length === 0 || stream.input.length === 0;
  }

  /** @type {(items: { name: string }[]) => [string, string][]} */
  const named = (items) => items.map(({ name }) => [name, visible(name)]);
  form.hidden = true;
  forget();
  return {
    element,
    /** @param {{ name: string }[]} items */
    offerBridges: (items) => offer(destination.input, [['', 'Choose…'], ...named(items), [SESSION, 'A client’s session']]),
    /** @param {{ name: string }[]} items */
    offerStreams: (items) => offer(stream.input, [['', 'Automatic'], ...named(items)]),
  };
}

export function replayPanels() {
  const result = outcome();
  let requests = 0;
  // The periodic refresh reports its own failures.
  const update = () => refreshList().catch(() => {});
  const form = replayForm(update);
  const rows = actionTable('Replays', [
    { title: 'Destination', value: destinationOf },
    { title: 'State', value: stateOf },
    { title: 'Messages', value: countsOf },
    { title: 'Stream', value: (/** @type {Replay} */ row) => ({ name: row.stream }) },
    { title: 'Filter', value: (/** @type {Replay} */ row) => ({ name: row.filter }) },
    { title: 'Range', value: (/** @type {Replay} */ row) => `${fullTime(row.from)} to ${fullTime(row.to)}` },
    { title: 'Started by', minor: true, value: (/** @type {Replay} */ row) => ({ name: row.started_by, title: fullTime(row.started_at) }) },
  ], { key: (/** @type {Replay} */ row) => row.id, empty: 'No recent replays.' }, [
    { title: 'Cancel', needs: 'operator', danger: true, applies: (row) => row.state === 'running', run: (row, button) => act(button, result, () => cancel(row)) },
  ]);

  /** @param {Replay} replay */
  async function cancel(replay) {
    const lost = 'The messages that it has already queued will still be delivered.';
    if (!(await confirm('Cancel the replay to this destination?', 'Cancel replay', destinationOf(replay).name, { lost }))) return '';
    const { state } = await api(`replays/${segment(replay.id)}`, { method: 'DELETE' });
    await update();
    return state === 'cancelled' ? 'Cancelled the replay.' : `The replay had already ${state}.`;
  }

  async function refreshList() {
    const request = (requests += 1);
    const { items } = await api('replays');
    if (request === requests) rows.update(items);
  }

  return {
    elements: [panel('Replays', rows.element, result.element), form.element],
    offerStreams: form.offerStreams,
    refresh: () => Promise.all([refreshList(), may('operator') && api('bridges', { parameters: { nodes: 'all' } }).then(form.offerBridges)]),
  };
}
