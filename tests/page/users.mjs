// Users and roles in the page on a real broker: `node tests/page/users.mjs URL TOKEN`. The user `pump` with the password `secret`
// is left behind, who may publish below plant/pump.
import { readFile } from 'node:fs/promises';
import { browser, check, counted, equal, login, visit, watched, wellFormed } from './drive.mjs';

const [base, token] = process.argv.slice(2);
const ODD = '<b>odd</b>/name';
const { context, close } = await browser();
const { page, wrong } = await watched(context, base, ['404', '422']);
const main = page.locator('main');
const button = (name) => main.getByRole('button', { name, exact: true });

/** Fills the fields of the form with this heading, and sends it. */
async function send(heading, values, action) {
  const form = main.locator('section').filter({ has: page.getByRole('heading', { name: heading, exact: true }) });
  for (const [label, value] of Object.entries(values)) {
    const input = form.getByLabel(label, { exact: true });
    if ((await input.evaluate((element) => element.tagName)) === 'SELECT') await input.selectOption(value);
    else await input.fill(value);
  }
  await form.getByRole('button', { name: action, exact: true }).click();
}

/** The outcome is in the panel with this heading, and inside the window. */
async function outcomeBeside(heading, text) {
  const outcome = main.locator('section').filter({ has: page.getByRole('heading', { name: heading, exact: true }) }).getByText(text);
  await outcome.waitFor();
  const box = await outcome.boundingBox();
  check(`${text} is inside the window`, box.y >= 0 && box.y + box.height <= page.viewportSize().height);
}

async function inactiveUser() {
  await visit(page, '#/users');
  await send('Add a user', { 'User name': 'early', Roles: 'none' }, 'Add');
  await outcomeBeside('Add a user', 'Role not found');
  await send('Add a user', { Roles: '' }, 'Add');
  await outcomeBeside('Add a user', 'Warning: dynamic security is off');
  await main.getByText('The users of dynamic security are inactive').waitFor();
  await main.getByRole('row').filter({ hasText: '! inactive' }).getByRole('link', { name: 'early' }).click();
  await button('Delete').click();
  await page.getByRole('dialog').getByRole('button', { name: 'Delete' }).click();
  await main.getByText('No users found.').waitFor();
}

async function begin() {
  await visit(page, '#/users');
  const answer = (name) => page.getByRole('dialog').getByRole('button', { name }).click();
  for (const [choice, outcome] of [['Cancel', 'Cancelled: nothing changed.'], ['Enable', 'Dynamic security is on.']]) {
    await main.locator('button[aria-disabled]').waitFor({ state: 'detached' });
    await send('Set up dynamic security', { 'User name': 'admin', Password: 'first' }, 'Create MQTT administrator');
    await page.getByRole('dialog').getByText('Anonymous clients lose access').waitFor();
    await answer(choice);
    await main.getByText(outcome).waitFor();
  }
  await main.getByRole('link', { name: 'admin' }).waitFor();
  for (const action of ['Disable', 'Enable']) {
    await button(`${action} dynamic security`).click();
    await answer(action);
  }
  await button('Disable dynamic security').waitFor();
  await send('Add a user', { 'User name': 'admin' }, 'Add');
  await main.getByText('Failed: Client already exists').waitFor();
}

async function makeRole() {
  await visit(page, '#/roles');
  await send('Add a role', { Role: ODD }, 'Add');
  await page.getByRole('heading', { level: 1, name: `Role ${ODD}` }).waitFor();
  await send('Add an ACL', { Decision: 'allow', Action: 'publishClientSend', 'Topic filter': 'plant/%u/#' }, 'Add');
  await main.getByRole('cell', { name: 'plant/%u/#' }).waitFor();
  await wellFormed(page, 'a role');
  await send('Add an ACL', { Decision: 'allow', Action: 'publishClientSend', 'Topic filter': 'plant/other' }, 'Add');
  await main.getByRole('row').filter({ hasText: 'plant/other' }).getByRole('button', { name: 'Remove' }).click();
  await page.getByRole('dialog').getByText('This ACL allows publish access to the topic filter above.').waitFor();
  await page.getByRole('dialog').getByRole('button', { name: 'Remove' }).click();
  await main.getByRole('cell', { name: 'plant/other' }).waitFor({ state: 'detached' });
  await send('Add an ACL', { Decision: 'deny', Action: 'publishClientSend', 'Topic filter': 'plant/%u/valve' }, 'Add');
  await main.getByText(/No effect: .* matches first/).waitFor();
}

