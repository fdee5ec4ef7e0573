// Topic history, streams and replays on a real cluster, with each API request sent to the next node.
// `node tests/page/streams.mjs PROGRAM [NINE PORTS]`. `NIGHTJAR_PAGE_PICTURES` names a directory for screenshots.
import { readFileSync } from 'node:fs';
import { browser, check, counted, equal, login, visit, watched, wellFormed } from './drive.mjs';
import { READ_TOKEN, TOKEN, client, publish, startCluster, until } from './nodes.mjs';

const READINGS = 3000;
const SPIKE = 950;
const MARKUP = '<img src=x onerror=alert(1)>';
const OVEN = 'plant/oven';
const ODD_TOPIC = `plant/${MARKUP}`;
const SETTINGS = `
[streams.plant]
topics = ["plant/#"]
[bridges.hub]
address = "mqtt://127.0.0.1:1"
topics = ["plant/# out 1"]
queue_messages = 1000`;

const [program, ...ports] = process.argv.slice(2);
const pictures = process.env.NIGHTJAR_PAGE_PICTURES;
const cluster = await startCluster(program, ports.map(Number), { bridges: [], settings: SETTINGS });
const { nodes, base, ask } = cluster;
const { context, close } = await browser({ viewport: { width: 1280, height: 900 }, timezoneId: 'Asia/Kolkata' });
const { page, wrong } = await watched(context, base, ['401', '404', '422']);
const main = page.locator('main');
const history = main.getByRole('region', { name: 'History' });
const button = (name, within = main) => within.getByRole('button', { name, exact: true });
const label = (text) => main.getByLabel(text, { exact: true });
const rows = (table) => main.getByRole('table', { name: table, exact: true }).locator('tbody tr');
const streamRow = (name) => rows('Streams').filter({ has: page.getByText(name, { exact: true }) });
const answer = (name) => button(name, page.getByRole('dialog')).click();
const openTopic = (topic) => visit(page, `#/topics/${encodeURIComponent(topic)}`);
const scale = async () => Number((await history.getByRole('slider').getAttribute('aria-description')).split(' ').at(-1));
const onEveryNode = (what, path, holds) => until(what, async () => (await Promise.all(nodes.map(async ({ admin }) => {
  const response = await fetch(`http://127.0.0.1:${admin}/api/v1/${path}`, { headers: { authorization: `Bearer ${TOKEN}` } });
  return holds(await response.json());
}))).every(Boolean));

async function inspect(name) {
  for (const width of [360, 1280]) {
    await page.setViewportSize({ width, height: 900 });
    // A plot is redrawn for the new width in the next frame.
    await page.evaluate(() => new Promise((drawn) => { window.scrollTo(0, 0); requestAnimationFrame(() => requestAnimationFrame(drawn)); }));
    await wellFormed(page, `${name} at ${width}`);
    if (pictures) await page.screenshot({ path: `${pictures}/${name}-${width}.png`, fullPage: true });
  }
}

async function record() {
  await onEveryNode('the stream exists', 'streams/plant', (stream) => stream.state === 'recording');
  const reading = (number) => JSON.stringify({ humidity: 40, temperature: number === 1777 ? SPIKE : 20 + (number % 10) / 10 });
  const readings = Array.from({ length: READINGS }, (_, number) => publish(OVEN, reading(number)));
  await client(nodes[0].mqtt, 'oven', [...readings, publish(ODD_TOPIC, MARKUP), publish(ODD_TOPIC, JSON.stringify({ [MARKUP]: 1 }))]);
  await onEveryNode('the messages are recorded', 'streams/plant', (stream) => stream.messages === READINGS + 2);
}

async function plotAndMessages() {
  await openTopic(OVEN);
  await main.getByText('1 to 10 of 3,000').waitFor();
  await main.getByText(/^Stored .* ago/).waitFor();
  await history.getByRole('slider', { name: 'temperature' }).waitFor();
  check('the scale includes the spike', (await scale()) >= SPIKE);
  await button('Older').click();
  await main.getByText('11 to 20 of 3,000').waitFor();
  await rows('Messages').first().getByText('"temperature":20.9').waitFor();
  await button('Newer').click();
  await main.getByText('1 to 10 of 3,000').waitFor();

  const [download] = await Promise.all([page.waitForEvent('download'), button('Download CSV').click()]);
  const lines = readFileSync(await download.path(), 'utf8').trim().split('\n');
  equal('lines of CSV', lines.length, READINGS + 1);
  equal('spikes in the CSV', lines.filter((line) => line.includes(`:${SPIKE}}`)).length, 1);

  await label('Range').selectOption('All');
  await main.getByText(/^1 to 10 of/).waitFor();
  await inspect('history');
  await label('humidity').check();
  await label('temperature').uncheck();
  check('the scale follows the field', (await scale()) < 100);

  await label('Range').selectOption('Custom');
  await label('From').fill('2020-01-02T08:00');
  await label('To').fill('2020-01-01T08:00');
  await button('Apply').click();
  await history.getByText('“From” must be before “To”').waitFor();
  await label('To').fill('2020-01-03T08:00');
  await button('Apply').click();
  await main.getByText('No messages in this range.').waitFor();
  await page.waitForURL(/from=2020-01-02T02%3A30.*to=2020-01-03T02%3A30/);
  await page.reload();
  await history.getByText('Not recorded').waitFor();
  equal('the range after a reload', await label('From').inputValue(), '2020-01-02T08:00');
  await inspect('history-custom');
}

