// The panel that tests a bridge's connection and previews what it would write, like `ctl bridge test`.

import { api, segment } from './api.js';
import { visible } from './format.js';
import { actionForm, mistakeList } from './forms.js';
import { field, h, outcome, panel, say } from './ui.js';

/** @typedef {{ error: string | null, credentials_checked: boolean, outcome: string | null, preview: string | null, sent: boolean }} Tested */

/** A test can wait for the bridge's connection and acknowledgement timeouts. */
const TEST_SECONDS = 120;

/** @type {Record<string, string>} */
const OUTCOMES = {
  written: 'The bridge writes this message as:',
  filtered: 'The bridge filters this message out:',
  no_values: 'This message has no values to write:',
  unmatched: 'No rule matches this message:',
  expression: 'An expression fails for this message:',
  rejected: 'This message is rejected:',
};

/** @param {Tested} tested */
function connectionText({ sent, credentials_checked }) {
  if (sent) return 'The remote accepted the message.';
  if (credentials_checked) return 'The remote accepted the connection. No message was sent.';
  return 'The server is reachable. No message was sent, so the path and the credentials were not checked.';
}

/**
 * @param {() => Promise<{ name: string, settings?: object } | null>} subject The bridge and its unsaved settings, or `null` if
 *   they are incomplete.
 * @param {{ note: string, hasQueue: boolean, onMistakes?: (mistakes: string[]) => void }} options
 */
export function testPanel(subject, { note, hasQueue, onMistakes }) {
  const topic = field('Sample topic', { placeholder: 'plant/7/temperature', hint: 'Without a sample, only the connection is tested.' });
  const payload = field('Sample payload', { rows: 2 });
  const queued = field('Use the oldest queued message as the sample', { type: 'checkbox' });
  const send = field('Send the sample to the remote', { type: 'checkbox' });
  const [button, result, mistakes] = [h('button', {}, 'Test'), outcome(), mistakeList(onMistakes)];
  const [caption, text] = [h('p'), h('pre', { class: 'payload', tabindex: '0', 'aria-label': 'Preview' })];
  const preview = h('div', { class: 'preview', hidden: true }, caption, text);
  queued.element.hidden = !hasQueue;
  queued.input.addEventListener('change', () => { topic.input.disabled = payload.input.disabled = queued.input.checked; });
  send.input.addEventListener('change', () => say(button, send.input.checked ? 'Test and send' : 'Test'));

  function sample() {
    if (queued.input.checked) return { queued: true };
    if (topic.input.value) return { topic: topic.input.value, payload: payload.input.value };
    if (send.input.checked || payload.input.value) throw new Error('enter a sample topic');
    return {};
  }

  const content = [h('div', { class: 'fields halves' }, topic.element, payload.element), h('div', { class: 'filters' }, button, send.element, queued.element)];
  const form = actionForm({}, content, button, result, async () => {
    preview.hidden = true;
    mistakes.element.replaceChildren();
    const bridge = await subject();
    if (!bridge) return;
    const body = { settings: bridge.settings, ...sample(), send: send.input.checked };
    result.show('Testing…');
    /** @type {Tested} */
    const tested = await mistakes.during(api(`bridges/${segment(bridge.name)}/test`, { method: 'POST', body, seconds: TEST_SECONDS }));
    if (tested.outcome) {
      preview.hidden = false;
      say(caption, OUTCOMES[tested.outcome] ?? `${tested.outcome}:`);
      say(text, (tested.preview ?? '').split('\n').map(visible).join('\n'));
    }
    if (tested.error) throw new Error(visible(tested.error));
    if (tested.outcome && tested.outcome !== 'written') result.warn(`${connectionText(tested)} The sample would not be written.`);
    else result.show(connectionText(tested));
  });
  const element = panel('Test', h('p', { class: 'note' }, note), form, result.element, mistakes.element, preview);
  element.classList.add('needs-operator');
  return element;
}
