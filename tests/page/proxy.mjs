// The dashboard behind the manual's nginx, with Basic authentication in front:
// `node tests/page/proxy.mjs PROGRAM MQTT_PORT ADMIN_PORT PROXY_PORT`. NGINX names the nginx program.
import { execFileSync, spawn } from 'node:child_process';
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { request } from 'playwright-core';
import { connected } from './console.mjs';
import { browser, check, counted, equal, login, visit, watched } from './drive.mjs';
import { READ_TOKEN, TOKEN, client, publish as publishPacket, subscribe, until } from './nodes.mjs';

const BASIC = { username: 'gate', password: 'a-password-for-the-proxy' };
/** nginx turns each of these names into `door`, or into another route, if it is part of a path. */
const NAMES = ['/door', 'a/../door', './door', '..', 'door%2F'];

const [program, mqttPort, adminPort, proxyPort] = process.argv.slice(2);
const base = `https://127.0.0.1:${proxyPort}/nightjar/`;
const folder = mkdtempSync(join(tmpdir(), 'nightjar-page-proxy-'));
const file = (name) => join(folder, name);
const children = [];
let page, context, closeBrowser;
let wrong = [];
let log = '';

const button = (name, within = page.locator('main')) => within.getByRole('button', { name, exact: true });

/** Sends a request to the broker, past the proxy. */
function direct(path, { headers = { authorization: `Bearer ${TOKEN}` }, method = 'GET', body } = {}) {
  const options = { method, headers: { ...headers, 'content-type': 'application/json' }, body: JSON.stringify(body) };
  return fetch(`http://127.0.0.1:${adminPort}/api/v1/${path}`, options);
}

const list = async (path, field) => (await (await direct(path)).json()).items.map((item) => item[field]).join(' ');
const publish = (topic, payload, retain = false) => direct('publish', { method: 'POST', body: { topic, payload, retain, qos: 1 } });

function run(command, parameters) {
  const child = spawn(command, parameters, { stdio: ['ignore', 'ignore', 'pipe'] });
  child.stderr.on('data', (data) => { log += data; });
  children.push(child);
}

/** The manual's configuration below a path, where nginx normalises paths, with this test's addresses and files. */
function proxyConfig() {
  const manual = readFileSync(new URL("../../docs/https-and-sso.md", import.meta.url), 'utf8');
  const recipe = /^```nginx\n(.*?)^```$/ms.exec(manual)[1].replaceAll('/etc/nginx', folder)
    .replace('listen 443', `listen 127.0.0.1:${proxyPort}`).replace(':9883', `:${adminPort}`)
    .replace(/location \/ \{.*?\}/s, (root) => root + root.replace('location /', 'location /nightjar/').replace(';', '/;'));
  const paths = ['client_body', 'proxy', 'fastcgi', 'uwsgi', 'scgi'].map((kind) => `${kind}_temp_path ${file(kind)};`);
  return `daemon off; master_process off; pid ${file('nginx.pid')}; events {}
    http { access_log off; ${paths.join(' ')} auth_basic "gate"; auth_basic_user_file ${file('users')}; ${recipe} }`;
}

async function start() {
  execFileSync(program, ['cert', 'dev', folder], { stdio: 'pipe' });
  const settings = [
    `admin.address=127.0.0.1:${adminPort}`, `admin.token=${TOKEN}`, `admin.read_token=${READ_TOKEN}`,
    'admin.trusted_proxies=127.0.0.1', 'store.segment_size=8MiB', 'bridges.hub.address=mqtt://127.0.0.1:1', 'bridges.hub.topics=far/# out 1',
  ].flatMap((setting) => ['--set', setting]);
  run(program, ['serve', '--data', file('data'), '--listen', `127.0.0.1:${mqttPort}`, '--anonymous', ...settings]);
  writeFileSync(file('users'), `${BASIC.username}:{PLAIN}${BASIC.password}\n`);
  writeFileSync(file('nginx.conf'), proxyConfig());
  run(process.env.NGINX ?? 'nginx', ['-e', 'stderr', '-p', folder, '-c', file('nginx.conf')]);
  await until('the broker is ready', async () => (await fetch(`http://127.0.0.1:${adminPort}/readyz`)).ok);
  ({ context, close: closeBrowser } = await browser({ ignoreHTTPSErrors: true, httpCredentials: BASIC }));
  await until('nginx passes requests on', async () => (await context.request.get(`${base}livez`)).ok());
  // A 403 would be a request that the page makes although the role does not allow it.
  ({ page, wrong } = await watched(context, base, ['401', '404']));
  await login(page, base, TOKEN);
}

