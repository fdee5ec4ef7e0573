// The bridge form, the queue browser, gaps in plots and the Config page on the fake broker: `node tests/page/tasks.mjs [FOLDER]`.
import { check, equal, login } from './drive.mjs';
import { ODD, TOKEN } from './fake.mjs';
import { fixture } from './fixture.mjs';

const { page, state, base, main, button, row, label, answer, open, fill, sent, inspect, run } = await fixture(['401', '404', '422']);
const link = (name) => main.getByRole('link', { name, exact: true });
const same = (what, got, wanted) => equal(what, JSON.stringify(got), JSON.stringify(wanted));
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
  await fill({ Rules: 'a/#\nb/# out 0\n"c d" both retain=drop' });
  await main.getByText('Add a QoS to a/#, "c d" both retain=drop, as in').waitFor();
  await fill({ Name: 'cloud', Address: 'mqtt://one.example\nmqtt://two.example', Rules: 'a/# out 1\n\nb/# in 0', Password: '12345', 'MQTT version': '5' });
  await button('Test').click();
  await main.getByText('a bridge with this name already exists').waitFor();
  await fill({ Name: 'edge', 'Sample topic': 'a/1', 'Sample payload': ODD.markup });
  await addSetting('max_inflight', '10');
  await addSetting('exclude', '["a/x"]');
  await addSetting('server_name', '"7"');
  const settings = {
    address: ['mqtt://one.example', 'mqtt://two.example'], topics: ['a/# out 1', 'b/# in 0'], password: '12345', version: '5', max_inflight: 10, exclude: ['a/x'], server_name: '7',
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
    await fill({ Name: kind, Address: address, Rules: 'a/# out 1', 'Client identifier': 'unused', Kind: kind, ...values });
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

async function gaps() {
  await start();
  const segments = async (chart) => (await chart.locator('.line').getAttribute('d')).split('M').length - 1;
  const overview = page.getByRole('slider', { name: 'Connections' });
  await overview.locator('.gap').first().waitFor();
  equal('the overview breaks at each missing sample', await segments(overview), 5);
  await inspect('overview');

  const at = (seconds) => new Date(Date.UTC(2027, 0, 1, 12, 0, seconds)).toISOString();
  const message = (seconds) => ({ at: at(seconds), client_id: 'pump', is_will: false, qos: 0, retain: false, bytes: 2, payload_base64: btoa(String(20 + (seconds % 7))), node: 'n1', sparkplug: null });
  const responses = { null: [[0, 10, 20], null, 'a'], a: [[90, 100], { from: at(25), until: at(85) }, 'b'], b: [[], null, 'b'] };
  await page.route('**/topic-history/**', (route) => {
    const [times, gap, cursor] = responses[new URL(route.request().url()).searchParams.get('cursor')];
    return route.fulfill({ json: { messages: times.map(message), retained: null, cursor, gap, missing: [] } });
  });
  await open('#/topics/level', 'Messages may not have been recorded from');
  await main.locator('.gap text').getByText('Not recorded').waitFor();
  equal('the line of the topic', await segments(main.getByRole('slider')), 2);
  await inspect('topic-gap');
}

async function configuration() {
  await start();
  await open('#/config', 'durability');
  check('defaults and empty tables are hidden', !/workers|\[sys]/.test(await main.locator('.toml').innerText()));
  await inspect('config');
  await label('Show defaults').check();
  await main.getByText('presence = false').waitFor();
}

await run('everyday tasks', [createBridge, createSinks, editBridge, queues, offlineClient, gaps, configuration]);