async function makeUser() {
  await visit(page, '#/users');
  await main.getByLabel('Add to roles').selectOption(ODD);
  equal('the picked role', await main.getByLabel('Roles', { exact: true }).and(page.locator('input')).inputValue(), ODD);
  await send('Add a user', { 'User name': 'pump', Password: 'secret', Roles: `${ODD}:5` }, 'Add');
  await main.getByRole('link', { name: 'pump' }).click();
  await main.getByText(`${ODD}:5`).first().waitFor();
  await button('Disable').click();
  await main.getByText('✕ disabled').waitFor();
  await button('Enable').click();
  await main.getByText('Enabled.').waitFor();
}

async function removeUser() {
  await visit(page, '#/users');
  await send('Add a user', { 'User name': 'guest' }, 'Add');
  await main.getByRole('link', { name: 'guest' }).click();
  await button('Delete').click();
  await page.getByRole('dialog').getByRole('button', { name: 'Delete' }).click();
  await main.getByRole('link', { name: 'pump' }).waitFor();
  equal('it is gone', await main.getByRole('link', { name: 'guest' }).count(), 0);
}

async function makeGroup() {
  await send('Add or edit a group', { Group: 'plant7', 'Group roles': ODD }, 'Save');
  await main.getByRole('cell', { name: 'plant7' }).waitFor();
  await send('Add or edit a group', { Group: 'plant8', 'Group roles': 'nobody made it' }, 'Save');
  await main.getByText('Failed: ').waitFor();
  await main.getByRole('link', { name: 'plant7' }).click();
  await button('Delete group').click();
  await page.getByRole('dialog').getByRole('button', { name: 'Delete' }).click();
  await main.getByText('No groups found.').waitFor();
  await visit(page, '#/users?sort=username&order=desc');
  await main.locator('tbody tr').first().getByRole('link', { name: 'pump' }).waitFor();
}

/** Calls the API as another administrator would. */
async function elsewhere(path, method = 'GET', body = undefined) {
  const headers = { Authorization: `Bearer ${token}`, 'Content-Type': 'application/json' };
  const response = await fetch(`${base}api/v1/${path}`, { method, headers, body: body && JSON.stringify(body) });
  check(`${method} ${path} succeeds`, response.ok);
  return response.json().catch(() => null);
}

const rolesOf = async (path) => (await elsewhere(path)).roles.map(({ rolename, priority = -1 }) => `${rolename}=${priority}`).sort().join();
const withRoles = (...names) => ({ roles: names.map((rolename) => ({ rolename })) });

async function editUserAndGroup() {
  for (const role of ['line', 'line:1', 'a, b']) await elsewhere(`roles/${encodeURIComponent(role)}`, 'PUT', { acls: [] });
  await elsewhere('users/edited', 'PUT', withRoles('line', 'a, b'));
  await visit(page, '#/users/edited');
  await main.getByLabel('Add to roles').selectOption('line:1');
  await elsewhere('users/edited', 'PUT', { ...withRoles('a, b'), expires: '2099-01-01' });
  await send('Edit user', { Password: 'new' }, 'Save');
  await main.getByText('Saved.').waitFor();
  equal('the revoked role stays revoked', await rolesOf('users/edited'), 'a, b=-1,line:1=-1');
  check('the expiry stays', (await elsewhere('users/edited')).expires.startsWith('2099-01-01'));
  await elsewhere('users/edited', 'PUT', { clientid: 'theirs' });
  await send('Edit user', { 'Required client identifier': 'mine' }, 'Save');
  await main.getByText('someone else has changed clientid').waitFor();

  await elsewhere('groups/crew', 'PUT', withRoles('line'));
  await visit(page, '#/users');
  await main.getByLabel('Add to group roles').selectOption('line:1');
  await send('Add or edit a group', { Group: 'crew' }, 'Save');
  await main.getByText('Saved.').waitFor();
  equal('the group keeps its role', await rolesOf('groups/crew'), 'line:1=-1,line=-1');
  await visit(page, '#/groups/crew');
  await send('Add a member', { 'User name': 'edited' }, 'Add');
  await main.getByRole('link', { name: 'edited' }).waitFor();
  await send('Edit group', { Roles: 'line:1' }, 'Save');
  await main.getByText('Saved.').waitFor();
  equal('a typed name is no priority', await rolesOf('groups/crew'), 'line:1=-1');
  await wellFormed(page, 'a group');
}

