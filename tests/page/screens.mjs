// Every screen on the stand-in, in a real browser: light and dark, wide and narrow, with names that try to be markup.
// `node tests/page/screens.mjs [FOLDER FOR PICTURES]`; PARTS names some of the checks, as in `PARTS=liveTopics`.
import { mkdirSync } from 'node:fs';
import { browser, check, counted, equal, login, visit, watched, wellFormed } from './drive.mjs';
import { checkReload } from './reload.mjs';
import { ODD, TOKEN, fake } from './fake.mjs';

const pictures = process.argv[2];
if (pictures) mkdirSync(pictures, { recursive: true });

const { server, state } = fake();
await new Promise((listening) => server.listen(0, '127.0.0.1', listening));
const base = `http://127.0.0.1:${server.address().port}/`;
const { context, close } = await browser();
const { page, wrong } = await watched(context, base, ['401', '404', '422', 'ERR_EMPTY_RESPONSE', '/mqtt']);

async function picture(name) {
  if (pictures) await page.screenshot({ path: `${pictures}/${name}.png`, fullPage: true });
}

const id = encodeURIComponent;
const row = (text) => page.getByRole('row').filter({ hasText: text });
const SCREENS = [
  ['overview', '#/', 'Journal and disk'], ['explain', `#/explain?about=${id(ODD.markup)}`, 'failed to publish 71 times'], ['nodes', '#/nodes', '61 GB'], ['node', '#/nodes/n2', 'Journal and disk'],
  ['topics', '#/topics', 'yard'], ['topic', '#/topics/plant%2F1', 'unit'], ['disconnected', '#/disconnected', 'plant-000'], ['alerts', '#/alerts', 'was rejected'],
  ['clients', '#/clients', 'plant-000'], ['client', '#/clients/plant-003', 'Receive from this topic'],
  ['odd-client', `#/clients/${id(ODD.long)}`, 'Not delivered'], ['sessions', '#/sessions', 'plant-'],
  ['subscriptions', '#/subscriptions', 'plant/0/+/temperature'], ['retained', '#/retained', 'plant/0/temperature'],
  ['message', `#/retained/${id(ODD.markup)}`, '21.5'], ['bridges', '#/bridges', 'night-shift'],
  ['bridge', '#/bridges/hub', 'refused: not authorized'], ['bridge-connected', '#/bridges/cloud', 'MQTT 5'],
  ['dead-letters', '#/dead-letters', 'pump-2'], ['dead-letter-queue', '#/dead-letters/0-1', 'lost/2'],
  ['streams', '#/streams', 'Failed at 42%'], ['console', '#/console', 'Publish'], ['trace', '#/trace', 'Address'],
  ['backups', '#/backups', '/mnt/backups'], ['delayed', '#/delayed', 'lamp/hall'],
  ['bans', '#/bans', 'No client is banned'], ['config', '#/config', 'durability'], ['nowhere', '#/nowhere', 'Page not found'],
];

async function pendingUpgrade() {
  const notice = page.getByRole('region', { name: 'Upgrade' });
  state.upgrade = { rollback_release: '0.4.0', finalizes_at: '2027-06-15T12:00:00Z', blocked_by: [], waiting_features: ['streams'] };
  await visit(page, '#/');
  await notice.getByText(/roll back to 0\.4\.0\. Automatic finalization: 2027-06-.*: streams\./).waitFor();
  state.upgrade.blocked_by = [`node ${ODD.markup} is down`];
  await notice.getByText(/Finalization is blocked: node .* is down/).waitFor();
  await wellFormed(page, 'a pending upgrade');
  state.upgrade.rollback_release = null;
  await notice.waitFor({ state: 'hidden' });
}

async function everyScreen() {
  for (const [width, height] of [[1280, 900], [360, 740]]) {
    for (const scheme of ['light', 'dark']) {
      await page.setViewportSize({ width, height });
      await page.emulateMedia({ colorScheme: scheme });
      for (const [name, hash, text] of SCREENS) {
        await visit(page, hash);
        await page.locator('main').filter({ hasText: text }).waitFor();
        if (name === 'overview') await page.locator('.headline.good').waitFor();
        if (name === 'nowhere') continue;
        await wellFormed(page, `${name} at ${width}, ${scheme}`);
        await picture(`${name}-${width}-${scheme}`);
      }
    }
  }
  await page.setViewportSize({ width: 1280, height: 900 });
  await page.emulateMedia({ colorScheme: 'light' });
}

