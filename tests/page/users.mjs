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
