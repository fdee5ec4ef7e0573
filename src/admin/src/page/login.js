// The current login and its role, the login page, and the page of the user's own account.

import { api } from './api.js';
import { visible, words } from './format.js';
import { actionForm } from './forms.js';
import { facts, field, h, outcome, panel, say } from './ui.js';

/**
 * @typedef {'monitor' | 'viewer' | 'operator' | 'administrator'} Role
 * @typedef {{ role: Role, account: string | null, method: string, logout_url: string | null }} Login
 */

/** @type {Role[]} Each role includes the rights of those before it. */
export const ROLES = ['monitor', 'viewer', 'operator', 'administrator'];
export const MIN_PASSWORD_LENGTH = 12;

/** @type {Record<string, string>} */
export const METHODS = { token: 'Token', password: 'Password', api_key: 'API key', sso: 'Single sign-on', socket: 'Unix socket' };

/** @type {Login | null} */
let current = null;
/** Whether the most recent login came from a single sign-on proxy. */
let wasSignedOn = false;
/** @type {Promise<unknown>} */
let passwordChange = Promise.resolve();

/** @param {string} id */
const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

export const currentLogin = () => current;

/**
 * Whether the user has at least this role. This only decides what is shown: the broker enforces the roles.
 * @param {Role} role
 */
export const may = (role) => current !== null && ROLES.indexOf(current.role) >= ROLES.indexOf(role);

/**
 * Shows a login in the header, and enables the elements of the classes `needs-operator` and `needs-administrator`.
 * @param {Login | null} login
 */
export function setLogin(login) {
  current = login;
  if (current) wasSignedOn = current.method === 'sso';
  for (const role of ROLES) document.body.classList.toggle(`is-${role}`, may(role));
  byId('account').hidden = !current;
  byId('read-only').hidden = !current || may('operator');
  byId('logout').hidden = !current || current.method === 'socket' || (current.method === 'sso' && !current.logout_url);
  say(byId('account-name'), visible(current?.account ?? 'Shared token'));
  say(byId('account-role'), current?.role ?? '');
}

/** Checks a 401 response, which may answer a request that was sent before the login or the password change. */
export async function isLoggedOut() {
  await passwordChange.catch(() => {});
  return api('login', { expects401: true }).then(() => false, (error) => error.status === 401);
}

export async function logOut() {
  if (current?.method === 'sso' && current.logout_url) {
    location.assign(current.logout_url);
    return;
  }
  await api('login', { method: 'DELETE' });
  location.reload();
}

/** Tells a user of single sign-on why the login page is shown. */
function signOnNotice() {
  const notice = outcome();
  if (wasSignedOn) notice.warn('Your single sign-on session has ended. Reload the page to sign in again.');
  // The login endpoint is public and ignores a rejected token, so only another endpoint reports the reason.
  api('status', { expects401: true }).catch((error) => {
    if (error.status === 403 || error.message.startsWith('single sign-on')) notice.show(visible(error.message), true);
  });
  return notice.element;
}

/**
 * @param {HTMLElement} root
 * @param {boolean} wasRefused Whether the broker has answered with 401, for which there may be a reason to show.
 * @param {() => void} onLoggedIn
 */
export function loginPage(root, wasRefused, onLoggedIn) {
  const account = field('Account', { name: 'username', autocomplete: 'username', autocapitalize: 'none' });
  const password = field('Password', { name: 'password', type: 'password', autocomplete: 'current-password' });
  // Password managers treat a form with two password fields as a password change, so the style sheet masks this one.
  const token = field('Token', { class: 'masked', autocapitalize: 'none', autocorrect: 'off',
    hint: 'The value of admin.token, or the content of the admin.token file in the data directory.' });
  const [button, result] = [h('button', {}, 'Log in'), outcome()];

  function credentials() {
    const username = account.input.value.trim();
    // A token takes precedence, because the browser may have filled in the other fields.
    if (token.input.value.trim()) return { body: { token: token.input.value.trim() }, refusal: 'invalid token' };
    if (!password.input.value) throw new Error('enter an account and its password, or a token');
    if (username) return { body: { username, password: password.input.value }, refusal: 'invalid account or password' };
    // A password manager fills in a saved token as a password without an account.
    return { body: { token: password.input.value.trim() }, refusal: 'enter the account that this password belongs to' };
  }

  const content = [h('h1', {}, 'Log in to Nightjar'), wasRefused && signOnNotice(), account.element, password.element,
    h('p', { class: 'divider' }, 'or, without an account'), token.element, button, result.element];
  root.append(actionForm({ class: 'panel login', method: 'post' }, content, button, result, async () => {
    const { body, refusal } = credentials();
    setLogin(await api('login', { method: 'POST', body, expects401: true }).catch((error) => {
      throw error.status === 401 ? new Error(refusal) : error;
    }));
    onLoggedIn();
  }));
  account.input.focus();
  return { title: 'Log in', login: true };
}

/** @param {string} account */
function passwordPanel(account) {
  // This tells a password manager which entry to update.
  const username = field('Account', { name: 'username', autocomplete: 'username', value: account, readonly: true });
  const old = field('Current password', { type: 'password', autocomplete: 'current-password', required: true });
  const properties = { type: 'password', autocomplete: 'new-password', required: true, minlength: MIN_PASSWORD_LENGTH };
  const password = field('New password', { ...properties, hint: `At least ${MIN_PASSWORD_LENGTH} characters.` });
  const repeated = field('Repeat the new password', properties);
  const [button, result] = [h('button', {}, 'Change password'), outcome()];
  const content = [username.element, old.element, password.element, repeated.element, button];
  return panel('Change your password', actionForm({ method: 'post' }, content, button, result, async () => {
    if (password.input.value !== repeated.input.value) throw new Error('the new passwords do not match');
    passwordChange = api('login/password', { method: 'POST', body: { current_password: old.input.value, password: password.input.value } });
    await passwordChange;
    for (const { input } of [old, password, repeated]) input.value = '';
    return 'Password changed.';
  }), result.element);
}

/** @type {Record<Role, string>} */
export const ROLE_DESCRIPTIONS = {
  monitor: 'Can see the state of the broker, but no payloads and no audit log.',
  viewer: 'Can also see payloads and the audit log, but cannot change anything.',
  operator: 'Can also manage clients, sessions and messages, pause and test bridges, and reload the configuration.',
  administrator: 'Can also manage accounts, API keys, MQTT users, bridges, webhooks and backups.',
};

/** @param {HTMLElement} root */
export function ownAccount(root) {
  const { account, role, method } = /** @type {Login} */ (current);
  const details = facts();
  details.update([
    ['Account', account === null ? 'None: the token is shared' : { name: account }],
    ['Role', words(role)],
    ['Logged in with', METHODS[method] ?? words(method)],
  ]);
  root.append(h('h1', {}, 'Your account'),
    h('div', { class: 'columns top' }, panel('Login', details.element), method === 'password' && passwordPanel(account ?? '')));
  return { title: 'Your account' };
}
