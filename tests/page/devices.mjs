// The dashboard on a real cluster of three nodes with 300 devices, seven alerts and 100,000 retained topics.
// `node tests/page/devices.mjs PROGRAM [NINE PORTS]`. `NIGHTJAR_PAGE_PICTURES` names a directory for a picture of each page.
import { execFile } from 'node:child_process';
import { promisify } from 'node:util';
import { browser, check, counted, equal, login, visit, watched, wellFormed } from './drive.mjs';
import { READ_TOKEN, TOKEN, client, publish, startCluster, subscribe, until } from './nodes.mjs';

const DEVICES = 300;
const TOPICS = 100_000;
const SILENT = 'sensor-217';
const MARKUP = '<img src=x onerror=alert(1)>';
const SPARKPLUG = 'spBv1.0/plant/NDATA/edge';
/** A metric named `rpm` with the integer value 21. */
const METRIC = Buffer.from([0x12, 0x07, 0x0a, 0x03, 0x72, 0x70, 0x6d, 0x50, 0x15]);

const [program, ...ports] = process.argv.slice(2);
const pictures = process.env.NIGHTJAR_PAGE_PICTURES;
const cluster = await startCluster(program, ports.map(Number), { bridges: ['hub', 'cloud', 'erp', 'lab', 'scada'], settings: '[sys]\npresence = true' });
const { nodes, base, ask } = cluster;
const { context, close } = await browser();
const { page, wrong } = await watched(context, base, ['401', '404', '502']);
const id = encodeURIComponent;
const row = (text) => page.getByRole('row').filter({ hasText: text });
const section = (title) => page.getByRole('navigation', { name: 'Main navigation' }).getByRole('link', { name: title });
const sensors = new Map();

/** The real time of an action depends on the machine, so it is printed and not asserted. */
async function timed(what, action) {
  const begin = Date.now();
  await action();
  console.log(`${what}: ${Date.now() - begin} ms`);
}

function report(name, round) {
  const reading = { timestamp: Date.now(), humidity: 40 + (round % 3), climate: { temperature: 21 + (round % 8) / 10 } };
  sensors.get(name).write(publish(`plant/${name.slice(7, 8)}/${name}`, JSON.stringify(reading), { qos: 0 }));
}

async function connectDevices() {
  await Promise.all(Array.from({ length: DEVICES }, async (_, number) => {
    const name = `sensor-${String(number).padStart(3, '0')}`;
    const packets = [subscribe(`commands/${name}`), publish(`state/${name}`, 'online', { retain: true })];
    sensors.set(name, await client(nodes[number % 3].mqtt, name, packets, { clean: number % 4 !== 0 }));
  }));
  await client(nodes[2].mqtt, 'press-1', [1, 2, 3, 4].map((n) => publish('hall/press/temp', String(n))));
  await client(nodes[0].mqtt, 'gateway-1', [publish('$delayed/5/lamp', 'off')]);
  await client(nodes[1].mqtt, MARKUP, [subscribe('plant/1/#'), publish(SPARKPLUG, METRIC, { retain: true }),
    publish(`odd/${MARKUP}`, JSON.stringify({ [MARKUP]: 1 }), { retain: true }), publish('collectd/load', '1797853936.991:3.57\0', { retain: true })]);
  let round = 0;
  setInterval(() => {
    round += 1;
    for (const name of sensors.keys()) if (name !== SILENT || round === 1) report(name, round);
  }, 1000);
}

async function firstScreen() {
  await page.setViewportSize({ width: 1366, height: 768 });
  const alerts = page.getByRole('list', { name: 'Alerts' }).getByRole('listitem');
  await until('there are seven alerts', async () => (await alerts.count()) === 7);
  await row('n3').waitFor();
  for (const alert of await alerts.all()) check('an alert takes one line', (await alert.boundingBox()).height < 30);
  const chart = page.getByRole('slider', { name: 'Messages in' });
  const box = await chart.boundingBox();
  check(`the traffic is on the first screen: ${JSON.stringify(box)}`, box.y + box.height <= 768);
  await alerts.getByText('The bridge hub is not connected').click();
  await alerts.getByText('bridge show hub').waitFor();
  await alerts.getByText('The bridge hub is not connected').click();

  await chart.locator('.u-over').hover();
  await page.locator('.chart time').filter({ hasText: /\d\d:\d\d:\d\d/ }).waitFor();
  await page.mouse.move(0, 0);
}

