// The bridge form, the queue browser, the overview and the smaller pages on the fake broker: `node tests/page/tasks.mjs [FOLDER]`.
import { isDeepStrictEqual } from 'node:util';
import { check, equal, login } from './drive.mjs';
import { ODD, TOKEN } from './fake.mjs';
import { fixture } from './fixture.mjs';

const { page, state, base, main, button, row, label, answer, open, fill, sent, inspect, run } = await fixture(['401', '404', '422']);
const link = (name) => main.getByRole('link', { name, exact: true });
const same = (what, got, wanted) => check(`${what}: ${JSON.stringify(got)}`, isDeepStrictEqual(got, wanted));
const currentTab = (name) => page.locator('#subnav [aria-current]').filter({ hasText: name }).waitFor();

async function start() {
  await page.goto('about:blank');
  await page.context().clearCookies();
  await login(page, base, TOKEN);
}

async function addSetting(key, value) {
  await button('Add a setting').click();
  await label('Setting').last().fill(key);
  await label('Value').last().fill(value);
}

async function createBridge() {
  await start();
  await open('#/bridges/cloud', 'about 12 min');
  await main.getByText('raise bridges.cloud.catch_up_rate').waitFor();
  await open('#/bridges', 'night-shift');
  await inspect('bridges');
  await link('New bridge').click();
  await fill({ Name: 'cloud', Address: 'mqtt://one.example\nmqtt://two.example', 'Topic filter': 'a/#', Password: '12345', 'MQTT version': '5' });
  await button('Add a rule').click();
  const rule = main.getByRole('group', { name: 'Rule' }).last();
  await rule.getByLabel('Topic filter').fill('b "c"/#/d');
  await rule.getByLabel('Direction').selectOption('in');
  await rule.getByLabel('QoS').selectOption('0');
  await rule.getByText('its messages are dropped during an outage').waitFor();
  await rule.getByLabel('Remote prefix').fill('far/');
  await rule.getByLabel('Clear retain').check();
  await button('Test').click();
  await main.getByText('a bridge with this name already exists').waitFor();
  await fill({ Name: 'edge', 'Sample topic': 'a/1', 'Sample payload': ODD.markup });
  await button('Create bridge').click();
  await rule.getByText('# must be the last topic level').waitFor();
  const invalid = main.locator('[aria-invalid]:focus');
  equal('the invalid field has the focus', await invalid.inputValue(), 'b "c"/#/d');
  await inspect('bridge-invalid');
  await invalid.fill('b "c"/#');
  equal('marks after the correction', await main.locator('[aria-invalid], .invalid').count(), 0);
  await addSetting('max_inflight', '10');
  await addSetting('exclude', '["a/x"]');
  await addSetting('server_name', '"7"');
  const settings = {
    address: ['mqtt://one.example', 'mqtt://two.example'], topics: ['a/# out 1', '"b \\"c\\"/#" in 0 "" far/ retain=drop'], password: '12345', version: '5', max_inflight: 10, exclude: ['a/x'], server_name: '7',
  };
  same('a test sends nothing by default', (await sent('Test', 'POST')).postDataJSON(), { settings, topic: 'a/1', payload: ODD.markup, send: false });
  await label('Preview').getByText(ODD.markup).waitFor();
  await main.getByText('No message was sent.').waitFor();
  await inspect('bridge-new');
  await label('Send the sample to the remote').check();
  equal('a test that sends', (await sent('Test and send', 'POST')).postDataJSON().send, true);
  await main.getByText('The remote accepted the message.').waitFor();

  await addSetting(ODD.markup, '1');
  await button('Create bridge').click();
  await main.locator('.mistakes').getByText(`${ODD.markup}: unknown setting`).waitFor();
  equal('the invalid setting', await invalid.inputValue(), ODD.markup);
  await label('Setting').last().fill('version');
  await button('Create bridge').click();
  await main.getByText('version is set twice').waitFor();
  await label('Value').last().fill('');
  same('the new bridge', (await sent('Create bridge', 'PUT')).postDataJSON(), settings);
  await main.getByText('Inbound: rejected').waitFor();
  equal('Undo changes for a bridge that is not in the file', await button('Undo changes').count(), 0);
}

