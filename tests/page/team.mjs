// A team's use of the dashboard over HTTPS, on three nodes behind the manual's round-robin HAProxy:
// `node tests/page/team.mjs PROGRAM PORTS...`. It takes ten ports: nine for the nodes, and the last for HAProxy.
// HAPROXY names the HAProxy program, PICTURES names a folder for screenshots, and PORT fixes the port of the webhook.
import { execFileSync, spawn } from 'node:child_process';
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:http';
import { get } from 'node:https';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { connected } from './console.mjs';
import { browser, check, counted, equal, login, visit, watched, wellFormed } from './drive.mjs';
import { TOKEN, client, publish, startCluster, subscribe, until } from './nodes.mjs';

const ACCOUNT = 'oncall';
const PASSWORD = 'a-password-for-tests';
const MARKUP = '<b>bold</b><img src=x>';
const SESSIONS = ['before <b>the failure</b>', 'after-the-failure'];

const [program, ...portArguments] = process.argv.slice(2);
const ports = portArguments.map(Number);
if (ports.length !== 10) throw new Error('usage: team.mjs PROGRAM PORTS..., with ten ports');
const proxyPort = ports.pop();
const base = `https://127.0.0.1:${proxyPort}/`;
const folder = mkdtempSync(join(tmpdir(), 'nightjar-page-team-'));
const file = (name) => join(folder, name);
let cluster, proxy, page, context, closeBrowser;
let wrong = [];
let proxyLog = '';

/** The requests that the sink and the alert webhook have sent. */
const received = [];
const remote = createServer((incoming, response) => {
  const chunks = [];
  incoming.on('data', (chunk) => chunks.push(chunk)).on('end', () => {
    received.push({ url: incoming.url, headers: incoming.headers, body: Buffer.concat(chunks).toString() });
    response.writeHead(204).end();
  });
});
const remoteUrl = (path) => `http://127.0.0.1:${remote.address().port}${path}`;

const button = (name, within = page.locator('main')) => within.getByRole('button', { name, exact: true });
const row = (text) => page.getByRole('row').filter({ hasText: text });
const label = (text) => page.locator('main').getByLabel(text, { exact: true });
const shown = (text) => page.locator('main').getByText(text).filter({ visible: true }).first().waitFor();

async function open(hash, text) {
  await visit(page, hash);
  await shown(text);
}

async function fill(values) {
  for (const [text, value] of Object.entries(values)) await label(text).fill(value);
}

/** Checks the layout on a phone and on a desktop, and that no text has become markup. */
async function inspect(name) {
  for (const [width, height] of [[360, 740], [1280, 900]]) {
    await page.setViewportSize({ width, height });
    await wellFormed(page, `${name} at ${width}`);
    if (!process.env.PICTURES) continue;
    await page.evaluate(() => window.scrollTo(0, 0));
    const path = join(process.env.PICTURES, `${name}-${width}.png`);
    await page.screenshot({ path, fullPage: true, animations: 'disabled' });
  }
}

/** Requests a path over HTTPS, verifying the certificate. */
function request(port, path, headers = { authorization: `Bearer ${TOKEN}` }) {
  return new Promise((resolve, reject) => {
    const options = {
      host: '127.0.0.1', port, path: `/api/v1/${path}`, ca: readFileSync(file('ca.crt')),
      agent: false, signal: AbortSignal.timeout(15_000),
      // The name of the cookie contains the port that the browser sees.
      headers: { ...headers, host: new URL(base).host },
    };
    get(options, (response) => {
      let body = '';
      response.on('data', (data) => { body += data; }).on('error', reject);
      response.on('end', () => resolve({ status: response.statusCode, body }));
    }).on('error', reject);
  });
}

/** The manual's configuration, with this test's addresses and files. */
function proxyRecipe() {
  const manual = readFileSync(new URL("../../docs/https-and-sso.md", import.meta.url), 'utf8');
  const recipe = /^```text\n(defaults\n.*?)^```$/ms.exec(manual)[1];
  return recipe.replaceAll('/etc/haproxy', folder).replace('bind :443', `bind 127.0.0.1:${proxyPort}`)
    .replace(/node(\d):9883/g, (_, number) => `127.0.0.1:${cluster.nodes[number - 1].admin}`);
}