async function headlines() {
  const heading = page.locator('.headline h1, .alerts .what');
  for (const [mode, text, mark] of [
    ['good', /^All is well: 3 nodes/, 'good'], ['bad', /Messages are not being acknowledged/, 'bad'], ['memory', /not durable/, 'warn'], ['down', /^n3 does not answer/, 'bad'],
  ]) {
    state.mode = mode;
    await visit(page, '#/');
    await heading.filter({ hasText: text }).waitFor();
    await page.locator(`.headline.${mark}`).waitFor();
    await picture(`headline-${mode}`);
    check('those who listen are told', text.test(await page.locator('#said').textContent()));
  }
  const alerts = page.getByRole('list', { name: 'Alerts' });
  equal('each thing has a line', await alerts.getByRole('listitem').count(), 2);
  check('whose details are hidden', !(await alerts.innerText()).includes('nightjar ctl cluster replace n3'));
  for (const line of await alerts.locator('summary').all()) await line.press('Enter');
  check('with its next step', (await alerts.innerText()).includes('nightjar ctl cluster replace n3'));
  check('and is seen on every screen', (await page.locator('#health').innerText()).includes('2 alerts'));
  await row('n3').getByText('✕ does not answer').waitFor();
  await alerts.getByRole('link', { name: 'plant-003' }).waitFor();
  // By keyboard alone, while the counts change.
  await alerts.getByRole('link', { name: 'Show' }).last().focus();
  const refusal = alerts.getByText(/failed to publish \d+ times/);
  await refusal.filter({ hasNotText: await refusal.innerText() }).waitFor();
  await page.keyboard.press('Enter');
  await page.getByText('Keep alive').waitFor();
  await page.getByText('Data is incomplete: n3 does not answer.').waitFor();
  await visit(page, '#/explain?about=nobody');
  await page.getByText('This report is incomplete: n3 does not answer.').waitFor();
  state.mode = 'good';
}

async function explained() {
  await visit(page, '#/');
  await page.getByLabel('Find a client').fill('press-1');
  await page.keyboard.press('Enter');
  await page.getByText('1204 messages are queued for this client.').waitFor();
  check('it can be sent to somebody', page.url().endsWith('#/explain?about=press-1'));
  await page.getByLabel('Client identifier, user, address or topic').fill('nobody');
  await page.keyboard.press('Enter');
  await page.getByText('No connection, session or recent event matches this name').waitFor();
  await visit(page, '#/');
  await page.getByLabel('Time range').selectOption('86400');
  await page.getByText('changed <img').waitFor();
  await page.getByText('No data for n2 from').waitFor();
  await page.getByRole('slider', { name: 'Connections' }).press('PageDown');
  await page.locator('.chart', { hasText: 'Connections' }).locator('time').filter({ hasText: /\d\d:\d\d/ }).waitFor();
}

async function liveTopics() {
  await visit(page, '#/topics');
  // By keyboard alone.
  await page.getByRole('button', { name: 'Expand plant', exact: true }).focus();
  await page.keyboard.press('Enter');
  await page.getByRole('button', { name: 'Expand plant/1' }).focus();
  await page.keyboard.press('Enter');
  await row('temperature').getByText('21.5 °C', { exact: true }).waitFor();
  check('the open branches are in the address', page.url().endsWith('#/topics?open=plant&open=plant%2F1'));
  await picture('topics-open');
  await page.getByRole('button', { name: 'Collapse plant', exact: true }).click();
  await row('temperature').waitFor({ state: 'detached' });
  await page.locator('.tree .fold[aria-label="Expand "]').click();
  await row('home').waitFor();
}