async function createSinks() {
  await start();
  for (const [kind, address, values, expected] of [
    ['postgres', 'postgres://nightjar@db.example/plant', { Table: 'readings' }, { table: 'readings' }],
    ['kafka', 'kafka://one.example/plant', { Compression: 'lz4' }, { compression: 'lz4' }],
    ['influx', 'https://influx.example/api/v2/write', { 'API token': 'secret' }, { token: 'secret' }],
    ['http', 'https://hooks.example/private', { Headers: 'X-Site: plant7' }, { headers: ['X-Site: plant7'] }],
  ]) {
    await open('#/bridge-form', 'New bridge or sink');
    // The address survives the change of kind, and the MQTT setting does not.
    await fill({ Name: kind, Address: address, 'Topic filter': 'a/#', 'Client identifier': 'unused', Kind: kind, ...values });
    await inspect(`bridge-new-${kind}`);
    same(kind, (await sent('Create bridge', 'PUT')).postDataJSON(), { ...(kind === 'influx' && { format: 'influx' }), address: [address], topics: ['a/# out 1'], ...expected });
    await main.getByText('Dropped: queue full').waitFor();
    check(`${kind} shows nothing inbound`, !/Inbound|Bytes in|Echoed/.test(await main.innerText()));
  }
  state.bridgeTest = { error: ODD.markup, credentials_checked: false, outcome: 'unmatched', preview: 'no rule', sent: false };
  await label('Use the oldest queued message as the sample').check();
  same('a test of the saved settings', (await sent('Test', 'POST')).postDataJSON(), { queued: true, send: false });
  await main.getByText(`Failed: ${ODD.markup}`).waitFor();
  await main.getByText('No rule matches this message').waitFor();
  state.bridgeTest = null;
  await inspect('bridge-sink');

  await link('Edit').click();
  await fill({ Address: 'https://other.example/***' });
  await button('Save changes').click();
  await main.getByText('Address: replace *** with the hidden text').waitFor();
}

async function editBridge() {
  await start();
  await open('#/bridges/cloud', 'MQTT 5');
  await link('Edit').click();
  await button('Save changes').click();
  await main.getByText('There are no changes to save.').waitFor();
  await currentTab('Bridges');
  equal('a secret is not filled in', await label('Password').inputValue(), '');
  equal('an uncommon setting', await label('Setting').inputValue(), 'keep_alive');
  await inspect('bridge-edit');
  await fill({ 'User name': '', Filter: 'payload.level > 2', Value: '' });
  await addSetting('clean_start', 'true');
  same('only the changes are sent', (await sent('Save changes', 'PATCH')).postDataJSON(), { username: 'none', filter: 'payload.level > 2', keep_alive: null, clean_start: true });
  await button('Undo changes').waitFor();
  await link('Edit').click();
  equal('the prefix of a rule', await label('Remote prefix').first().inputValue(), 'plant7/');
  await label('QoS').last().selectOption('2');
  same('only the changed rule is rewritten', (await sent('Save changes', 'PATCH')).postDataJSON(), { topics: ['"sensors/#" out 1 "" "plant7/"', 'commands/# in 2 "" plant7/'] });
  await button('Undo changes').waitFor();
  await open('#/bridge-form/nobody', 'Bridge not found.');
}

async function queues() {
  await start();
  await open('#/clients/plant-017', 'waiting/4');
  await main.locator('.facts').getByRole('link', { name: ODD.markup }).waitFor();
  await inspect('client');
  await link('Browse the queue (120)').click();
  await main.getByText('1 to 50 of 120').waitFor();
  await row('(binary)').getByText(ODD.markup).waitFor();
  await inspect('queue');
  await button('Next').click();
  // The payload of this message is beyond the first page with payloads.
  await button('Show', row('waiting/95')).click();
  await page.getByRole('dialog').getByText('"sequence": 95').waitFor();
  await inspect('queue-message');
  await answer('Close');
  await page.route('**/messages?*payloads=true*', (route) => route.fulfill({ json: { items: [], next: null, total: 0 } }), { times: 1 });
  await button('Show', row('waiting/95')).click();
  await main.getByText('This message has left the queue.').waitFor();

  await open('#/bridges/hub', 'Outbound queue');
  await link('Browse the queue').click();
  await row('"queue":"$bridge/hub"').first().waitFor();
  state.sharedQueues = [{ filter: '$share/workers/plant/#', queued: 120 }];
  await open('#/sessions', '$share/workers/plant/#');
  await inspect('sessions');
  await row('$share/workers').getByRole('link', { name: '120' }).click();
  await row('"queue":"$share/workers/plant/#"').first().waitFor();
  await open('#/sessions', 'plant-017');
  await row('plant-017').getByRole('link', { name: '1,204' }).click();
  await row('"queue":"plant-017"').first().waitFor();
  for (const name of [ODD.dots, ODD.path]) await open(`#/queues/${encodeURIComponent(name)}`, `"queue":"${name}"`);
  await open('#/queues/nobody', 'There is no stored queue of this name.');
}