async function silentSensor() {
  await until('only one sensor is silent', async () => (await ask('clients?nodes=all&search=sensor&silent_seconds=6')).total === 1);
  await visit(page, '#/');
  await page.getByLabel('Find a client').fill('sensor');
  await page.keyboard.press('Enter');
  // The search alone puts it first.
  const first = page.locator('tbody tr').first();
  await first.filter({ hasText: SILENT }).waitFor();
  await page.getByRole('link', { name: `Open the list of ${DEVICES}` }).click();
  await page.getByLabel('Silent for more than').fill('0.1');
  await page.locator('.total').getByText('1', { exact: true }).waitFor();
  await first.getByRole('link', { name: SILENT }).click();
  await page.locator('.facts > div').filter({ hasText: 'Last message' }).getByText(/\d+ (s|min).* ago/).waitFor();
  await page.goBack();
  await page.getByLabel('Silent for more than').waitFor();
  equal('Back restores the filter', await page.getByLabel('Silent for more than').inputValue(), '0.1');

  await visit(page, '#/clients?search=sensor-100');
  await row('sensor-100').getByText(/^(1(\.\d)?\/s|\d\d\/min)$/).waitFor();
  sensors.get('sensor-101').destroy();
  sensors.delete('sensor-101');
  await page.getByRole('link', { name: 'Disconnected' }).click();
  await row('sensor-101').getByText('none', { exact: true }).waitFor();
}

async function numbersAgree() {
  const ctl = async (...words) => JSON.parse((await promisify(execFile)(program, ['ctl', '--config', nodes[1].config, '--json', ...words])).stdout);
  for (const [title, name, more] of [['Connected', 'clients', ['--all']], ['Persistent sessions', 'sessions', []],
    ['Subscriptions', 'subscriptions', ['--all']], ['Retained', 'retained', []]]) {
    await visit(page, '#/');
    const tile = page.locator('.tile').filter({ hasText: title }).locator('strong').filter({ hasText: /\d/ });
    const shown = await tile.innerText();
    await tile.click();
    const listed = await page.locator('.total').filter({ hasText: /\d/ }).innerText();
    const counts = [listed, (await ask(`${name}?nodes=all`)).total, (await ctl(name, 'list', ...more)).length, (await ctl('counts'))[name]];
    equal(`${title} in the list, the API and the two commands`, counts.join(), Array(4).fill(shown).join());
  }
}

async function sharedBacklog() {
  const worker = await client(nodes[1].mqtt, 'worker', [subscribe('$share/workers/jobs')], { clean: false });
  await until('the worker has subscribed', async () => (await ask('subscriptions?client=worker')).total === 1);
  worker.destroy();
  await client(nodes[0].mqtt, 'dispatcher', [1, 2, 3].map((n) => publish('jobs', String(n))));
  await visit(page, '#/');
  await page.locator('.tile').filter({ hasText: 'Queued' }).click();
  await row('$share/workers/jobs').getByText('3', { exact: true }).waitFor();
}

async function plotTemperature() {
  await section('Topics').click();
  await page.getByLabel('Search topics').fill('plant 142');
  await page.getByRole('link', { name: 'plant/1/sensor-142' }).click();
  const chart = page.getByRole('slider', { name: 'climate.temperature' });
  await until('four values are plotted', async () => (await chart.getAttribute('aria-valuemax')) >= 3);
  await chart.hover();
  check('the pointer selects a value', /: 21(\.\d)?$/.test(await chart.getAttribute('aria-valuetext')));
  await page.getByRole('button', { name: 'Difference' }).click();
  await page.locator('.payload del').filter({ hasText: '"temperature"' }).waitFor();
  await page.locator('.payload ins').filter({ hasText: '"temperature"' }).waitFor();
  await page.getByRole('table', { name: 'Messages' }).getByRole('link', { name: 'sensor-142' }).first().waitFor();
  await page.getByRole('table', { name: 'Subscriptions' }).getByRole('link', { name: MARKUP }).waitFor();
  await page.getByLabel('humidity').check();
  await page.reload();
  await page.getByRole('slider', { name: 'climate.temperature, humidity' }).waitFor();
  await page.goBack();
  await page.getByRole('heading', { name: 'Topics' }).waitFor();
  equal('Back restores the search', await page.getByLabel('Search topics').inputValue(), 'plant 142');
}

