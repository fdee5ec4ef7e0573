// The webhooks that are notified when an alert begins or clears.

import { api, segment } from './api.js';
import { visible } from './format.js';
import { act, actionForm, mistakeList } from './forms.js';
import { timeCell } from './lists.js';
import { confirm, field, h, outcome, panel, table } from './ui.js';

/**
 * @typedef {{ name: string, url: string, format: string, severity: string, has_authorization: boolean, last_sent_at: string | null,
 *   last_error: string | null, has_body?: boolean, rejected?: number }} Webhook
 */

/** @type {Record<string, string>} */
const FORMATS = { json: 'JSON', slack: 'Slack', ntfy: 'ntfy' };
/** @type {Record<string, string>} */
const SEVERITIES = { warning: 'Warning and critical', critical: 'Critical only' };
/** A test waits for the remote server, which can take longer than other requests. */
const TEST_SECONDS = 60;

/** @param {string} name */
const pathOf = (name) => `alert-webhooks/${segment(name)}`;

/** @returns {Promise<Webhook[]>} */
const readWebhooks = async () => (await api('alert-webhooks')).items;

/** @param {() => Promise<void>} onAdded */
function addPanel(onAdded) {
  const name = field('Name', { required: true, maxlength: 64, autocapitalize: 'none', placeholder: 'oncall' });
  const url = field('URL', { type: 'url', required: true, hint: 'The path can contain a secret, so it is not shown again.' });
  const format = field('Format', {}, Object.entries(FORMATS));
  const severity = field('Alerts', {}, Object.entries(SEVERITIES));
  const authorization = field('Authorization header', { class: 'masked', autocapitalize: 'none', hint: 'Optional. For example, Bearer followed by a token.' });
  const expression = field('Body expression', { autocapitalize: 'none', hint: "Optional. Replaces the request body. For example, {'content': payload.text}." });
  const [button, result, mistakes] = [h('button', {}, 'Add webhook'), outcome(), mistakeList()];
  const content = [h('div', { class: 'fields' }, [name, url, format, severity, authorization, expression].map((one) => one.element)), button];
  const element = panel('Add a webhook', actionForm({}, content, button, result, async () => {
    const id = name.input.value.trim();
    const exists = (await readWebhooks()).some((webhook) => webhook.name === id);
    if (exists && !(await confirm('Replace this webhook?', 'Replace', id, { lost: 'Its URL, authorization header and body expression will be overwritten.' }))) return '';
    const body = { url: url.input.value, format: format.input.value, severity: severity.input.value, authorization: authorization.input.value.trim() || undefined,
      body: expression.input.value.trim() || undefined };
    await mistakes.during(api(pathOf(id), { method: 'PUT', body }));
    for (const { input } of [name, url, authorization, expression]) input.value = '';
    await onAdded();
    return `${exists ? 'Replaced' : 'Added'} the webhook ${visible(id)}. Use Test to check it.`;
  }), result.element, mistakes.element);
  element.classList.add('needs-administrator');
  return element;
}

/** @param {HTMLElement} root */
export function notifications(root) {
  const result = outcome();
  // The periodic refresh reports its own failures.
  const update = () => refresh().catch(() => {});

  /** @type {(webhook: Webhook, button: HTMLElement) => void} */
  const test = ({ name }, button) => act(button, result, async () => {
    const { error } = await api(`${pathOf(name)}/test`, { method: 'POST', body: {}, seconds: TEST_SECONDS });
    await update();
    if (error) throw new Error(visible(`${name}: ${error}`));
    return `The webhook ${visible(name)} accepted a test notification.`;
  });

  /** @type {(webhook: Webhook, button: HTMLElement) => void} */
  const remove = ({ name }, button) => act(button, result, async () => {
    if (!(await confirm('Remove this webhook?', 'Remove', name, { lost: 'It will no longer be notified of alerts.' }))) return '';
    await api(pathOf(name), { method: 'DELETE' });
    await update();
    return `Removed the webhook ${visible(name)}.`;
  });

  const rows = table('Webhooks', [
    { title: 'Webhook', value: (/** @type {Webhook} */ row) => ({ name: row.name }) },
    { title: 'URL', value: (/** @type {Webhook} */ row) => ({ name: row.url }) },
    { title: 'Format', value: (/** @type {Webhook} */ row) => (row.has_body ? 'Expression' : FORMATS[row.format] ?? row.format) },
    { title: 'Alerts', value: (/** @type {Webhook} */ row) => SEVERITIES[row.severity] ?? row.severity },
    { title: 'Authorization', minor: true, value: (/** @type {Webhook} */ row) => (row.has_authorization ? 'yes' : 'no') },
    { title: 'Last sent', value: (/** @type {Webhook} */ row) => timeCell(row.last_sent_at, 'never') },
    { title: 'Rejected', minor: true, value: (/** @type {Webhook} */ row) => String(row.rejected ?? 0) },
    { title: 'Last error', value: (/** @type {Webhook} */ row) => (row.last_error ? { text: visible(row.last_error), mark: 'is-bad' } : '–') },
  ], {
    key: (/** @type {Webhook} */ row) => row.name, empty: 'There are no webhooks. An administrator can add one.',
    actions: /** @type {any} */ ([{ title: 'Test', needs: 'operator', run: test }, { title: 'Remove', needs: 'administrator', danger: true, run: remove }]),
  });

  async function refresh() {
    rows.update(await readWebhooks());
  }

  root.append(h('h1', {}, 'Notifications'), h('p', { class: 'note' }, 'The broker calls these webhooks when an alert begins or clears.'),
    panel('Webhooks', rows.element, result.element), addPanel(update));
  return { title: 'Notifications', refresh };
}