function startProxy() {
  const pair = ['server.crt', 'server.key'].map((name) => readFileSync(file(name), 'utf8'));
  writeFileSync(file('dashboard.pem'), pair.join('\n'));
  // HAProxy would otherwise size its tables by the limit on file descriptors, which can be huge.
  writeFileSync(file('haproxy.cfg'), `global\n    maxconn 256\n${proxyRecipe()}`);
  const stdio = ['ignore', 'ignore', 'pipe'];
  proxy = spawn(process.env.HAPROXY ?? 'haproxy', ['-db', '-f', file('haproxy.cfg')], { stdio });
  proxy.stderr.on('data', (data) => { proxyLog += data; });
  proxy.on('error', (error) => { proxyLog += error.message; });
}

async function start() {
  execFileSync(program, ['cert', 'dev', folder, '--name=node1', '--name=node2', '--name=node3'], { stdio: 'pipe' });
  const adminSettings = `certificate = "${file('server.crt')}"\nkey = "${file('server.key')}"\n`
    + `trusted_proxies = ["127.0.0.1/32"]`;
  await new Promise((listening) => { remote.listen(Number(process.env.PORT ?? 0), '127.0.0.1', listening); });
  cluster = await startCluster(program, ports, { bridges: [], adminSettings });
  await cluster.ready();
  startProxy();
  const reached = new Set();
  await until('HAProxy has reached every node', async () => {
    reached.add(JSON.parse((await request(proxyPort, 'nodes')).body).find((node) => node.this).name);
    return reached.size === cluster.nodes.length;
  });
  for (const id of SESSIONS) {
    const socket = await client(cluster.nodes[0].mqtt, id, [subscribe('plant/#')], { clean: false });
    const path = `sessions/${encodeURIComponent(id)}`;
    await until(`${id} has a session`, async () => (await request(proxyPort, path)).status === 200);
    socket.destroy();
  }
  // The browser does not know the test CA. `request` verifies the same certificate.
  ({ context, close: closeBrowser } = await browser({ ignoreHTTPSErrors: true }));
  ({ page, wrong } = await watched(context, base, ['401', '404', '422', '502', '503', 'net::ERR_']));
}

async function logOut() {
  // A refresh can show the login form before the logout reloads the page.
  await Promise.all([page.waitForEvent('load'), button('Log out', page).click()]);
  await page.getByLabel('Token').waitFor();
}

async function createOperator() {
  await login(page, base, TOKEN);
  await visit(page, '#/accounts');
  await page.getByLabel('Account name').fill(ACCOUNT);
  await page.getByLabel('Password').fill(PASSWORD);
  await page.getByLabel('Role', { exact: true }).selectOption('operator');
  await button('Create account').click();
  await row(ACCOUNT).getByText('Operator').waitFor();
  await inspect('accounts');
  await open(`#/accounts/${ACCOUNT}`, 'Reset the password');
  await inspect('account');
}

async function createApiKey() {
  await open('#/api-keys', 'No API keys found.');
  await fill({ 'Key name': 'monitoring', 'Expires after (days)': '30' });
  await button('Create API key').click();
  await row('monitoring').waitFor();
  const authorization = `Bearer ${await label('New API key').inputValue()}`;
  for (const node of cluster.nodes) {
    equal(`the new key on ${node.name}`, (await request(node.admin, 'status', { authorization })).status, 200);
  }
  await inspect('api-keys');
}

async function addWebhook() {
  await open('#/notifications', 'There are no webhooks.');
  await fill({ Name: 'chat', URL: remoteUrl('/alerts') });
  await button('Add webhook').click();
  await button('Test', row('chat')).click();
  await shown('The webhook chat accepted a test notification.');
  await inspect('notifications');
}

async function createSink() {
  await open('#/bridge-form', 'New bridge or sink');
  await label('Kind').selectOption('http');
  await fill({
    Name: 'hub', Address: remoteUrl('/readings?key=in-the-query'), 'Topic filter': 'plant/#', 'API token': 'in-the-token',
    Headers: 'X-Key: in-the-header', 'Sample topic': 'plant/1', 'Sample payload': MARKUP,
  });
  await button('Test').click();
  await label('Preview').getByText(MARKUP).waitFor();
  await inspect('bridge-new');
  await button('Create bridge').click();
  await shown('Outbound queue');
}

