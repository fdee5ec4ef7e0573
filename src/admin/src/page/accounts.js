// The accounts and API keys that give access to the dashboard and the API. MQTT users are in users.js.

import { api, segment } from './api.js';
import { ago, brokerTime, count, fullTime, visible, words } from './format.js';
import { act, actionForm } from './forms.js';
import { inBrowser, list, timeCell } from './lists.js';
import { MIN_PASSWORD_LENGTH, ROLES, ROLE_DESCRIPTIONS, currentLogin } from './login.js';
import { confirm, facts, field, h, name, outcome, panel, say } from './ui.js';

/**
 * @typedef {import('./login.js').Role} Role
 * @typedef {{ name: string, role: Role, created_at: string, created_by: string }} Identity
 * @typedef {Identity & { disabled: boolean, logins: number }} Account
 * @typedef {Identity & { expires_at: string | null }} ApiKey
 */

const DAY_SECONDS = 86_400;
const NAME_FILTER = [{ name: 'match', label: 'Name', placeholder: 'partial match' }];
const NAME = {
  required: true, maxlength: 64, pattern: '[A-Za-z0-9][A-Za-z0-9._@\\-]*', autocapitalize: 'none',
  hint: 'Letters, digits and . _ @ -, starting with a letter or digit.',
};
const PASSWORD = {
  type: 'password', autocomplete: 'new-password', required: true, minlength: MIN_PASSWORD_LENGTH,
  hint: `At least ${MIN_PASSWORD_LENGTH} characters.`,
};
const roleColumn = { title: 'Role', sort: 'role', value: (/** @type {Identity} */ row) => words(row.role) };
const CREATION_COLUMNS = [
  { title: 'Created', sort: 'created_at', minor: true, value: (/** @type {Identity} */ row) => timeCell(row.created_at) },
  { title: 'Created by', sort: 'created_by', minor: true, value: (/** @type {Identity} */ row) => ({ name: row.created_by }) },
];

/** @param {Identity} row */
const nameOf = (row) => row.name;

/** @param {string} path */
async function readByName(path) {
  /** @type {{ items: Identity[] }} */
  const { items } = await api(path);
  return items.sort((one, other) => one.name.localeCompare(other.name));
}

/** @param {Account} account */
const status = (account) => (account.disabled ? { text: '✕ disabled', mark: 'is-bad' } : 'enabled');

/**
 * A choice of role that describes the chosen one.
 * @param {Role} role
 */
function roleField(role) {
  const choice = field('Role', { hint: ROLE_DESCRIPTIONS[role] }, ROLES.map((one) => [one, words(one)]));
  choice.input.value = role;
  choice.input.addEventListener('change', () => say(choice.element.querySelector('small'), ROLE_DESCRIPTIONS[/** @type {Role} */ (choice.input.value)]));
  return choice;
}

/** @type {{ name: string, keys: string[] } | null} The last deletion, which the list of accounts reports. */
let deletion = null;

function deletionNotice() {
  if (!deletion) return '';
  const { name: deleted, keys } = deletion;
  deletion = null;
  if (!keys.length) return h('p', { class: 'outcome', role: 'status' }, 'Deleted the account ', name(deleted), '.');
  return h('p', { class: 'outcome warn', role: 'status' }, 'Deleted the account ', name(deleted),
    `. These API keys that it created remain valid: ${keys.map(visible).join(', ')}. `, h('a', { href: '#/api-keys' }, 'Review the API keys'));
}

/**
 * @param {HTMLElement} root
 * @param {string} _rest
 * @param {URLSearchParams} parameters
 */
