// The form that creates or changes a stream.

import { api, segment } from './api.js';
import { ownChanges } from './edits.js';
import { visible } from './format.js';
import { actionForm } from './forms.js';
import { may } from './login.js';
import { field, h, outcome, say } from './ui.js';

/**
 * @typedef {{ name: string, state: 'recording' | 'stopped' | 'unconfigured', is_configured: boolean, topics: string[],
 *   max_age_seconds: number | null, max_bytes: number, limits_apply_at: string | null, messages: number, bytes: number,
 *   stored_bytes: number, oldest_at: string | null, newest_at: string | null }} Stream
 */

/** @type {[string, number][]} */
const AGE_UNITS = [['d', 86400], ['h', 3600], ['m', 60], ['s', 1]];
/** @type {[string, number][]} */
const SIZE_UNITS = [['TiB', 2 ** 40], ['GiB', 2 ** 30], ['GB', 1e9], ['MiB', 2 ** 20], ['MB', 1e6], ['KiB', 2 ** 10]];

/**
 * A limit as the configuration file would have it, without rounding.
 * @param {number} value
 * @param {[string, number][]} units
 */
function exact(value, units) {
  const [unit, size] = units.find(([, one]) => value % one === 0) ?? ['', 1];
  return `${value / size}${unit}`;
}

/** @param {Stream} stream */
export const ageLimit = (stream) => (stream.max_age_seconds === null ? 'unlimited' : exact(stream.max_age_seconds, AGE_UNITS));

/** @param {Stream} stream */
export const sizeLimit = (stream) => exact(stream.max_bytes, SIZE_UNITS);

/** @param {Stream} stream */
const valuesOf = (stream) => ({ topics: stream.topics, max_age: ageLimit(stream), max_bytes: sizeLimit(stream) });

/** @param {string} name */
export const streamPath = (name) => `streams/${segment(name)}`;

/**
 * @param {object} options
 * @param {Stream} [options.stream] The stream to change. Without it, the form creates one.
 * @param {string} [options.topic] The topic to suggest for a new stream.
 * @param {(saved: Stream) => Promise<void>} options.onSaved
 * @param {() => void} options.onCancel
 */
export function streamForm({ stream, topic = '', onSaved, onCancel }) {
  const suggested = topic.toLowerCase().replace(/[^a-z0-9]+/g, '-').slice(0, 32).replace(/^-|-$/g, '');
  const name = field('Name', { value: stream?.name ?? suggested, required: true, readonly: Boolean(stream), pattern: '[a-z0-9_\\-]+',
    autocapitalize: 'none', hint: 'Lower-case letters, digits, - and _.' });
  const topics = field('Topic filters', { rows: 2, value: stream?.topics.join('\n') ?? topic, required: true, autocapitalize: 'none',
    hint: 'One on each line, such as plant/#.' });
  const age = field('Maximum age', { value: stream ? ageLimit(stream) : '7d', required: true, hint: 'Such as 12h, 7d or unlimited.' });
  const size = field('Maximum size', { value: stream ? sizeLimit(stream) : '1GiB', required: true, hint: 'Such as 500MB or 2GiB.' });
  const [effect, result] = [h('p', { class: 'note whole' }), outcome()];
  const button = h('button', {}, !stream ? 'Start recording' : stream.state === 'recording' ? 'Save' : 'Save and resume');
  const cancel = h('button', { type: 'button', class: 'small', onclick: onCancel }, 'Cancel');

  const settings = () => ({
    topics: String(topics.input.value).split('\n').filter((line) => line.trim()),
    max_age: String(age.input.value).trim(),
    max_bytes: String(size.input.value).trim(),
  });

  function describe() {
    const { topics: filters, max_age: maxAge, max_bytes: maxBytes } = settings();
    const old = maxAge === 'unlimited' ? '' : `they are older than ${maxAge}, or when `;
    say(effect, visible(`From now on, the broker will store every message on ${filters.join(', ') || 'these topics'}. `
      + `It deletes the oldest messages when ${old}the stream exceeds ${maxBytes}. `
      + (stream ? 'A lowered limit applies after one hour.' : 'Everyone who can log in to the dashboard can read them.')));
  }

  async function save() {
    // The same request changes an existing stream, which would stop recording its present topics.
    if (!stream && (await api('streams')).items.some((/** @type {Stream} */ other) => other.name === name.input.value)) {
      throw new Error('a stream with this name already exists. Choose another name, or edit that stream to add the topics');
    }
    const body = stream ? await ownChanges(valuesOf(stream), settings(), async () => valuesOf(await api(streamPath(stream.name)))) : settings();
    await onSaved(await api(streamPath(name.input.value), { method: 'PUT', body }));
  }

  const element = actionForm({ 'aria-label': 'Stream settings' }, [
    h('div', { class: 'fields four' }, [name, topics, age, size].map((one) => one.element)),
    effect, h('div', { class: 'row' }, button, cancel), result.element,
  ], button, result, save);
  element.addEventListener('input', describe);
  describe();
  return { element, focus: () => (stream ? topics : name).input.focus() };
}

/**
 * Says that no stream has the topic, and lets an administrator create one.
 * @param {string} topic
 * @param {() => Promise<void>} onStarted
 */
export function recordingOffer(topic, onStarted) {
  if (topic.startsWith('$')) return h('p', { class: 'empty' }, 'Streams cannot record topics that begin with $.');
  const missing = 'No stream records this topic, so its earlier messages are not stored.';
  if (!may('administrator')) return h('p', { class: 'empty' }, `${missing} Ask an administrator to start recording it.`);
  const button = h('button', { type: 'button', class: 'small' }, 'Record this topic');
  const offer = h('div', { class: 'row spread' }, h('p', { class: 'empty' }, missing), button);
  const element = h('div', {}, offer);

  function close() {
    element.replaceChildren(offer);
    button.focus();
  }

  button.addEventListener('click', () => {
    const form = streamForm({ topic, onCancel: close, async onSaved(saved) {
      await onStarted();
      // The offer stays visible if the filters do not match this topic.
      element.replaceChildren(offer, element.offsetParent ? h('p', { class: 'outcome', role: 'status' }, `Created the stream ${saved.name}.`) : '');
    } });
    element.replaceChildren(form.element);
    form.focus();
  });
  return element;
}
