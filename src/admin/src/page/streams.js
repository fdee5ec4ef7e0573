// The streams, which record the history of topics, their messages and their replays.

import { api, segment } from './api.js';
import { bytes, count, duration, fullTime, visibleName } from './format.js';
import { act, actionTable, messageCount } from './forms.js';
import { list, timeCell } from './lists.js';
import { may } from './login.js';
import { showMessage } from './queues.js';
import { replayPanels } from './replays.js';
import { sizeLimit, streamForm, streamPath } from './stream-form.js';
import { fromRecorded } from './topic-history.js';
import { summary } from './topic-messages.js';
import { confirm, h, outcome, panel, say } from './ui.js';

/** @typedef {import('./stream-form.js').Stream} Stream */

/**
 * The size limit in the unit in which it was probably entered.
 * @param {Stream} stream
 */
const shownSize = (stream) => sizeLimit(stream).replace(/^\d+$/, () => bytes(stream.max_bytes)).replace(/(\d)(?=[A-Z])/, '$1 ');

/** @param {Stream} stream */
function stateOf(stream) {
  if (stream.state === 'recording') return { text: stream.is_configured ? '✓ Recording (configured)' : '✓ Recording', mark: 'is-good' };
  return { text: stream.state === 'stopped' ? '! Stopped' : '! No longer configured', mark: 'is-warn' };
}

/**
 * What the table cannot say about a stream.
 * @param {Stream} stream
 */
function notesOf(stream) {
  if (stream.limits_apply_at) return [`${stream.name}: The lowered limits apply at ${fullTime(stream.limits_apply_at)}. Until then, the previous limits remain in effect.`];
  if (stream.state === 'unconfigured') return [`${stream.name}: The stream has disappeared from the configuration. It keeps its messages until it is removed.`];
  return [];
}