/** A broker takes days to record a week, and seconds of reading to return a cursor, so these responses are made up. */
async function cursors() {
  const [to, bucket] = [Date.now(), 1_209_600];
  const from = to - 500 * bucket;
  const part = (first, last, next) => ({
    stream: 'plant', from: new Date(from).toISOString(), to: new Date(to).toISOString(), bucket_ms: bucket, messages: last - first, next,
    series: [{ field: 'humidity', points: Array.from({ length: last - first }, (_, i) => [from + (first + i) * bucket, first + i === 400 ? 90 : 20 + 5 * Math.sin(i / 11)]) }],
  });
  await page.route('**/stream-plot/**', (route) => route.fulfill({ json: route.request().url().includes('cursor=rest') ? part(300, 500, null) : part(0, 200, 'rest') }));
  await label('Range').selectOption('Last week');
  await main.getByText(/^1 to 10 of 400/).waitFor();
  check('the scale includes the second part', (await scale()) >= 90);
  await history.getByText('No messages').waitFor();
  await inspect('history-week');
  await page.unroute('**/stream-plot/**');
}

async function markup() {
  await openTopic(ODD_TOPIC);
  await history.getByRole('slider', { name: MARKUP }).waitFor();
  await button('Show', rows('Messages').last()).click();
  await main.locator('.payload').getByText(MARKUP, { exact: true }).waitFor();
  await inspect('history-markup');
}

/** The page receives each of these messages twice: live, and from the stream. */
async function liveAndStored() {
  await openTopic('plant/belt');
  await main.getByText('Waiting for the next message.').waitFor();
  await client(nodes[1].mqtt, 'belt', Array.from({ length: 25 }, (_, number) => publish('plant/belt', String(number))));
  await onEveryNode('the messages are recorded', 'streams/plant', (stream) => stream.messages === READINGS + 27);
  await main.getByText('1 to 10 of 25').waitFor();
  await page.reload();
  for (const first of [0, 10]) {
    await main.getByText(`${first + 1} to ${first + 10} of 25`).waitFor();
    const listed = await rows('Messages').locator('[data-label=Payload]').allTextContents();
    equal('each message is listed once', listed.join(), Array.from({ length: 10 }, (_, index) => 24 - first - index).join());
    await button('Older').click();
  }

  await visit(page, '#/streams');
  await streamRow('plant').getByRole('link').click();
  await label('Topic filter').fill(ODD_TOPIC);
  await main.getByText('1 to 2', { exact: true }).waitFor();
  await inspect('stream-messages');
  await main.getByRole('link', { name: ODD_TOPIC }).first().click();
  await main.getByText('1 to 2 of 2').waitFor();
}

async function startRecording() {
  await openTopic('yard/gate');
  await button('Record this topic').click();
  await history.getByText('store every message on yard/gate').waitFor();
  await inspect('record');
  await label('Maximum age').fill('soon');
  await button('Start recording').click();
  await history.getByText(/Failed: .*max_age/).waitFor();
  await label('Maximum age').fill('7d');
  await button('Start recording').click();
  await history.getByText('The stream yard-gate records this topic').waitFor();
  await client(nodes[1].mqtt, 'gate', [publish('yard/gate', '1'), publish('yard/gate', '0')]);
  await onEveryNode('the messages are recorded', 'streams/yard-gate', (stream) => stream.messages === 2);
  await main.getByText('1 to 2 of 2').waitFor();

  await openTopic('yard/lamp');
  await button('Record this topic').click();
  await label('Name').fill('yard-gate');
  await button('Start recording').click();
  await history.getByText('a stream with this name already exists').waitFor();
  equal('the topics of the existing stream', (await ask('streams/yard-gate')).topics.join(), 'yard/gate');
}

