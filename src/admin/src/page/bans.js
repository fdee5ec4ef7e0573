// The bans and rate limits of single devices.

import { api } from './api.js';
import { bytes, count, fullTime, visible, without } from './format.js';
import { act, actionForm } from './forms.js';
import { timeCell } from './lists.js';
import { confirm, field, h, outcome, panel, table } from './ui.js';

/**
 * @typedef {{ kind: string, value: string, reason: string, created_at: string, until: string | null, publish_rate: number | null,
 *   publish_bytes: number | null }} Ban
 */

/** @type {Record<string, string>} */
const KINDS = { client: 'Client ID', user: 'User', address: 'Address or network' };
const DURATIONS = [['3600', '1 hour'], ['86400', '1 day'], ['604800', '1 week'], ['', 'Until it is lifted']];

/** @param {Ban} ban */
function effectOf({ publish_rate: messages, publish_bytes: size }) {
  const rates = [messages && `${count(messages)} messages/s`, size && `${bytes(size)}/s`].filter(Boolean);
  return rates.length ? `Limited to ${rates.join(' and ')}` : { text: '✕ banned', mark: 'is-bad' };
}

/**
 * @param {string} clientId
 * @param {() => Promise<void>} onAdded
 */
function addPanel(clientId, onAdded) {
  const kind = field('Match by', {}, Object.entries(KINDS));
  const value = field('Value', { required: true, autocapitalize: 'none', value: clientId });
  const reason = field('Reason', { required: true, maxlength: 200 });
  const duration = field('Duration', {}, DURATIONS);
  const rate = field('Messages per second', { type: 'number', min: 1, hint: 'Optional. With a rate, the clients stay connected.' });
  const [button, result] = [h('button', {}, 'Add'), outcome()];
  const content = [h('div', { class: 'fields' }, [kind, value, reason, duration, rate].map((one) => one.element)), button];
  const element = panel('Ban or limit clients', actionForm({}, content, button, result, async () => {
    const body = { kind: kind.input.value, value: value.input.value, reason: reason.input.value,
      seconds: duration.input.value ? Number(duration.input.value) : undefined, publish_rate: rate.input.value ? Number(rate.input.value) : undefined };
    const { connected_clients: clients, replaces, missing } = await api('bans/preview', { method: 'POST', body });
    const lost = [`Connected clients affected: ${count(clients)}. Their sessions and queues are kept.`,
      replaces && visible(`This replaces: ${replaces.text}.`), without(missing)].filter(Boolean);
    const verb = body.publish_rate ? 'Limit' : 'Ban';
    if (!(await confirm(`${verb} these clients?`, verb, body.value, { lost }))) return '';
    const { ban } = await api('bans', { method: 'POST', body });
    for (const { input } of [value, reason, rate]) input.value = '';
    await onAdded();
    return visible(`Done: ${ban.text}.`);
  }), result.element);
  element.classList.add('needs-operator');
  return element;
}

/**
 * @param {HTMLElement} root
 * @param {unknown} _rest
 * @param {URLSearchParams} parameters
 */
export function bans(root, _rest, parameters) {
  const result = outcome();
  // The periodic refresh reports its own failures.
  const update = () => refresh().catch(() => {});

  /** @type {(ban: Ban, button: HTMLElement) => void} */
  const lift = ({ kind, value }, button) => act(button, result, async () => {
    if (!(await confirm('Lift this ban or limit?', 'Lift', value))) return '';
    await api('bans', { method: 'DELETE', parameters: { kind, value } });
    await update();
    return `Lifted for ${visible(value)}.`;
  });

  const rows = table('Bans and limits', [
    { title: 'Value', value: (/** @type {Ban} */ row) => ({ name: row.value }) },
    { title: 'Match by', value: (/** @type {Ban} */ row) => KINDS[row.kind] ?? row.kind },
    { title: 'Effect', value: effectOf },
    { title: 'Reason', value: (/** @type {Ban} */ row) => ({ name: row.reason }) },
    { title: 'Added', minor: true, value: (/** @type {Ban} */ row) => timeCell(row.created_at) },
    { title: 'Ends', value: (/** @type {Ban} */ row) => (row.until ? fullTime(row.until) : 'never') },
  ], {
    key: (/** @type {Ban} */ row) => `${row.kind}/${row.value}`, empty: 'No client is banned or limited.',
    actions: /** @type {any} */ ([{ title: 'Lift', needs: 'operator', run: lift }]),
  });

  async function refresh() {
    rows.update((await api('bans')).items);
  }

  root.append(h('h1', {}, 'Bans'), h('p', { class: 'note' }, 'A banned client cannot connect to any node. Its session keeps queueing messages.'),
    panel('Bans and limits', rows.element, result.element), addPanel(parameters.get('client') ?? '', update));
  return { title: 'Bans', refresh };
}