async function editBridge() {
  await elsewhere('bridges/hub', 'PUT', { address: 'mqtt://127.0.0.1:1', topics: ['a/# out 1'] });
  await visit(page, '#/bridges/hub');
  await main.getByRole('link', { name: 'Edit' }).click();
  await main.getByLabel('Topic filter').fill('b/#');
  await elsewhere('bridges/hub', 'PATCH', { topics: ['a/# out 1', 'c/# out 1'] });
  await button('Save changes').click();
  await main.getByRole('link', { name: 'Edit' }).waitFor();
  const { items } = await elsewhere('bridges/hub/settings');
  equal('both changes are kept', items.find(({ key }) => key === 'topics').value.join(), 'b/# out 1,c/# out 1');
}

async function importUnusualNames() {
  await visit(page, '#/users');
  for (const [name, file] of [['+49 170 1', 'passwords.csv'], ['=1+1', 'passwords.txt']]) {
    const buffer = Buffer.from(`username\n${name}\nlate-${file}\n`);
    await main.getByLabel('CSV file').setInputFiles({ name: 'devices.csv', mimeType: 'text/csv', buffer });
    await button('Preview').click();
    await main.getByText('Users to add: 2.').waitFor();
    await elsewhere(`users/late-${file}`, 'PUT', {});
    const texts = [];
    for (const action of ['Import', 'Download again']) {
      const [download] = await Promise.all([page.waitForEvent('download'), button(action).click()]);
      await main.getByText('Users added: 1.').waitFor();
      equal('the name of the file', download.suggestedFilename(), file);
      texts.push(await readFile(await download.path(), 'utf8'));
    }
    equal('only the exact new name is saved', texts[0].replace(/,[a-z2-9]{24}\r\n$/, ''), `\ufeffusername,password\r\n${name}`);
    equal('the second download is the same', texts[1], texts[0]);
  }
}

async function importSheet() {
  await visit(page, '#/users');
  const choose = (buffer) => main.getByLabel('CSV file').setInputFiles({ name: 'devices.csv', mimeType: 'text/csv', buffer });
  for (const [text, expected] of [['username\nm\xfcller\n', 'save it as "CSV UTF-8"'], ['username;role\nm1;none\n', 'line 2: Role not found']]) {
    await choose(Buffer.from(text, 'latin1'));
    await button('Preview').click();
    await main.getByText(expected).waitFor();
  }
  await choose(Buffer.from('\ufeffMeters\r\n\r\nusername\tpassword\r\nmeter1\t\r\nmeter2\town\r\npump\tother\r\n', 'utf16le'));
  await button('Preview').click();
  await main.getByText('Users to add: 2. Existing users left unchanged: 1.').waitFor();
  const [download] = await Promise.all([page.waitForEvent('download'), button('Import').click()]);
  await main.getByText('Users added: 2.').waitFor();
  const saved = await readFile(await download.path(), 'utf8');
  check('the generated password is downloaded', /^\ufeffusername,password\r\nmeter1,[a-z][a-z2-9]{23}\r\n$/.test(saved));
  await main.getByRole('link', { name: 'meter2' }).waitFor();
}

async function banAndLift() {
  await visit(page, `#/clients/${encodeURIComponent(ODD)}`);
  await button('Ban or limit').click();
  await send('Ban or limit clients', { Reason: '<i>floods</i>' }, 'Add');
  await page.getByRole('dialog').getByText('Connected clients affected: 0.').waitFor();
  await page.getByRole('dialog').getByRole('button', { name: 'Ban' }).click();
  const row = main.getByRole('row').filter({ hasText: ODD }).filter({ hasText: '<i>floods</i>' });
  await row.getByRole('button', { name: 'Lift' }).click();
  await page.getByRole('dialog').getByRole('button', { name: 'Lift' }).click();
  await main.getByText('No client is banned or limited.').waitFor();
}

try {
  await login(page, base, token);
  await inactiveUser();
  await begin();
  await makeRole();
  await makeUser();
  await removeUser();
  await makeGroup();
  await importSheet();
  await importUnusualNames();
  await editUserAndGroup();
  await editBridge();
  await banAndLift();
  for (const width of [1280, 360]) {
    await page.setViewportSize({ width, height: 800 });
    for (const hash of ['#/users', '#/users/pump', '#/roles']) {
      await visit(page, hash);
      await main.getByText(hash === '#/roles' ? ODD : 'pump').first().waitFor();
      await wellFormed(page, `${hash} at ${width}`);
    }
  }
  check(`nothing went wrong beside:\n${wrong.join('\n')}`, wrong.length === 0);
  console.log(`ok: ${counted()} checks of users and roles`);
} catch (error) {
  console.error(await page.locator('body').innerText().catch(() => ''), wrong);
  throw error;
} finally {
  await close();
}