async function manage() {
  await visit(page, '#/streams');
  await streamRow('plant').getByText('3,027').waitFor();
  equal('buttons of a configured stream', await streamRow('plant').getByRole('button').count(), 0);
  await button('New stream').click();
  await label('Name').fill('second');
  await label('Topic filters').fill(`${OVEN}\n${MARKUP}/#`);
  await button('Start recording').click();
  await streamRow('second').getByText(MARKUP).waitFor();

  const gate = streamRow('yard-gate');
  await button('Edit', gate).click();
  await label('Maximum size').fill('1MB');
  await button('Save').click();
  await main.getByText('yard-gate: The lowered limits apply at').waitFor();
  await button('Edit', gate).click();
  await inspect('streams');
  await button('Cancel').click();
  for (const [action, confirmation, outcome] of [
    ['Apply lowered limits now', 'Apply', 'Applied the limits.'], ['Stop', 'Stop', 'Stopped the stream'], ['Resume', 'Resume', 'Resumed the stream'],
  ]) {
    await button(action, gate).click();
    await answer(confirmation);
    await main.getByText(outcome).waitFor();
  }
  await onEveryNode('the stream has its new limit', 'streams/yard-gate', (stream) => stream.state === 'recording' && stream.max_bytes === 1e6);
  await button('Remove', gate).click();
  await page.getByRole('dialog').getByText('2 messages will be permanently deleted.').waitFor();
  await answer('Remove');
  await gate.waitFor({ state: 'detached' });

  await openTopic(OVEN);
  await main.getByText('1 to 10 of 3,000').waitFor();
  await label('Stream').selectOption('second');
  await main.getByText('No messages in this range.').waitFor();
}

async function replay() {
  await visit(page, '#/streams');
  await label('Destination').selectOption('hub');
  await label('Stream').selectOption('plant');
  await label('Topic filter').fill('plant/#');
  await button('Preview').click();
  await main.getByText('3,027 messages of the stream plant').waitFor();
  await label('Topic filter').fill(ODD_TOPIC);
  equal('a changed selection needs a new preview', await button('Start replay').count(), 0);
  const [preview] = await Promise.all([page.waitForResponse('**/replays/preview'), button('Preview').click()]);
  await main.getByText(/^2 messages of the stream plant/).waitFor();
  await inspect('replay-preview');
  const [request] = await Promise.all([page.waitForRequest((one) => one.method() === 'POST'), button('Start replay').click()]);
  const period = ({ stream, from, to }) => `${stream} ${from} ${to}`;
  equal('the replay has the period of the preview', period(request.postDataJSON()), period(await preview.json()));
  await main.getByText('Started the replay.').waitFor();

  // The remote is down and the queue is full, so this replay cannot finish.
  const waiting = rows('Replays').filter({ hasText: MARKUP });
  await waiting.getByText('Running').waitFor();
  await inspect('replay-running');
  await button('Cancel', waiting).click();
  await answer('Cancel replay');
  await waiting.getByText('Cancelled').waitFor();

  await label('Destination').selectOption('A client’s session');
  await label('Client ID').fill('nobody');
  await button('Preview').click();
  await main.getByText('no client with this ID has a persistent session').waitFor();
}

async function viewer() {
  await page.goto('about:blank');
  await context.clearCookies();
  await login(page, base, READ_TOKEN);
  await visit(page, '#/streams');
  await streamRow('second').waitFor();
  await rows('Replays').first().waitFor();
  equal('buttons for a viewer', await main.getByRole('button').count(), 0);
  await openTopic('yard/lamp');
  await history.getByText('Ask an administrator').waitFor();
  equal('buttons for a viewer', await button('Record this topic').count(), 0);
}

try {
  await cluster.ready();
  await record();
  let turn = 0;
  await context.route(/\/api\/v1\/(stream|replay)/, async (route) => {
    const target = new URL(route.request().url());
    turn += 1;
    target.port = nodes[turn % nodes.length].admin;
    // Like a proxy, keep the host that the browser asked for. A navigation can end the request early.
    const headers = { ...await route.request().allHeaders(), host: new URL(base).host };
    await route.fetch({ url: target.href, headers }).then((response) => route.fulfill({ response })).catch(() => route.abort().catch(() => {}));
  });
  await login(page, base, TOKEN);
  for (const part of [plotAndMessages, cursors, markup, liveAndStored, startRecording, manage, replay, viewer]) await part();
  check(`the browser reported no errors:\n${wrong.join('\n')}`, wrong.length === 0);
  console.log(`ok: ${counted()} checks of history, streams and replays`);
} catch (error) {
  console.error((await page.locator('body').innerText().catch(() => '')).slice(0, 3000), wrong);
  cluster.printLogs();
  process.exitCode = 1;
  console.error(error);
} finally {
  await close();
  cluster.stop();
}
// The MQTT clients are still connected.
process.exit();
