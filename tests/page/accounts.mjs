// Logins, roles, accounts, API keys, the audit log and notifications on the fake broker: `node tests/page/accounts.mjs [FOLDER]`.
import { check, equal } from './drive.mjs';
import { PASSWORD } from './fake-team.mjs';
import { ODD, TOKEN } from './fake.mjs';
import { fixture } from './fixture.mjs';

const { page, context, state, base, main, button, row, label, answer, open, fill, sent, inspect, run } = await fixture(['401', '403', '404', '409', '429']);
const { team } = state;
const header = page.getByRole('banner');
const account = (name) => team.accounts.find((one) => one.name === name);

async function loginPage() {
  await page.goto('about:blank');
  await context.clearCookies();
  await page.goto(base);
  await label('Account').waitFor();
}

async function logIn(name) {
  await loginPage();
  await fill({ Account: name, Password: PASSWORD });
  await button('Log in').click();
  await page.locator('.headline.good').waitFor();
}

async function loginForm() {
  await loginPage();
  equal('forms', await page.locator('form').count(), 1);
  equal('password fields, of which a password manager expects one', await page.locator('[type=password]').count(), 1);
  await inspect('login');
  for (const [values, message] of [
    [{}, 'enter an account and its password, or a token'],
    [{ Password: 'wrong' }, 'enter the account that this password belongs to'],
    [{ Account: 'oncall' }, 'invalid account or password'],
    [{ Token: 'wrong' }, 'invalid token'],
  ]) {
    await fill(values);
    await button('Log in').click();
    await main.getByText(`Failed: ${message}`).waitFor();
  }
  team.isThrottled = true;
  await button('Log in').click();
  await main.getByText('try again in 30 seconds').waitFor();
  team.isThrottled = false;
  await fill({ Token: TOKEN });
  await button('Log in').click();
  await header.getByRole('link', { name: 'Shared token administrator' }).click();
  await main.getByText('the token is shared').waitFor();
  equal('a token has no password to change', await button('Change password').count(), 0);

  await button('Log out', header).click();
  await fill({ Password: TOKEN });
  await button('Log in').click();
  await header.getByText('Shared token').waitFor();
}

async function ownPassword() {
  await logIn('oncall');
  await header.getByRole('link', { name: 'oncall operator' }).click();
  const password = 'another-long-password';
  for (const [current, repeated, message] of [[PASSWORD, `${password}!`, 'do not match'], ['wrong', password, 'the current password is wrong'], [PASSWORD, password, 'Password changed.']]) {
    await fill({ 'Current password': current, 'New password': password, 'Repeat the new password': repeated });
    await button('Change password').click();
    await main.getByText(message).waitFor();
  }
  equal('the password', account('oncall').password, password);
  await inspect('own-account');
  await open('#/clients', 'plant-000');
  account('oncall').password = PASSWORD;

  account('oncall').role = 'viewer';
  await header.getByText('Read-only').waitFor();
  account('oncall').role = 'operator';
  team.logins.clear();
  await button('Log in').waitFor();
  check('the header forgets the account', await page.locator('#account').isHidden());
}

async function singleSignOn() {
  await loginPage();
  team.sso = { scope: 'read', role: 'viewer', account: ODD.markup, method: 'sso', logout_url: null };
  await page.reload();
  await header.getByText(ODD.markup).waitFor();
  equal('Log out without a URL', await button('Log out', header).count(), 0);
  await open('#/account', 'Single sign-on');
  await inspect('single-sign-on');
  team.sso.logout_url = '/oauth2/sign_out';
  // Without an icon, the browser requests /favicon.ico, and reports an error if the next navigation interrupts that.
  const body = '<link rel="icon" href="data:,">';
  await page.route('**/oauth2/sign_out', (route) => route.fulfill({ contentType: 'text/html', body }));
  await button('Log out', header).click();
  await page.waitForURL(`${base}oauth2/sign_out`);
  team.sso = null;
}