async function clientsScreen() {
  await visit(page, '#/clients');
  await row('plant-000').waitFor();
  check('what cannot be seen is made plain', (await page.locator('main').innerText()).includes('bell<U+0007>tab<U+0009>newline<U+000A>end'));
  check('text that turns around is made plain', (await page.locator('main').innerText()).includes('<U+202E>'));
  check('so is what makes two names look the same', (await page.locator('main').innerText()).includes('la<U+00AD>mp<U+0020>'));
  await page.getByRole('button', { name: 'Next' }).evaluate((more) => { more.click(); more.click(); });
  await row('plant-044').waitFor();
  equal('the second page, after two clicks too', await page.locator('.pages .place').innerText(), '51 to 100 of 128');
  await row('plant-044').getByRole('link').click();
  await page.getByText('Keep alive').waitFor();
  await page.goBack();
  await page.locator('.pages .place').filter({ hasText: '51 to 100 of 128' }).waitFor();
  await page.getByRole('button', { name: 'Previous' }).click();
  await row('plant-000').waitFor();
  for (const [order, first] of [['ascending', '0'], ['descending', '1,204']]) {
    await page.getByRole('button', { name: 'Queued' }).click();
    await page.locator(`th[aria-sort=${order}]`).filter({ hasText: 'Queued' }).waitFor();
    await page.locator('tbody tr').first().locator('td[data-label=Queued]').getByText(first, { exact: true }).waitFor();
  }
  check('the order is in the address', page.url().endsWith('#/clients?sort=queued&order=desc'));
  await page.getByLabel('Client, user or address').fill('plant-01');
  await page.locator('.pages .place').filter({ hasText: '1 to 10' }).waitFor();
  await page.waitForURL(/search=plant-01/);
  check('no row has a dangerous button', (await page.locator('table .danger').count()) === 0);
  const { csv } = await page.evaluate(async () => {
    const module = await import(new URL('page/csv.js', document.baseURI));
    return { csv: module.csv(['a', 'b'], [{ a: '=1+1', b: -3 }, { a: 'x,"y"', b: '@SUM' }, { a: '+49', b: null }, { a: 'x;=1', b: ' =1' }, { a: '-3.5', b: '-3,5' }]) };
  });
  equal('names are no formulas', csv, "a,b\r\n'=1+1,-3\r\n\"x,\"\"y\"\"\",'@SUM\r\n'+49,\r\n\"x;'=1\",' =1\r\n-3.5,\"-3,5\"\r\n");
  await context.grantPermissions(['clipboard-read', 'clipboard-write']);
  await page.getByRole('button', { name: 'Copy as CSV' }).click();
  await page.getByText('Copied 10 rows.').waitFor();
  equal('the button keeps the focus', await page.evaluate(() => document.activeElement.textContent), 'Copy as CSV');
  await page.setViewportSize({ width: 360, height: 740 });
  await visit(page, '#/sessions');
  await page.getByRole('heading', { name: 'Sessions' }).waitFor();
  check('a phone starts with collapsed filters', await page.getByLabel('Sort by').isHidden());
  await page.getByRole('button', { name: 'Filters' }).click();
  await page.getByLabel('Sort by').selectOption('queued');
  await page.getByLabel('Order').selectOption('desc');
  await page.locator('tbody tr').first().getByText('1,204').waitFor();
  equal('a phone has no buttons that are not seen', await page.locator('thead').getByRole('button').count(), 0);
  await page.setViewportSize({ width: 1280, height: 900 });
  await visit(page, '#/bridges?sort=queued&order=desc');
  await page.locator('tbody tr').first().getByText('120,331').waitFor();
  await visit(page, '#/nodes?match=n2');
  await page.locator('.pages .place').filter({ hasText: '1 to 1' }).waitFor();
}

async function oneClient() {
  for (const odd of [ODD.path, ODD.rtl, ODD.control, ODD.quote, ODD.dots]) {
    await visit(page, `#/clients/${id(odd)}`);
    await page.getByText('Keep alive').waitFor();
  }
  await visit(page, '#/clients');
  await row('plant-003').getByRole('link').first().click();
  await page.getByText('Keep alive').waitFor();
  equal('the title', await page.title(), 'plant-003 · Nightjar');
  await page.getByText('1204 messages are queued for this client.').waitFor();
  await page.getByLabel('Topic', { exact: true }).fill('plant/3');
  await page.getByRole('button', { name: 'Explain' }).click();
  await page.getByText('✕ denied').waitFor();
  await page.getByText('· publishes from press-1 were denied').waitFor();
  await page.getByText('deny receive plant/#').waitFor();
  await visit(page, `#/clients/${id(ODD.markup)}`);
  const kick = page.getByRole('button', { name: 'Disconnect' });
  await kick.click();
  await page.getByRole('dialog').getByText('queued messages').waitFor();
  await page.getByRole('dialog').getByRole('button', { name: 'Cancel' }).click();
  check('nothing is done without a yes', state.clients.some((c) => c.client_id === ODD.markup));
  await kick.click();
  await picture('confirm');
  await page.getByRole('dialog').getByRole('button', { name: 'Disconnect' }).click();
  await page.getByText('has no persistent session').waitFor();
  check('the client is gone', !state.clients.some((c) => c.client_id === ODD.markup));
}