/** The form shows masks instead of secrets, and must not save them. */
async function editSink() {
  await page.getByRole('link', { name: 'Edit', exact: true }).click();
  equal('the address in the form', await label('Address').inputValue(), remoteUrl('/readings?***'));
  equal('the headers in the form', await label('Headers').inputValue(), 'X-Key: ***');
  await inspect('bridge-edit');
  await fill({ Headers: 'X-Key: ***\nX-Site: plant7' });
  await button('Save changes').click();
  await shown('Headers: replace *** with the hidden text');
  await fill({ Headers: 'X-Key: ***' });
  await button('Add a rule').click();
  await label('Topic filter').last().fill('yard/#');
  await label('Remote prefix').last().fill('+/');
  await button('Save changes').click();
  await label('Remote prefix').and(page.locator('[aria-invalid]')).fill('');
  await button('Save changes').click();
  await row('yard/# out 1').waitFor();
  await page.locator('.path').getByText('connected', { exact: true }).waitFor();

  const socket = await client(cluster.nodes[0].mqtt, 'sensor', [publish(`plant/${MARKUP}`, MARKUP)]);
  const reading = () => received.find(({ url }) => url.startsWith('/readings'));
  await until('the sink has sent the message', async () => reading());
  socket.destroy();
  const { url, headers } = reading();
  equal('the secrets after the edit', `${url} ${headers.authorization} ${headers['x-key']}`,
    '/readings?key=in-the-query Bearer in-the-token in-the-header');
  await inspect('bridge');
  await open('#/bridges', 'hub');
  await inspect('bridges');
}

async function browseQueue() {
  await open(`#/clients/${encodeURIComponent(SESSIONS[0])}`, `plant/${MARKUP}`);
  await inspect('client');
  await page.getByRole('link', { name: 'Browse the queue (1)' }).click();
  await button('Show', row(MARKUP)).click();
  await page.getByRole('dialog').getByText(MARKUP, { exact: true }).waitFor();
  await button('Close', page.getByRole('dialog')).click();
  await inspect('queue');
}

/** Returns the `Cookie` header of the login. */
async function logInAsOperator(nodes) {
  await page.getByLabel('Account', { exact: true }).fill(ACCOUNT);
  await page.getByLabel('Password').fill(PASSWORD);
  await button('Log in').click();
  await page.getByRole('link', { name: `${ACCOUNT} operator` }).waitFor();
  const cookies = await context.cookies();
  check('the cookie is Secure and HttpOnly',
    cookies.length > 0 && cookies.every(({ secure, httpOnly }) => secure && httpOnly));
  const cookie = cookies.map(({ name, value }) => `${name}=${value}`).join('; ');
  for (const node of nodes) {
    equal(`the login on ${node.name}`, (await request(node.admin, 'login', { cookie })).status, 200);
  }
  return cookie;
}

async function administrationIsHidden(cookie) {
  await visit(page, '#/accounts');
  await page.getByText('This page requires the administrator role.').waitFor();
  await inspect('denied');
  equal('links to accounts and keys', await page.getByRole('link', { name: /^(Accounts|API keys)$/ }).count(), 0);
  equal('a request for the accounts', (await request(proxyPort, 'accounts', { cookie })).status, 403);
  await visit(page, '#/bridges/hub');
  await button('Pause').waitFor();
  equal('Edit and Remove', await button('Remove').or(page.getByRole('link', { name: 'Edit', exact: true })).count(), 0);
}

async function useConsole(payload) {
  await visit(page, '#/console');
  await connected(page);
  await page.getByLabel('Topic filter').fill('team/#');
  await button('Subscribe').click();
  await page.locator('.chips li').waitFor();
  await page.getByLabel('Topic', { exact: true }).fill('team/greeting');
  await page.getByLabel('Payload').fill(payload);
  await button('Publish').click();
  await page.locator('.log').getByText(payload).waitFor();
}

async function deleteSession(id) {
  await visit(page, `#/clients/${encodeURIComponent(id)}`);
  await button('Delete session').click();
  await button('Delete', page.getByRole('dialog')).click();
  await page.getByText('This client is not connected, and has no persistent session.').waitFor();
  await visit(page, `#/audit?account=${ACCOUNT}`);
  const entry = row(id).filter({ hasText: /✓\sok/ }).first();
  equal('the account in the audit log', await entry.locator('[data-label=Account]').innerText(), ACCOUNT);
  // The address of HAProxy's own connection would have a port.
  equal('the address in the audit log', await entry.locator('[data-label=Address]').innerText(), '127.0.0.1');
  await open('#/audit', 'log in');
  await inspect('audit');
}