async function offlineClient() {
  await start();
  await page.route('**/sessions/away', (route) => route.fulfill({ json: { client_id: 'away', connected: false, queued: 120, queued_bytes: 900, subscriptions: [] } }));
  for (const [id, text, tab] of [['away', 'waiting/4', 'Sessions'], ['gone', 'has no persistent session', 'Disconnected'], ['plant-003', 'Keep alive', /^Connected/]]) {
    await open(`#/clients/${id}`, text);
    await currentTab(tab);
  }
}

async function charts() {
  await start();
  const chart = page.getByRole('slider', { name: 'Connections' });
  await chart.locator('.gap').first().waitFor();
  equal('the overview has a gap for each missing sample', await chart.locator('.gap').count(), 4);
  equal('marks', await chart.locator('.marked').count(), 2);
  await inspect('overview');
  await chart.press('+');
  await main.locator('[aria-label="Messages in"][aria-valuemax^="17"]').waitFor();
  await button('Reset zoom').click();
  await main.locator('[aria-label="Messages in"][aria-valuemax="355"]').waitFor();
}

/** A standalone broker whose only client is a bridge. */
async function emptyBroker() {
  await start();
  const { clients } = state;
  state.clients = [{ ...clients[0], client_id: '$bridge/cloud', node: null, clean_start: false }];
  await page.route('**/api/v1/nodes', async (route) => route.fulfill({ json: [{ ...(await (await route.fetch()).json())[0], name: null }] }));
  await page.route('**/api/v1/counts', (route) => route.fulfill({ json: { clients: state.clients.length, sessions: 1, subscriptions: 0, retained: 0, queued: 0, shared_queues: [] } }));
  await page.reload();
  await main.getByText('mqtts://127.0.0.1:8883 or wss://127.0.0.1:8883 needs a login.').waitFor();
  await main.getByText('mosquitto_pub -h 127.0.0.1 -p 1883 -u USER -P PASSWORD -t').waitFor();
  await main.getByText('docs/getting-started.md').waitFor();
  await inspect('overview-empty');
  await open('#/clients', 'No connected clients found.');
  equal('Copy as CSV for an empty list', await button('Copy as CSV').count(), 0);
  await open('#/sessions', 'Bridge cloud');
  equal('the link of a bridge’s session', await link('Bridge cloud').getAttribute('href'), '#/bridges/cloud');
  equal('Node columns', await main.getByRole('columnheader', { name: 'Node' }).count(), 0);
  await open('#/', 'Connect a device');
  state.clients = clients;
  await main.getByText('Connect a device').waitFor({ state: 'hidden' });
  await page.goto('about:blank');
  await page.unrouteAll({ behavior: 'ignoreErrors' });
  await start();
  await open('#/sessions', 'plant-017');
  await main.getByRole('columnheader', { name: 'Node' }).waitFor();
}

async function backups() {
  await start();
  state.mode = 'down';
  await open('#/backups', 'every 6 h');
  await row('n2').getByText(ODD.markup).waitFor();
  await row('n3').getByText('does not answer').waitFor();
  await inspect('backups');
  state.mode = 'good';
}

async function delayed() {
  await start();
  await open('#/delayed', 'lamp/hall');
  await inspect('delayed');
  await button('Cancel', row('lamp/hall')).click();
  await answer('Delete message');
  await main.getByText('Cancelled the message.').waitFor();
  same('the remaining messages', state.delayed, [ODD.markup]);
}

async function phone() {
  await start();
  await page.setViewportSize({ width: 760, height: 740 });
  await open('#/alerts', 'was rejected');
  equal('lines of the severity', await main.getByText('warning', { exact: true }).evaluate((cell) => getComputedStyle(cell).whiteSpace), 'nowrap');
  await page.setViewportSize({ width: 360, height: 740 });
  await open('#/audit', 'delete session');
  check('the header has three rows', (await page.getByRole('banner').boundingBox()).height < 125);
  const tab = await page.locator('#subnav [aria-current]').boundingBox();
  check('the current page is scrolled into view', tab.x + tab.width <= 361);
  await button('Menu', page).click();
  await button('Log out', page).waitFor();
  await page.getByLabel('Find a client').waitFor();
  await inspect('phone-menu');
}

async function configuration() {
  await start();
  await open('#/config', 'durability');
  check('defaults and empty tables are hidden', !/workers|\[sys]/.test(await main.locator('.toml').innerText()));
  await inspect('config');
  await label('Show defaults').check();
  await main.getByText('presence = false').waitFor();
}

await run('everyday tasks', [createBridge, createSinks, editBridge, queues, offlineClient, charts, emptyBroker, backups, delayed, phone, configuration]);