async function retainedScreen() {
  const [json, ...edited] = await page.evaluate(async () => {
    const { asItWas } = await import(new URL('page/retained.js', document.baseURI));
    const { readings } = await import(new URL('page/payload.js', document.baseURI));
    const [[, shown]] = readings(new TextEncoder().encode('{"a":12345678901234567890, "a":[1e400,{ },"x, \\"{"]}'));
    return [shown, asItWas('a\nb\n', 'a\rb\r\n'), asItWas('a\nc\n', 'a\r\nb\r\n'), asItWas('a\nc', 'a\nb')];
  });
  equal('JSON is shown as it is', json, '{\n  "a": 12345678901234567890,\n  "a": [\n    1e400,\n    {},\n    "x, \\"{"\n  ]\n}');
  equal('an edit keeps the line ends', edited.join('|'), 'a\rb\r\n|a\r\nc\r\n|a\nc');
  const long = state.retained.find((m) => m.topic === 'a//b');
  for (const end of ['one', 'two']) {
    long.data = Buffer.from('x'.repeat(5000) + end);
    await visit(page, `#/retained/${id(long.topic)}`);
    await page.locator('.payload').filter({ hasText: `x${end}` }).waitFor();
  }
  await visit(page, `#/retained/${id(ODD.markup)}`);
  await page.locator('.payload').filter({ hasText: '  "celsius": 21.5' }).waitFor();
  await page.getByRole('button', { name: 'Hex' }).click();
  await page.locator('.payload').filter({ hasText: '000000  7b 22 63' }).waitFor();
  await visit(page, `#/retained/${id(ODD.rtl)}`);
  await page.locator('.payload').filter({ hasText: '<b>bold</b>' }).waitFor();
  await page.getByRole('button', { name: 'Edit' }).click();
  await page.getByLabel('New payload').fill('edited');
  await page.getByRole('button', { name: 'Publish' }).click();
  await page.locator('.payload').filter({ hasText: 'edited' }).waitFor();
  await page.getByRole('button', { name: 'Delete' }).click();
  await page.getByRole('dialog').getByRole('button', { name: 'Delete' }).click();
  await page.getByText('This topic has no retained message.').waitFor();
  check('the message is gone', !state.retained.some((m) => m.topic === ODD.rtl));
  await visit(page, '#/retained?filter=plant/%23');
  await page.getByRole('button', { name: 'Delete all matches' }).click();
  await page.getByRole('dialog').getByText('plant/#').waitFor();
  await page.getByRole('dialog').getByText('70 messages will be permanently deleted.').waitFor();
  await page.getByRole('dialog').getByLabel('Notify connected subscribers').check();
  await page.getByRole('dialog').getByRole('button', { name: 'Delete all' }).click();
  await page.getByText('Deleted 70 messages.').waitFor();
  equal('subscribers were told', state.notified, 'true');
}