/** Kills the node whose own data the dashboard shows, and returns the others. */
async function killNode() {
  await visit(page, '#/');
  const heading = page.getByRole('heading', { name: /^This node: n\d/ });
  const name = (await heading.innerText()).split(' ').at(-1);
  const survivors = cluster.nodes.filter((node) => node.name !== name);
  cluster.nodes.find((node) => node.name === name).process.kill('SIGKILL');
  await page.getByRole('list', { name: 'Alerts' }).getByText(`${name} does not answer.`).waitFor();
  await heading.filter({ hasNotText: name }).waitFor();
  await page.locator('#trouble').waitFor({ state: 'hidden' });
  // A persistent session needs a write, so the survivors have elected new leaders when one can be created.
  for (const node of survivors) (await client(node.mqtt, `probe-${node.name}`, [], { clean: false })).destroy();
  return survivors;
}

async function browse() {
  await page.reload();
  for (const [hash, text] of [
    ['#/sessions', SESSIONS[1]], ['#/config', '[admin]'], ['#/alerts', 'does not answer'], ['#/bridges', 'hub'],
  ]) {
    await visit(page, hash);
    await page.locator('main').filter({ hasText: text }).waitFor();
  }
}

async function logOutEverywhere(nodes, cookie) {
  const statusAt = async (node) => (await request(node.admin, 'status', { cookie })).status;
  for (const node of nodes) equal(`the login on ${node.name} before the logout`, await statusAt(node), 200);
  await logOut();
  for (const node of nodes) equal(`the login on ${node.name} after the logout`, await statusAt(node), 401);
}

async function workWithoutQuorum([lost, last]) {
  lost.process.kill('SIGKILL');
  const isNotified = async () => received.some(({ body }) => body.includes(`${lost.name} does not answer`));
  await until('the webhook is told of the second failure', isNotified);
  await until('HAProxy has no ready node', async () => proxyLog.includes("backend 'ready' has no server available"));
  await logInAsOperator([last]);
  for (const [name, text] of [
    ['', `This node: ${last.name}`], ['nodes', lost.name], ['alerts', 'no leader'], ['audit', 'log in'],
    ['config', '[admin]'], ['bridges', 'hub'], ['notifications', 'chat'], ['account', 'Change your password'],
  ]) {
    await open(`#/${name}`, text);
    await page.locator('#trouble').waitFor({ state: 'hidden' });
    await inspect(`no-quorum-${name || 'overview'}`);
  }

  // HAProxy now answers every request itself, with 503.
  last.process.kill('SIGKILL');
  await page.getByText('Refresh failed: the broker returned HTTP 503').waitFor();
  equal('login forms during an outage', await button('Log in').count(), 0);
  await inspect('outage');
}

let status = 1;
try {
  await start();
  await createOperator();
  await createApiKey();
  await addWebhook();
  await createSink();
  await editSink();
  await browseQueue();
  await logOut();
  await inspect('login');
  const cookie = await logInAsOperator(cluster.nodes);
  await administrationIsHidden(cookie);
  await useConsole('with three nodes');
  await deleteSession(SESSIONS[0]);
  const survivors = await killNode();
  await browse();
  await useConsole('with two nodes');
  await deleteSession(SESSIONS[1]);
  await logOutEverywhere(survivors, cookie);
  await workWithoutQuorum(survivors);
  check(`the browser reported no errors:\n${wrong.join('\n')}`, wrong.length === 0);
  console.log(`ok: ${counted()} checks of a team behind HAProxy`);
  status = 0;
} catch (error) {
  const text = await page?.locator('body').innerText().catch(() => '');
  console.error(error, wrong, text?.slice(0, 3000), `\n--- HAProxy ---\n${proxyLog}`);
  cluster?.printLogs();
} finally {
  proxy?.kill('SIGKILL');
  remote.close();
  cluster?.stop(status !== 0 && process.env.KEEP);
  await closeBrowser?.();
  rmSync(folder, { recursive: true, force: true });
}
process.exit(status);