async function failedSignOn() {
  await loginPage();
  team.sso = { scope: 'read', role: 'viewer', account: 'viewer@example.com', method: 'sso', logout_url: null };
  await page.reload();
  await header.getByText(team.sso.account).waitFor();
  team.sso = null;
  await main.getByText('Your single sign-on session has ended.').waitFor();

  team.isSignOnRejected = true;
  for (const [status, error] of [[403, `${ODD.markup} has no role`], [401, 'single sign-on failed: wrong audience']]) {
    await page.route('**/api/v1/status', (route) => route.fulfill({ status, json: { error } }));
    await page.reload();
    await main.getByText(`Failed: ${error}`).waitFor();
    await inspect(`single-sign-on-${status}`);
    await page.unroute('**/api/v1/status');
  }
  team.isSignOnRejected = false;
}

/** Each page with a text that it shows, the actions of an operator, and the further actions of an administrator. */
const ACTIONS = [
  ['#/clients/plant-003', 'Keep alive', ['Disconnect', 'Delete session'], []],
  ['#/retained/plant%2F1%2Ftemperature', 'celsius', ['Edit', 'Delete'], []],
  ['#/topics/plant%2F1', 'unit', ['Publish', 'Delete retained subtree'], []],
  ['#/dead-letters/0-1', 'lost/2', ['Replay', 'Discard'], []],
  ['#/bridges', 'night-shift', [], ['New bridge']],
  ['#/bridges/cloud', 'MQTT 5', ['Pause', 'Drain', 'Test'], ['Edit', 'Remove', 'Undo changes']],
  ['#/backups', '/mnt/backups', [], ['Download a backup']],
  ['#/delayed', 'lamp/hall', ['Cancel'], []],
  ['#/config', 'durability', ['Preview changes', 'Reload configuration'], []],
  ['#/notifications', 'pager', ['Test'], ['Remove', 'Add webhook']],
  ['#/users', 'No groups found.', [], ['Create MQTT administrator', 'Add', 'Save', 'Enable dynamic security']],
  ['#/users/pump', 'Connected from', [], ['Disable', 'Delete', 'Save']],
  ['#/roles/reader', '✓ allow', [], ['Remove', 'Delete role', 'Add']],
];

async function roles() {
  for (const [rank, name] of ['support', 'oncall', 'admin-1'].entries()) {
    await logIn(name);
    equal(`Read-only for ${name}`, await header.getByText('Read-only').isVisible(), rank === 0);
    for (const [hash, text, ...actions] of ACTIONS) {
      await open(hash, text);
      const control = (action) => button(action).or(main.getByRole('link', { name: action, exact: true }));
      for (const action of actions.slice(0, rank).flat()) await control(action).first().waitFor();
      for (const action of actions.slice(rank).flat()) equal(`${action} on ${hash} for ${name}`, await control(action).count(), 0);
      if (hash === '#/config') equal(`the log level for ${name}`, await label('Log level').isEnabled(), rank > 0);
    }
    equal(`links to accounts and keys for ${name}`, await header.getByRole('link', { name: /^(Accounts|API keys)$/ }).count(), rank === 2 ? 2 : 0);
    if (rank === 0) await open('#/console', 'This page requires the operator role.');
    for (const hash of rank < 2 ? ['#/accounts', '#/api-keys', '#/bridge-form'] : []) {
      await open('#/alerts', 'was rejected');
      await open(hash, 'This page requires the administrator role.');
    }
  }
  await open('#/users', 'They cannot log in to the dashboard.');
  await inspect('mqtt-users');
}