async function bridgesScreen() {
  await visit(page, '#/bridges');
  for (const [bridge, state] of [['cloud', '✓ Connected'], ['hub', '✕ Waiting to reconnect'], ['night-shift', '! Paused'], ['spare', '– Idle'], ['old', '– Drained']]) {
    await row(bridge).getByText(state, { exact: true }).waitFor();
  }
  // The second look tells how much moves.
  await row('cloud').getByText(/^\d+(\.\d)?\/s$/).first().waitFor();
  await row('cloud').getByRole('link').click();
  await page.getByText('plant7/').first().waitFor();
  equal('the title', await page.title(), 'cloud · Nightjar');
  await page.getByLabel('Topic', { exact: true }).fill('sensors/7');
  await page.getByRole('button', { name: 'Map' }).click();
  await page.getByText('plant7/sensors/7').waitFor();
  await page.getByText('no matching rule').waitFor();
  await page.getByText('Too large: 4').waitFor();
  await picture('bridge-mapped');
  const ask = async (button, answer) => {
    await page.getByRole('button', { name: button, exact: true }).click();
    await page.getByRole('dialog').getByRole('button', { name: answer, exact: true }).click();
  };
  const cloud = () => state.bridges.find((b) => b.name === 'cloud');
  await ask('Pause', 'Cancel');
  equal('nothing is done without a yes', cloud().mode, 'running');
  await ask('Pause', 'Pause');
  await page.getByText('Paused.').waitFor();
  await page.getByRole('button', { name: 'Resume' }).waitFor();
  check('a bridge that is paused is not paused again', await page.getByRole('button', { name: 'Pause', exact: true }).isHidden());
  await ask('Resume', 'Resume');
  await page.getByText('Resumed.').waitFor();
  await ask('Drain', 'Drain');
  await page.getByText('Draining.').waitFor();
  equal('it drains', cloud().mode, 'draining');
  await ask('Undo changes', 'Undo changes');
  await page.getByText('Changes undone.').waitFor();
  await ask('Remove', 'Remove');
  await page.getByText('Bridge not found.').waitFor();
  check('the bridge is gone', !cloud());
  await visit(page, '#/bridges/spare');
  await ask('Pause', 'Pause');
  await page.locator('.mistakes').getByText('is set on the command line').waitFor();
  await picture('bridge-mistakes');
}

/** Clicks a button, expects `text` in its confirmation, and answers it. */
async function confirmed(button, text, answer = button) {
  await page.locator('main').getByRole('button', { name: button, exact: true }).click();
  await page.getByRole('dialog').getByText(text).waitFor();
  await page.getByRole('dialog').getByRole('button', { name: answer, exact: true }).click();
}

async function deadLettersScreen() {
  await visit(page, '#/alerts');
  await page.getByRole('link', { name: 'Dead letters', exact: true }).click();
  await page.getByRole('button', { name: 'Next' }).click();
  await row('pump-54').waitFor();
  await page.getByRole('button', { name: 'Previous' }).click();
  await page.getByRole('link', { name: ODD.markup }).click();
  await row('(binary)').waitFor();
  await wellFormed(page, 'a dead-letter queue with markup in its names');
  await page.getByRole('button', { name: 'Next' }).click();
  await row('lost/59').waitFor();

  state.keptCause = (letter) => ({ 'lost/2': 'denied', 'lost/30': 'queue_full', 'lost/59': 'queue_full' })[letter.topic];
  await confirmed('Replay', 'Replay 60 messages');
  await page.getByText(/Replayed 57 messages\. Kept 1 message: .*not authorized.* Kept 2 messages: .*is full/).waitFor();
  equal('a replay goes to the original destination', state.replayedTo, null);
  await page.getByLabel('Replay to').fill(ODD.path);
  equal('expired messages are left out by default', state.includedExpired, null);
  await page.getByLabel('Include expired messages').check();
  await confirmed('Replay', ODD.path);
  await page.getByText('Replayed 3 messages.', { exact: true }).waitFor();
  equal('expired messages are included on request', state.includedExpired, 'true');
  equal('a replay goes to the named destination', state.replayedTo, ODD.path);

  await visit(page, '#/dead-letters/0-2');
  await page.getByText('pump-2').waitFor();
  await confirmed('Discard', '60 messages will be permanently deleted', 'Cancel');
  await confirmed('Discard', '60 messages will be permanently deleted');
  await page.getByText('Discarded 60 messages.').waitFor();
  await page.getByText('No messages found.').waitFor();
  await visit(page, '#/dead-letters?destination=pump-2');
  await page.getByText('No dead letters found.').waitFor();

  state.team.role = 'viewer';
  await visit(page, '#/dead-letters/0-1');
  await page.reload();
  await page.locator('#read-only').waitFor();
  await row('lost/49').waitFor();
  equal('a read-only user is offered no changes', await page.getByRole('button', { name: /Replay|Discard/ }).count(), 0);
  state.team.role = 'administrator';
  await page.reload();
}