/** @param {HTMLElement} root */
export function streamsPage(root) {
  const result = outcome();
  const notes = h('p', { class: 'outcome warn lines' });
  const editor = h('div', { class: 'needs-administrator', hidden: true });
  const create = h('button', { type: 'button', class: 'needs-administrator', onclick: () => edit(undefined, create) }, 'New stream');
  const replays = replayPanels();
  let requests = 0;

  /** @type {(action: (stream: Stream) => Promise<string | void>) => (stream: Stream, button: HTMLElement) => void} */
  const acting = (action) => (stream, button) => act(button, result, async () => {
    // The confirmation must have the current count.
    const text = await action(await api(streamPath(stream.name)));
    // The periodic refresh reports its own failures.
    await refresh().catch(() => {});
    return text;
  });
  const needs = 'administrator';
  const rows = actionTable('Streams', [
    { title: 'Stream', value: (/** @type {Stream} */ row) => ({ name: row.name, href: may('viewer') ? `#/stream-messages/${segment(row.name)}` : undefined }) },
    { title: 'State', value: stateOf },
    { title: 'Topics', value: (/** @type {Stream} */ row) => ({ text: row.topics.map(visibleName).join('\n'), mark: 'lines' }) },
    { title: 'Messages', number: true, value: (/** @type {Stream} */ row) => ({ text: count(row.messages), mark: 'nowrap' }) },
    { title: 'Size', number: true, value: (/** @type {Stream} */ row) => ({ text: `${bytes(row.bytes)} of ${shownSize(row)}`, mark: 'nowrap' }) },
    { title: 'On disk', number: true, value: (/** @type {Stream} */ row) => ({ text: bytes(row.stored_bytes), mark: 'nowrap' }) },
    { title: 'Maximum age', value: (/** @type {Stream} */ row) => (row.max_age_seconds === null ? 'unlimited' : duration(row.max_age_seconds)) },
    { title: 'Oldest', value: (/** @type {Stream} */ row) => timeCell(row.oldest_at) },
  ], { key: (/** @type {Stream} */ row) => row.name, empty: 'No streams found. An administrator can create one here, or in the configuration file.' }, [
    { title: 'Apply lowered limits now', needs, danger: true, applies: (row) => row.limits_apply_at !== null, run: acting(trim) },
    { title: 'Edit', needs, applies: (row) => !row.is_configured, run: edit },
    { title: 'Stop', needs, applies: (row) => !row.is_configured && row.state === 'recording', run: acting(stop) },
    { title: 'Resume', needs, applies: (row) => row.state !== 'recording', run: acting(resume) },
    { title: 'Remove', needs, danger: true, applies: (row) => !row.is_configured, run: acting(remove) },
  ]);

  /**
   * @param {Stream | undefined} stream
   * @param {HTMLElement} opener
   */
  function edit(stream, opener) {
    function close() {
      editor.hidden = true;
      editor.replaceChildren();
      opener.focus();
    }
    const form = streamForm({ stream, onCancel: close, async onSaved(saved) {
      await refresh().catch(() => {});
      close();
      result.show(`${stream ? 'Saved' : 'Created'} the stream ${saved.name}.`);
    } });
    result.show('');
    editor.replaceChildren(panel(stream ? `Edit ${stream.name}` : 'New stream', form.element));
    editor.hidden = false;
    form.focus();
  }

  /** @param {Stream} stream */
  async function stop(stream) {
    const lost = 'New messages will not be recorded. The stored ones are kept, whatever their age.';
    if (!(await confirm('Stop recording this stream?', 'Stop', stream.name, { lost }))) return '';
    await api(`${streamPath(stream.name)}/stop`, { method: 'POST', body: {} });
    return `Stopped the stream ${stream.name}.`;
  }

  /** @param {Stream} stream */
  async function resume(stream) {
    const lost = stream.max_age_seconds === null ? [] : `After one hour, messages older than ${duration(stream.max_age_seconds)} will be deleted again.`;
    if (!(await confirm('Resume recording this stream?', 'Resume', stream.name, { lost }))) return '';
    await api(streamPath(stream.name), { method: 'PUT', body: {} });
    return `Resumed the stream ${stream.name}.`;
  }

  /** @param {Stream} stream */
  async function trim(stream) {
    const old = stream.max_age_seconds === null ? '' : `are older than ${duration(stream.max_age_seconds)} or `;
    const lost = `The messages that ${old}do not fit into ${shownSize(stream)} will be permanently deleted.`;
    if (!(await confirm('Apply the lowered limits now?', 'Apply', stream.name, { lost }))) return '';
    const trimmed = await api(`${streamPath(stream.name)}/trim`, { method: 'POST', body: {} });
    return `Applied the limits. The stream ${stream.name} has ${messageCount(trimmed.messages)}.`;
  }

  /** @param {Stream} stream */
  async function remove(stream) {
    const lost = `${messageCount(stream.messages)} will be permanently deleted.`;
    if (!(await confirm('Remove this stream?', 'Remove', stream.name, { lost }))) return '';
    await api(streamPath(stream.name), { method: 'DELETE' });
    return `Removed the stream ${stream.name}.`;
  }

  async function refresh() {
    const request = (requests += 1);
    /** @type {{ items: Stream[] }} */
    const { items } = await api('streams');
    // An answer from before an action must not overwrite the one after it.
    if (request !== requests) return;
    rows.update(items);
    const text = items.flatMap(notesOf).join('\n');
    notes.hidden = !text;
    say(notes, text);
    replays.offerStreams(items);
  }

  root.append(
    h('div', { class: 'heading' }, h('h1', {}, 'Streams'), create),
    h('p', { class: 'note' }, 'A stream records the messages of some topics. Open a stream to see its messages. '
      + 'A configured stream can be changed only in the configuration file.'),
    editor, result.element, h('section', { class: 'panel streams' }, rows.element, notes), ...replays.elements);
  return { title: 'Streams', refresh: () => Promise.all([refresh(), replays.refresh()]) };
}

/**
 * The messages of one stream, newest first.
 * @param {HTMLElement} root
 * @param {string} stream
 * @param {URLSearchParams} parameters
 */
export function streamMessages(root, stream, parameters) {
  /** @typedef {import('./topic-history.js').Recorded} Recorded */
  /** @param {Recorded} row */
  const topicLink = (row) => ({ name: row.topic, href: `#/topics/${segment(row.topic)}?${new URLSearchParams({ stream, from: 'all' })}` });
  root.append(h('p', { class: 'path' }, h('a', { href: '#/streams' }, 'Streams')));
  const screen = list(root, {
    title: `Messages in ${visibleName(stream)}`, parameters, key: (/** @type {Recorded} */ row) => String(row.offset), empty: 'No messages found.',
    note: 'Newest first. Open a topic to plot or download its messages.',
    ask: (/** @type {object} */ wanted) => api('stream-messages', { parameters: { ...wanted, stream, order: 'newest_first' } }),
    filters: [{ name: 'filter', label: 'Topic filter', placeholder: 'plant/+/temperature or plant/#' }],
    columns: [
      { title: 'Topic', value: topicLink },
      { title: 'Arrived', value: (/** @type {Recorded} */ row) => ({ text: fullTime(row.arrived_at), mark: 'nowrap' }) },
      { title: 'Payload', value: (/** @type {Recorded} */ row) => ({ name: summary(fromRecorded(row)).name }) },
      { title: 'Offset', number: true, minor: true, value: (/** @type {Recorded} */ row) => row.offset },
    ],
    actions: /** @type {any} */ ([{ title: 'Show', run: (/** @type {Recorded} */ row) => showMessage(row.topic, fromRecorded(row).data) }]),
  });
  return { ...screen, tab: () => 'streams' };
}