async function payloadsAndActions() {
  await visit(page, `#/topics/${id(SPARKPLUG)}`);
  await page.locator('.payload').filter({ hasText: '"name": "rpm"' }).waitFor();
  await page.getByRole('slider', { name: 'rpm' }).waitFor();
  await visit(page, `#/topics/${id('collectd/load')}`);
  await page.locator('.payload').filter({ hasText: '3.57<U+0000>' }).waitFor();
  await visit(page, `#/topics/${id(`odd/${MARKUP}`)}`);
  await page.getByRole('slider', { name: MARKUP }).waitFor();
  await wellFormed(page, 'a topic with markup in its name and fields');

  await visit(page, `#/topics/${id('lamp/1')}`);
  await page.getByLabel('Message', { exact: true }).fill('on');
  await page.getByLabel('Retain', { exact: true }).check();
  await page.getByRole('button', { name: 'Publish' }).click();
  await page.locator('.payload').getByText('on', { exact: true }).waitFor();
  await page.getByRole('link', { name: 'Retained message' }).waitFor();
  await until('the stored and the recorded message are one row', async () => (await page.getByRole('button', { name: 'Show', exact: true }).count()) === 1);
  await page.getByRole('button', { name: 'Delete retained', exact: true }).click();
  await page.getByRole('dialog').getByRole('button', { name: 'Delete' }).click();
  await page.getByText('Deleted.').waitFor();
  equal('the retained message is deleted', (await ask('retained?filter=lamp/1')).total, 0);
}

async function traceOnAnotherNode() {
  await visit(page, '#/trace?client=sensor-005');
  await page.getByRole('button', { name: 'Start' }).click();
  await page.getByRole('list', { name: 'Events' }).getByText('n3', { exact: true }).first().waitFor();
}

async function largeTree() {
  const packets = Array.from({ length: TOPICS }, (_, n) => publish(`fleet/${n < TOPICS / 2 ? `site-${n % 50}` : 'flat'}/unit-${n}`, String(n), { qos: 0, retain: true }));
  await client(nodes[0].mqtt, 'loader', [Buffer.concat(packets)]);
  await until('the topics are stored', async () => (await ask('retained?filter=fleet/%23&limit=1')).total === TOPICS, 180);
  await timed('the top level', async () => {
    await visit(page, '#/topics');
    await row('fleet').getByText('100,000 topics').waitFor();
  });
  await page.getByRole('button', { name: 'Expand fleet', exact: true }).click();
  await timed('a branch of 50,000 topics', async () => {
    await page.getByRole('button', { name: 'Expand fleet/flat' }).click();
    await row('unit-50099').waitFor();
  });
  await page.getByRole('button', { name: 'Next 100' }).click();
  await row('unit-50100').getByRole('link').click();
  await page.locator('.payload').getByText('50100').waitFor();
  await page.goBack();
  await page.getByRole('heading', { name: 'Topics' }).waitFor();
  await row('unit-50199').waitFor();
  check('the page has only the rows of its open branches', (await page.getByRole('row').count()) < 200);
  await timed('a search', async () => {
    await page.getByLabel('Search topics').fill('unit-43210');
    await row('fleet/site-10/unit-43210').waitFor();
  });
}