async function deletionsKeepMessages() {
  const { client_id: client, user } = state.clients.find((c) => c.queued && c.user && !c.clean_start);
  for (const [hash, button, number] of [[`#/clients/${id(client)}`, 'Delete session', '1,204'], ['#/bridges/hub', 'Remove', '120,331'], [`#/users/${user}`, 'Delete', '1,204']]) {
    await visit(page, hash);
    await confirmed(button, `${number} queued messages will be kept as dead letters.`, 'Cancel');
    state.deadLetterRoom = 1000;
    await confirmed(button, 'The broker will permanently delete some', 'Cancel');
    state.deadLetterRoom = undefined;
  }
}

async function traceAndConfig() {
  await visit(page, '#/trace');
  await page.getByRole('button', { name: 'Start' }).click();
  await page.getByText('enter a client identifier, topic filter or address').waitFor();
  await page.getByLabel('Topic filter').fill('plant/#');
  await page.getByRole('button', { name: 'Start' }).click();
  await page.getByText('plant/5').first().waitFor();
  await picture('trace-running');
  await page.getByRole('button', { name: 'Stop' }).click();
  await page.getByText('Stopped.').waitFor();
  // The screen's own question about the level is answered, late, with the level of before the choice.
  let release;
  const chosen = new Promise((resolve) => { release = resolve; });
  await page.route('**/log?*', async (route) => {
    const answer = await route.fetch();
    if (route.request().method() === 'GET') await chosen;
    else setTimeout(release, 0);
    await route.fulfill({ response: answer });
  });
  const asked = page.waitForRequest((request) => request.url().includes('/log?') && request.method() === 'GET');
  const answered = page.waitForResponse((response) => response.url().includes('/log?') && response.request().method() === 'GET');
  await visit(page, '#/config');
  await asked;
  await page.getByLabel('Log level').selectOption('debug');
  await page.getByText('Log level set to debug').waitFor();
  await answered;
  equal('the level', state.level, 'debug');
  equal('the choice', await page.getByLabel('Log level').inputValue(), 'debug');
  await page.unroute('**/log?*');
  await page.getByRole('button', { name: 'Reload configuration' }).click();
  await page.getByText('is not a number').waitFor();
  await picture('config-mistakes');
  await page.getByRole('button', { name: 'Log out' }).click();
  await page.getByLabel('Token').waitFor();
  await login(page, base, TOKEN);
}

const reloadScreen = () => checkReload(page, state, picture);

async function troubles() {
  await visit(page, '#/');
  state.gone = true;
  await page.getByText('Refresh failed: the broker is not responding').waitFor();
  await page.getByRole('heading', { name: 'Status unknown: the broker is not responding.' }).waitFor();
  check('nothing is green that is not known', (await page.locator('.good:visible').count()) === 0 && (await page.locator('main.stale').count()) === 1);
  await picture('trouble');
  state.gone = false;
  await page.locator('#trouble').waitFor({ state: 'hidden' });
  await page.locator('.headline.good').waitFor();
  await context.clearCookies();
  await page.getByLabel('Token').waitFor();
}

try {
  await page.goto(base);
  await page.getByLabel('Token').fill('wrong');
  await page.getByRole('button', { name: 'Log in' }).click();
  await page.getByText('invalid token').waitFor();
  await picture('login');
  await wellFormed(page, 'the login');
  await login(page, base, TOKEN);
  const parts = [everyScreen, headlines, pendingUpgrade, explained, liveTopics, clientsScreen, oneClient, retainedScreen, bridgesScreen, deadLettersScreen, deletionsKeepMessages, traceAndConfig, reloadScreen, troubles];
  for (const part of parts) if (!process.env.PARTS || process.env.PARTS.split(',').includes(part.name)) await part();
  check(`nothing went wrong beside:\n${wrong.join('\n')}`, wrong.length === 0);
  check('no markup of a client was read', (await page.title()) !== 'hacked');
  console.log(`ok: ${counted()} checks of the page`);
} finally {
  await close();
  server.closeAllConnections();
  server.close();
}