async function deleteByName() {
  for (const name of [...NAMES, 'door']) {
    await publish(name, `the value of ${name}`, true);
    const socket = await client(Number(mqttPort), name, [subscribe('queued')], { clean: false });
    await until(`${name} has subscribed`, async () => (await list('subscriptions', 'client_id')).split(' ').includes(name));
    socket.destroy();
  }
  for (const name of NAMES) {
    await visit(page, `#/retained/${encodeURIComponent(name)}`);
    await page.getByText(`the value of ${name}`, { exact: true }).first().waitFor();
    await button('Delete').click();
    await button('Delete', page.getByRole('dialog')).click();
    await page.getByText('This topic has no retained message.').waitFor();
    await visit(page, `#/clients/${encodeURIComponent(name)}`);
    await button('Delete session').click();
    await button('Delete', page.getByRole('dialog')).click();
    await page.getByText('This client is not connected, and has no persistent session.').waitFor();
  }
  await publish('/door', 'for a program', true);
  equal('a name in the path at the root', (await context.request.delete(new URL('/api/v1/retained/%2Fdoor', base).href)).status(), 204);
  equal('the remaining retained messages', await list('retained', 'topic'), 'door');
  equal('the remaining sessions', await list('sessions', 'client_id'), '$bridge/hub door');
}

/** Gives the browser a new login and ends its old one, as a proxy does that refreshes a token. */
async function renewLogin() {
  const cookie = (await context.cookies()).map(({ name, value }) => `${name}=${value}`).join('; ');
  check('the new login', (await context.request.post(`${base}api/v1/login`, { data: { token: TOKEN } })).ok());
  // The response to a logout deletes the cookie, so the browser must not receive it.
  const other = await request.newContext({ ignoreHTTPSErrors: true, httpCredentials: BASIC });
  check('the end of the old login', (await other.delete(`${base}api/v1/login`, { headers: { cookie } })).ok());
  await other.dispose();
}

async function resumeConsole() {
  await visit(page, '#/console');
  await connected(page);
  await page.getByLabel('Topic filter').fill('live/#');
  await button('Subscribe').click();
  await page.locator('.chips li').waitFor();
  await renewLogin();
  await page.getByText('the console has reconnected').waitFor();
  await page.locator('.chips li').waitFor();
  await publish('live/1', 'after the renewal');
  await page.locator('.log').getByText('after the renewal').waitFor();
}

async function resumeTrace() {
  const started = () => page.waitForResponse((one) => one.url().includes('/api/v1/trace'));
  await visit(page, '#/trace');
  await button('Start').waitFor();
  await page.getByLabel('Topic filter').fill('traced/#');
  await Promise.all([started(), button('Start').click()]);
  await Promise.all([started(), renewLogin()]);
  const device = await client(Number(mqttPort), 'device');
  await until('the trace shows a new message', async () => {
    device.write(publishPacket('traced/again', 'x', { qos: 0 }));
    return await page.locator('.log').getByText('traced/again').count() > 0;
  });
  device.destroy();
}

async function browseAsMonitor() {
  await publish('queued', 'a payload');
  await Promise.all([page.waitForEvent('load'), button('Log out', page).click()]);
  await login(page, base, READ_TOKEN);
  const links = (selector) => page.locator(selector).evaluateAll((all) => all.map((link) => link.hash));
  const seen = [];
  for (const section of await links('#nav a')) {
    await visit(page, section);
    await page.locator(`#nav a[href="${section}"][aria-current]`).waitFor();
    seen.push(...await links('#subnav a'));
  }
  check(`the screens of a monitor: ${seen}`, seen.includes('#/bridges') && !seen.includes('#/retained') && !seen.includes('#/audit'));
  for (const hash of [...seen, '#/clients/door', '#/bridges/hub', '#/']) {
    await page.goto('about:blank');
    await page.goto(base + hash, { waitUntil: 'networkidle' });
    const text = await page.locator('main').innerText();
    check(`${hash} as a monitor: ${text}`, !/a payload|requires the|needs the role|has the role/.test(text));
  }
}

let status = 1;
try {
  await start();
  await deleteByName();
  await resumeConsole();
  await resumeTrace();
  await browseAsMonitor();
  check(`the browser reported no errors:\n${wrong.join('\n')}`, wrong.length === 0);
  console.log(`ok: ${counted()} checks behind nginx`);
  status = 0;
} catch (error) {
  const text = await page?.locator('body').innerText().catch(() => '');
  console.error(error, wrong, text?.slice(0, 3000), `\n--- nginx and the broker ---\n${log.slice(-3000)}`);
} finally {
  for (const child of children) child.kill('SIGKILL');
  await closeBrowser?.();
  rmSync(folder, { recursive: true, force: true, maxRetries: 5 });
}
process.exit(status);