async function everyPage() {
  const pages = [
    ['overview', '#/', 'n3'], ['clients', '#/clients?search=sensor&sort=last_message_at', SILENT], ['client', `#/clients/${SILENT}`, 'Keep alive'], ['disconnected', '#/disconnected', 'sensor-101'],
    ['sessions', '#/sessions', 'sensor-000'], ['subscriptions', '#/subscriptions', 'sensor-000'], ['tree', '#/topics?open=plant&open=plant/1&open=spBv1.0', 'sensor-102'],
    ['topic', `#/topics/${id('plant/1/sensor-142')}?field=climate.temperature`, 'humidity'], ['retained', '#/retained?filter=state/%23', 'sensor-000'],
    ['message', `#/retained/${id('state/sensor-000')}`, 'online'], ['console', '#/console', 'Publish'], ['search', '#/explain?about=sensor-21', SILENT],
    ['explain', '#/explain?about=hall/press/temp', 'press-1'],
    ['trace', '#/trace', 'Start'], ['alerts', '#/alerts', 'hub'], ['nodes', '#/nodes', 'n3'], ['node', '#/nodes/n2', 'Journal size'], ['bridges', '#/bridges', 'scada'],
    ['bridge', '#/bridges/hub', 'Not connected since'], ['config', '#/config', '[admin]'], ['users', '#/users', 'No users'], ['roles', '#/roles', 'No roles'],
  ];
  for (const [name, hash, text] of pages) {
    await visit(page, hash);
    await page.locator('main').filter({ hasText: text }).waitFor();
    if (pictures && name === 'topic') await until('there are values to show', async () => (await page.getByRole('slider').getAttribute('aria-valuemax')) >= 12);
    for (const [width, height] of [[1366, 768], [390, 844]]) {
      await page.setViewportSize({ width, height });
      await wellFormed(page, `${name} at ${width}`);
      for (const link of await page.locator('#nav a, #menu, #logout').all()) {
        const box = await link.boundingBox();
        check(`the navigation of ${name} is on the screen at ${width}`, !box || box.x + box.width <= width);
      }
      if (name === 'clients') check('50 clients take few screens', (await page.locator('main').boundingBox()).height < 4 * 844);
      for (const colorScheme of pictures ? ['dark', 'light'] : []) {
        await page.emulateMedia({ colorScheme });
        await page.screenshot({ path: `${pictures}/${name}-${width}-${colorScheme}.png`, animations: 'disabled' });
      }
    }
  }
  await page.setViewportSize({ width: 1366, height: 768 });
}

async function clearedAlertAndFailedNode() {
  await fetch(`${base}api/v1/bridges/lab`, { method: 'DELETE', headers: { authorization: `Bearer ${TOKEN}` } });
  await visit(page, '#/alerts');
  await row('The bridge lab is not connected').locator('[data-label=Cleared]').getByText(/^20\d\d-/).waitFor();
  nodes[2].process.kill('SIGKILL');
  await visit(page, '#/nodes/n3');
  await page.getByText('nightjar ctl cluster replace n3').waitFor();
  await page.getByText('Last contact').waitFor();
  await page.getByRole('button', { name: 'Log out' }).click();
  await page.getByLabel('Token').waitFor();
  equal('forms on the login page', await page.locator('form').count(), 1);
}

async function readOnly() {
  await login(page, base, READ_TOKEN);
  await visit(page, `#/topics/${id('state/sensor-000')}`);
  await page.getByText('Read-only', { exact: true }).waitFor();
  await page.locator('.payload').getByText('online').waitFor();
  equal('a read-only user is offered no changes', await page.getByRole('button', { name: /Delete|Publish/ }).count(), 0);
}

let status = 1;
try {
  await cluster.ready();
  await connectDevices();
  await login(page, base, TOKEN);
  const parts = [firstScreen, silentSensor, numbersAgree, sharedBacklog, plotTemperature, payloadsAndActions, traceOnAnotherNode, everyPage, largeTree, clearedAlertAndFailedNode, readOnly];
  for (const part of parts) await timed(part.name, part);
  check(`the browser reported no errors:\n${wrong.join('\n')}`, wrong.length === 0);
  console.log(`ok: ${counted()} checks of the page with ${DEVICES} devices`);
  status = 0;
} catch (error) {
  console.error(error, wrong, (await page.locator('body').innerText().catch(() => '')).slice(0, 3000));
  cluster.printLogs();
} finally {
  await close();
  cluster.stop(status !== 0 && process.env.KEEP);
}
process.exit(status);