async function accounts() {
  await logIn('admin-1');
  await open('#/accounts', ODD.markup);
  for (const [name, message] of [['oncall', 'already exists'], ['night-shift@plant.example', 'Created the account']]) {
    await fill({ 'Account name': name, Password: PASSWORD, Role: 'operator' });
    await button('Create account').click();
    await main.getByText(message).waitFor();
  }
  await inspect('accounts');
  const name = 'night-shift@plant.example';
  equal('the new role', account(name).role, 'operator');
  team.logins.set('0', name);
  await main.getByRole('link', { name }).click();
  await button('Change role').waitFor();
  await fill({ Role: 'viewer', 'New password': 'a-password-after-a-reset' });
  equal('a change of role', (await sent('Change role', 'PATCH')).postData(), '{"role":"viewer"}');
  equal('a new password', (await sent('Set password', 'PATCH')).postData(), '{"password":"a-password-after-a-reset"}');
  await main.getByText('Password set.').waitFor();
  await inspect('account');
  for (const [action, message] of [['End logins', 'All logins have ended.'], ['Disable', 'Disabled.']]) {
    await button(action).click();
    await answer(action);
    await main.getByText(message, { exact: true }).waitFor();
  }
  check('the account is disabled and has no login', account(name).disabled && !team.logins.has('0'));
  await button('Enable').click();
  await main.getByText('Enabled.').waitFor();

  await open('#/accounts/admin-1', 'Reset the password');
  await fill({ Role: 'viewer' });
  await button('Change role').click();
  await page.getByRole('dialog').getByText('This is your own account.').waitFor();
  await answer('Cancel');
  await open('#/accounts/former', ODD.markup);
  await button('Delete').click();
  await answer('Delete');
  await main.getByText('These API keys that it created remain valid: deploy.').waitFor();
  equal('a cancelled change', account('admin-1').role, 'administrator');
  await open('#/accounts/former', 'Account not found.');
}

async function apiKeys() {
  await logIn('admin-1');
  await open('#/api-keys', 'expired');
  await fill({ 'Key name': 'backup', Role: 'administrator', 'Expires after (days)': '30' });
  equal('the new key', (await sent('Create API key', 'POST')).postData(), '{"name":"backup","role":"administrator","expires_in_seconds":2592000}');
  await main.getByText('Created the API key backup.').waitFor();
  equal('the secret', await label('New API key').inputValue(), 'key-for-backup');
  await inspect('api-keys');
  await fill({ 'Key name': 'forever', 'Expires after (days)': '' });
  equal('a key that does not expire', (await sent('Create API key', 'POST')).postDataJSON().expires_in_seconds, undefined);
  await main.getByText('Created the API key forever.').waitFor();
  await button('Revoke', row('backup')).click();
  await answer('Revoke');
  await row('backup').waitFor({ state: 'detached' });
  await page.reload();
  await row('forever').waitFor();
  equal('the secret after a reload', await label('New API key').inputValue(), '');
}

async function auditLog() {
  await logIn('support');
  await open('#/audit', 'plant-49');
  await row('denied').getByText(ODD.markup).first().waitFor();
  await inspect('audit');
  await button('Next').click();
  await row('plant-99').waitFor();
  await button('Previous').click();
  await row('plant-49').waitFor();
  // The first two responses are empty.
  await fill({ Account: 'oncall', 'Action, target or address': 'plant-139' });
  await row('plant-139').waitFor();
  check('the filters are in the URL', page.url().endsWith('#/audit?account=oncall&search=plant-139'));
  await page.reload();
  await main.getByText('1 to 1', { exact: true }).waitFor();
  await page.setViewportSize({ width: 360, height: 740 });
  check('a phone hides the filters', await label('Account').isHidden());
  await main.getByRole('button', { name: 'Filters (2)' }).click();
  equal('the account filter', await label('Account').inputValue(), 'oncall');
  await inspect('audit-filtered');
}

async function notifications() {
  await logIn('admin-1');
  await open('#/notifications', ODD.markup);
  await fill({ Name: 'oncall', URL: 'https://ntfy.example/private', Format: 'ntfy', Alerts: 'critical', 'Authorization header': 'Bearer secret' });
  equal('the new webhook', (await sent('Add webhook', 'PUT')).postData(), '{"url":"https://ntfy.example/private","format":"ntfy","severity":"critical","authorization":"Bearer secret"}');
  await button('Test', row('ntfy.example/***')).click();
  await main.getByText('The webhook oncall accepted a test notification.').waitFor();
  await button('Test', row('pager')).click();
  await main.getByText(`Failed: pager: HTTP 500: ${ODD.markup}`).waitFor();
  await inspect('notifications');
  await fill({ Name: 'oncall', URL: 'https://other.example/private' });
  await button('Add webhook').click();
  await answer('Replace');
  await button('Remove', row('other.example/***')).click();
  await answer('Remove');
  await row('oncall').waitFor({ state: 'detached' });
}

await run('accounts and roles', [loginForm, ownPassword, singleSignOn, failedSignOn, roles, accounts, apiKeys, auditLog, notifications]);
