// A team's use of the dashboard over HTTPS, on three nodes behind a round-robin HAProxy: `node tests/page/team.mjs PROGRAM PORTS...`.
// It takes ten ports: nine for the nodes, and the last for HAProxy. HAPROXY names the HAProxy program.
import { execFileSync, spawn } from 'node:child_process';
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { get } from 'node:https';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { connected } from './console.mjs';
import { browser, check, counted, equal, login, visit, watched } from './drive.mjs';
import { TOKEN, client, startCluster, subscribe, until } from './nodes.mjs';

const ACCOUNT = 'oncall';
const PASSWORD = 'a-password-for-tests';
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

const button = (name, within = page.locator('main')) => within.getByRole('button', { name, exact: true });
const row = (text) => page.getByRole('row').filter({ hasText: text });

/** Requests a path over HTTPS, verifying the certificate. */
function request(port, path, headers = { authorization: `Bearer ${TOKEN}` }) {
  return new Promise((resolve, reject) => {
    const options = { host: '127.0.0.1', port, path: `/api/v1/${path}`, headers, ca: readFileSync(file('ca.crt')), agent: false, signal: AbortSignal.timeout(15_000) };
    get(options, (response) => {
      let body = '';
      response.on('data', (data) => { body += data; }).on('error', reject).on('end', () => resolve({ status: response.statusCode, body }));
    }).on('error', reject);
  });
}

function startProxy() {
  writeFileSync(file('proxy.pem'), ['server.crt', 'server.key'].map((name) => readFileSync(file(name), 'utf8')).join('\n'));
  const servers = cluster.nodes.map(({ name, admin }) => `  server ${name} 127.0.0.1:${admin} ssl verify required ca-file ${file('ca.crt')} check inter 1s`);
  writeFileSync(file('haproxy.cfg'), `global
  maxconn 256
  nbthread 1
defaults
  mode http
  timeout connect 5s
  timeout client 1m
  timeout server 1m
  timeout check 10s
  timeout tunnel 1h
  retries 3
  option redispatch
frontend dashboard
  bind 127.0.0.1:${proxyPort} ssl crt ${file('proxy.pem')}
  option forwardfor
  default_backend nodes
backend nodes
  balance roundrobin
  option httpchk GET /livez
${servers.join('\n')}
`);
  proxy = spawn(process.env.HAPROXY ?? 'haproxy', ['-db', '-f', file('haproxy.cfg')], { stdio: ['ignore', 'ignore', 'pipe'] });
  proxy.stderr.on('data', (data) => { proxyLog += data; });
  proxy.on('error', (error) => { proxyLog += error.message; });
}

async function start() {
  execFileSync(program, ['cert', 'dev', folder], { stdio: 'pipe' });
  const adminSettings = `certificate = "${file('server.crt')}"\nkey = "${file('server.key')}"\ntrusted_proxies = ["127.0.0.1/32"]`;
  cluster = await startCluster(program, ports, { bridges: ['hub'], adminSettings });
  await cluster.ready();
  startProxy();
  const reached = new Set();
  await until('HAProxy has reached every node', async () => {
    reached.add(JSON.parse((await request(proxyPort, 'nodes')).body).find((node) => node.this).name);
    return reached.size === cluster.nodes.length;
  });
  for (const id of SESSIONS) {
    const socket = await client(cluster.nodes[0].mqtt, id, [subscribe('plant/#')], { clean: false });
    await until(`${id} has a session`, async () => (await request(proxyPort, `sessions/${encodeURIComponent(id)}`)).status === 200);
    socket.destroy();
  }
  // The browser does not know the test CA. `request` verifies the same certificate.
  ({ context, close: closeBrowser } = await browser({ ignoreHTTPSErrors: true }));
  context.setDefaultTimeout(60_000);
  ({ page, wrong } = await watched(context, base, ['401', '404', '502', '503', 'net::ERR_']));
}

async function logOut() {
  await button('Log out', page).click();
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
  await logOut();
}

/** Returns the `Cookie` header of the login. */
async function logInAsOperator() {
  await page.getByLabel('Account', { exact: true }).fill(ACCOUNT);
  await page.getByLabel('Password').fill(PASSWORD);
  await button('Log in').click();
  await page.getByRole('link', { name: `${ACCOUNT} operator` }).waitFor();
  const cookies = await context.cookies();
  check('the cookie is Secure and HttpOnly', cookies.length > 0 && cookies.every(({ secure, httpOnly }) => secure && httpOnly));
  const cookie = cookies.map(({ name, value }) => `${name}=${value}`).join('; ');
  for (const node of cluster.nodes) equal(`the login on ${node.name}`, (await request(node.admin, 'login', { cookie })).status, 200);
  return cookie;
}

async function administrationIsHidden(cookie) {
  await visit(page, '#/accounts');
  await page.getByText('This page requires the administrator role.').waitFor();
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
  check('the address in the audit log', (await entry.locator('[data-label=Address]').innerText()).startsWith('127.0.0.1'));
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
  for (const [hash, text] of [['#/sessions', SESSIONS[1]], ['#/config', '[admin]'], ['#/alerts', 'does not answer'], ['#/bridges', 'hub']]) {
    await visit(page, hash);
    await page.locator('main').filter({ hasText: text }).waitFor();
  }
}

let status = 1;
try {
  await start();
  await createOperator();
  const cookie = await logInAsOperator();
  await administrationIsHidden(cookie);
  await useConsole('with three nodes');
  await deleteSession(SESSIONS[0]);
  const survivors = await killNode();
  await browse();
  await useConsole('with two nodes');
  await deleteSession(SESSIONS[1]);
  for (const node of survivors) equal(`the login on ${node.name} before the logout`, (await request(node.admin, 'status', { cookie })).status, 200);
  await logOut();
  for (const node of survivors) await until(`${node.name} refuses the old cookie`, async () => (await request(node.admin, 'status', { cookie })).status === 401, 15);
  check(`the browser reported no errors:\n${wrong.join('\n')}`, wrong.length === 0);
  console.log(`ok: ${counted()} checks of a team behind HAProxy`);
  status = 0;
} catch (error) {
  console.error(error, wrong, (await page?.locator('body').innerText().catch(() => ''))?.slice(0, 3000), `\n--- HAProxy ---\n${proxyLog}`);
  cluster?.printLogs();
} finally {
  proxy?.kill('SIGKILL');
  cluster?.stop(status !== 0 && process.env.KEEP);
  await closeBrowser?.();
  rmSync(folder, { recursive: true, force: true });
}
process.exit(status);