export function accounts(root, _rest, parameters) {
  const screen = list(root, {
    title: 'Dashboard accounts', parameters, filters: NAME_FILTER, key: nameOf, empty: 'No accounts found.',
    note: 'People log in to the dashboard with these accounts. MQTT clients cannot connect with them.',
    ask: inBrowser(() => readByName('accounts'), nameOf),
    columns: [
      { title: 'Account', sort: 'name', value: (/** @type {Account} */ row) => ({ name: row.name, href: `#/accounts/${segment(row.name)}` }) },
      roleColumn,
      { title: 'Status', sort: 'disabled', value: status },
      { title: 'Active logins', sort: 'logins', number: true, value: (/** @type {Account} */ row) => count(row.logins) },
      ...CREATION_COLUMNS,
    ],
  });
  root.querySelector('.filters')?.before(deletionNotice());
  const [account, role, password] = [field('Account name', NAME), roleField('viewer'), field('Password', PASSWORD)];
  const [button, result] = [h('button', {}, 'Create account'), outcome()];
  const content = [h('div', { class: 'fields' }, account.element, password.element, role.element), button];
  root.append(panel('Create an account', actionForm({}, content, button, result, async () => {
    const body = { name: account.input.value, role: role.input.value, password: password.input.value };
    await api('accounts', { method: 'POST', body });
    account.input.value = password.input.value = '';
    // The periodic refresh reports its own failures.
    await screen.refresh().catch(() => {});
    return `Created the account ${body.name}.`;
  }), result.element));
  return screen;
}

/**
 * @param {HTMLElement} root
 * @param {string} id
 */
export function account(root, id) {
  const path = `accounts/${segment(id)}`;
  const ownAccount = currentLogin()?.method === 'password' && currentLogin()?.account === id ? ['This is your own account.'] : [];
  const [details, result] = [facts(), outcome()];
  const unknown = h('p', { class: 'panel empty', hidden: true }, 'Account not found.');
  const known = h('div', { class: 'columns top', hidden: true }, panel('Details', details.element));
  let isDisabled = false;

  /**
   * @param {object} body
   * @param {string} done
   */
  async function change(body, done) {
    await api(path, { method: 'PATCH', body });
    await refresh().catch(() => {});
    return done;
  }

  /** @type {(label: string, style: string, action: () => Promise<string | void>) => HTMLElement} */
  function button(label, style, action) {
    const element = h('button', { type: 'button', class: style, onclick: () => act(element, result, action) }, label);
    return element;
  }

  /** @type {(question: string, action: string, effect: string) => Promise<boolean>} */
  const confirmed = (question, action, effect) => confirm(question, action, id, { lost: [effect, ...ownAccount] });

  const endLogins = button('End logins', '', async () => {
    if (!(await confirmed('End all logins of this account?', 'End logins', 'Its user can log in again.'))) return '';
    await api(`${path}/logins`, { method: 'DELETE' });
    await refresh().catch(() => {});
    return 'All logins have ended.';
  });
  const toggle = button('Disable', '', async () => {
    if (isDisabled) return change({ disabled: false }, 'Enabled.');
    if (!(await confirmed('Disable this account?', 'Disable', 'Its user loses access until you enable it again.'))) return '';
    return change({ disabled: true }, 'Disabled.');
  });
  const remove = button('Delete', 'danger', async () => {
    if (!(await confirmed('Delete this account?', 'Delete', 'Its logins end. The API keys that it created remain valid.'))) return;
    deletion = { name: id, keys: (await api(path, { method: 'DELETE' })).api_keys };
    location.hash = '#/accounts';
  });
  const buttons = h('div', { class: 'row', hidden: true }, endLogins, toggle, remove);

  /** @param {Account} found */
  function forms(found) {
    const [role, password] = [roleField(found.role), field('New password', PASSWORD)];
    const [setRole, setPassword] = [h('button', {}, 'Change role'), h('button', {}, 'Set password')];
    const [roleResult, passwordResult] = [outcome(), outcome()];
    return h('div', { class: 'stack' },
      panel('Change the role', actionForm({}, [role.element, setRole], setRole, roleResult, async () => {
        const isDemotion = ownAccount.length > 0 && role.input.value !== 'administrator';
        if (isDemotion && !(await confirmed('Give up the administrator role?', 'Change role', 'Only an administrator can restore it.'))) return '';
        return change({ role: role.input.value }, 'Role changed.');
      }), roleResult.element),
      panel('Reset the password', actionForm({}, [password.element, setPassword], setPassword, passwordResult, async () => {
        const done = await change({ password: password.input.value }, 'Password set.');
        password.input.value = '';
        return done;
      }), passwordResult.element));
  }

  async function refresh() {
    /** @type {Account | undefined} */
    const found = (await api('accounts')).items.find((/** @type {Account} */ one) => one.name === id);
    unknown.hidden = Boolean(found);
    known.hidden = buttons.hidden = !found;
    if (!found) return;
    isDisabled = found.disabled;
    say(toggle, isDisabled ? 'Enable' : 'Disable');
    details.update([
      ['Role', words(found.role)],
      ['Status', status(found)],
      ['Active logins', count(found.logins)],
      ['Created', fullTime(found.created_at)],
      ['Created by', { name: found.created_by }],
      ['Activity', { text: 'Show in the audit log', href: `#/audit?${new URLSearchParams({ account: id })}` }],
    ]);
    // The forms are created once, so that a refresh does not discard what is being typed.
    if (known.childElementCount === 1) known.append(forms(found));
  }

  root.append(h('p', { class: 'path' }, h('a', { href: '#/accounts' }, 'Dashboard accounts')),
    h('div', { class: 'heading' }, h('h1', {}, name(id, { class: 'whole' })), buttons), result.element, unknown, known);
  return { title: visible(id), refresh };
}

