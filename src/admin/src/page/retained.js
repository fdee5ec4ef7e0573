// Retained messages: find, read, delete.

import { api, item, segment } from './api.js';
import { ago, bytes, count, fromBase64, fullTime, utf8, visible, words } from './format.js';
import { list } from './lists.js';
import { payloadView, readings } from './payload.js';
import { confirm, facts, field, h, name, outcome, panel, run } from './ui.js';

const NOTIFY = 'Notify connected subscribers with an empty message';

export async function remove(topic, button, result) {
  const { yes, chosen } = await confirm('Delete this retained message?', 'Delete', topic, { lost: 'New subscribers will no longer receive this message.', choice: NOTIFY });
  if (!yes) return false;
  return run(button, result, async () => {
    await api(item('retained', topic), { method: 'DELETE', parameters: { notify: chosen } });
    return 'Deleted.';
  });
}

/** Deletes all messages below a filter after a question. */
export async function removeAll(filter, button, result) {
  let total = 0;
  const isKnown = await run(button, result, async () => {
    ({ total } = await api('retained', { parameters: { filter, limit: 1 } }));
    return total ? '' : 'There are no retained messages to delete.';
  });
  if (!isKnown || !total) return;
  const many = total === 1 ? '1 message' : `${count(total)} messages`;
  const question = filter === '#' ? 'Delete all retained messages on the broker?' : 'Delete all retained messages that match this filter?';
  const { yes, chosen } = await confirm(question, 'Delete all', filter, { lost: `${many} will be permanently deleted.`, choice: NOTIFY });
  if (!yes) return;
  await run(button, result, async () => {
    total = 0;
    for (let more = true; more;) {
      const answer = await api('retained', { method: 'DELETE', parameters: { filter, notify: chosen } });
      total += answer.deleted;
      ({ more } = answer);
    }
    return total === 1 ? 'Deleted 1 message.' : `Deleted ${count(total)} messages.`;
  });
}

export function retained(root, _rest, parameters) {
  return list(root, {
    title: 'Retained messages', path: 'retained', parameters, key: (row) => row.topic, empty: 'No retained messages found.',
    // They come shard by shard.
    usual: '',
    note: 'Topics that start with $ are listed only if the filter names them, as in $SYS/#.',
    filters: [{ name: 'filter', label: 'Topic filter', placeholder: 'plant/+/temperature or plant/#' }],
    columns: [
      { title: 'Topic', sort: 'topic', value: (row) => ({ name: row.topic, href: `#/retained/${segment(row.topic)}` }) },
      { title: 'Payload', sort: 'payload_preview', value: (row) => (row.payload_preview === null ? { text: '(binary)', mark: 'none' } : { name: row.payload_preview }) },
      { title: 'Size', sort: 'bytes', number: true, minor: true, value: (row) => bytes(row.bytes) },
      { title: 'QoS', sort: 'qos', number: true, minor: true, value: (row) => row.qos },
      { title: 'Retained', sort: 'retained_at', value: (row) => ({ text: ago(row.retained_at), title: fullTime(row.retained_at) }) },
      { title: 'Expires', sort: 'expires_at', minor: true, value: (row) => (row.expires_at ? { text: ago(row.expires_at), title: fullTime(row.expires_at) } : 'never') },
    ],
    tools: (wanted, result, now) => {
      const button = h('button', { type: 'button', class: 'small danger' }, 'Delete all matches');
      button.addEventListener('click', async () => {
        await removeAll(wanted().filter || '#', button, result);
        now();
      });
      return button;
    },
  });
}

/** A property's value as text; user properties are names and values. */
function plainly(value) {
  if (Array.isArray(value)) return value.map((pair) => `${pair.name}: ${pair.value}`).join(', ');
  return String(value);
}

/** An edited text with the line ends that it had: a field of a browser has line feeds only. */
export function asItWas(edited, before) {
  if (edited === before.replace(/\r\n?/g, '\n')) return before;
  return before.includes('\r\n') && !/(^|[^\r])\n/.test(before) ? edited.replaceAll('\n', '\r\n') : edited;
}

const SHOWN = ['topic', 'payload_base64', 'payload_text', 'payload_preview', 'payload_is_utf8', 'qos', 'bytes', 'retained_at', 'expires_at'];

export function message(root, topic) {
  const result = outcome();
  const about = facts();
  const body = payloadView();
  const button = h('button', { type: 'button', class: 'danger' }, 'Delete');
  const edit = h('button', { type: 'button', class: 'needs-operator' }, 'Edit');
  const text = field('New payload', { rows: 6 });
  const save = h('button', {}, 'Publish');
  const leave = h('button', { type: 'button', class: 'small' }, 'Cancel');
  const form = h('form', { hidden: true }, text.element, h('div', { class: 'row' }, save, leave));
  const there = h('div', { class: 'stack' }, panel('Payload', body.element, form), panel('Message', about.element));
  let present = new Uint8Array();
  let begun = '';
  const gone = h('p', { class: 'panel empty', hidden: true }, 'This topic has no retained message.');
  root.append(
    h('p', { class: 'path' }, h('a', { href: '#/retained' }, 'Retained messages'), ' / ', h('a', { href: `#/topics/${segment(topic)}` }, 'History, plot and subscribers')),
    h('div', { class: 'heading' }, h('h1', {}, name(topic, { class: 'whole' })), h('div', { class: 'row' }, edit, button)), result.element, gone, there);
  button.addEventListener('click', async () => { if (await remove(topic, button, result)) refresh().catch(() => {}); });
  const close = () => { form.hidden = true; edit.focus(); };
  edit.addEventListener('click', () => {
    begun = utf8(present);
    text.input.value = begun;
    form.hidden = false;
    text.input.focus();
  });
  leave.addEventListener('click', close);
  form.addEventListener('submit', (event) => {
    event.preventDefault();
    run(save, result, async () => {
      await api(item('retained', topic), { method: 'PUT', body: { payload: asItWas(text.input.value, begun) } });
      close();
      await refresh();
      return 'The retained message was updated and published to subscribers.';
    });
  });

  async function refresh() {
    let found = null;
    try {
      found = await api(item('retained', topic));
    } catch (error) {
      if (error.status !== 404) throw error;
    }
    gone.hidden = found !== null;
    there.hidden = button.hidden = found === null;
    if (!found) {
      edit.hidden = true;
      return;
    }
    const data = fromBase64(found.payload_base64 || '');
    present = data;
    // What is no text cannot be edited as text, and what the broker says of itself not at all.
    edit.hidden = utf8(data) === null || topic.startsWith('$SYS/');
    body.update(readings(data));
    const more = Object.entries(found).filter(([key, value]) => !SHOWN.includes(key) && value !== null && plainly(value) !== '');
    about.update([
      ['Size', `${count(data.length)} bytes`],
      ['QoS', found.qos],
      ['Expires', found.expires_at ? { text: ago(found.expires_at), title: fullTime(found.expires_at) } : 'never'],
      ...more.map(([key, value]) => [words(key), { name: plainly(value) }]),
    ]);
  }

  return { title: visible(topic), refresh };
}