/** @param {ApiKey} key */
function expiry({ expires_at: at }) {
  if (!at) return 'never';
  return Date.parse(at) > brokerTime() ? timeCell(at) : { text: `expired ${ago(at)}`, title: fullTime(at), mark: 'is-bad' };
}

/** Shows a new key, which the broker cannot show again. */
function newKeyView() {
  const key = field('New API key', { readonly: true, hint: 'Copy the key now. It is not shown again.' });
  const result = outcome();
  const copy = h('button', { type: 'button', class: 'small' }, 'Copy');
  const element = h('div', { class: 'secret', hidden: true }, key.element, copy, result.element);
  copy.addEventListener('click', async () => {
    key.input.select();
    try {
      await navigator.clipboard.writeText(key.input.value);
      result.show('Copied.');
    } catch {
      // The clipboard is unavailable without HTTPS.
      result.warn('The browser blocked clipboard access. Copy the selected text.');
    }
  });
  return {
    element,
    /** @param {string} text */
    show(text) {
      key.input.value = text;
      element.hidden = false;
      result.show('');
      key.input.focus();
      key.input.select();
    },
  };
}

/**
 * @param {HTMLElement} root
 * @param {string} _rest
 * @param {URLSearchParams} parameters
 */
export function apiKeys(root, _rest, parameters) {
  const revoked = outcome();
  /** @type {(key: ApiKey, button: HTMLElement) => void} */
  const revoke = (key, button) => act(button, revoked, async () => {
    if (!(await confirm('Revoke this API key?', 'Revoke', key.name, { lost: 'Programs that use it lose access immediately.' }))) return '';
    await api(`api-keys/${segment(key.name)}`, { method: 'DELETE' });
    await screen.refresh().catch(() => {});
    return `Revoked the API key ${visible(key.name)}.`;
  });
  const screen = list(root, {
    title: 'API keys', parameters, filters: NAME_FILTER, key: nameOf, empty: 'No API keys found.',
    note: 'Scripts and other programs send these keys to the API as bearer tokens. MQTT clients cannot connect with them.',
    ask: inBrowser(() => readByName('api-keys'), nameOf),
    columns: [
      { title: 'Key', sort: 'name', value: (/** @type {ApiKey} */ row) => ({ name: row.name }) },
      roleColumn,
      { title: 'Expires', sort: 'expires_at', value: expiry },
      ...CREATION_COLUMNS,
    ],
    actions: /** @type {any} */ ([{ title: 'Revoke', danger: true, run: revoke }]),
  });
  const [keyName, role] = [field('Key name', NAME), roleField('viewer')];
  const days = field('Expires after (days)', { type: 'number', min: 1, max: 36_500, placeholder: 'never' });
  const [button, result, created] = [h('button', {}, 'Create API key'), outcome(), newKeyView()];
  const content = [h('div', { class: 'fields' }, keyName.element, days.element, role.element), button];
  root.append(revoked.element, panel('Create an API key', actionForm({}, content, button, result, async () => {
    const body = { name: keyName.input.value, role: role.input.value, expires_in_seconds: days.input.value * DAY_SECONDS || undefined };
    created.show((await api('api-keys', { method: 'POST', body })).key);
    keyName.input.value = '';
    await screen.refresh().catch(() => {});
    return `Created the API key ${body.name}.`;
  }), result.element, created.element));
  return screen;
}
