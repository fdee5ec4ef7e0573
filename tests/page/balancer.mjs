// The dashboard on the fake broker as it behaves behind a round-robin load balancer: `node tests/page/balancer.mjs`.
import { check, equal, login } from './drive.mjs';
import { TOKEN } from './fake.mjs';
import { fixture } from './fixture.mjs';

const { page, state, base, main, button, label, open, run } = await fixture(['401', '502', '503', 'ERR_CONNECTION_RESET', 'ERR_EMPTY_RESPONSE']);
const nodeOf = (request) => new URL(request.url()).searchParams.get('node');
const nextRequest = (path, method = 'GET') => page.waitForRequest((request) => request.method() === method && new URL(request.url()).pathname === `/api/v1/${path}`);
const proxyError = (status) => (route) => route.fulfill({ status, contentType: 'text/html', body: '<h1>No server is available</h1>' });

async function start(firstNode) {
  await page.goto('about:blank');
  await page.context().clearCookies();
  state.receiver = () => firstNode;
  await login(page, base, TOKEN);
  await main.getByText(`This node: ${firstNode}`).waitFor();
}

async function rotation() {
  await start('n3');
  let turn = 0;
  state.receiver = () => `n${1 + ((turn += 1) % 2)}`;
  for (const path of ['status', 'listeners', 'status']) equal(`the node of ${path}`, nodeOf(await nextRequest(path)), 'n3');
  await main.getByText('This node: n3').waitFor();
  const [history] = await Promise.all([nextRequest('alerts/history'), open('#/alerts', 'was rejected')]);
  equal('the node of the alert history', nodeOf(history), 'n3');

  await open('#/config', 'Configuration of n3');
  equal('the node of the configuration', nodeOf(await nextRequest('config')), 'n3');
  await label('Node').selectOption('n2');
  await main.getByText('Configuration of n2').waitFor();
  const [change] = await Promise.all([nextRequest('log', 'PUT'), label('Log level').selectOption('debug')]);
  equal('the node of the log level', nodeOf(change), 'n2');
  await main.getByText('Log level set to debug on n2.').waitFor();
  await page.reload();
  await main.getByText('Configuration of n2').waitFor();
}

async function failedNode() {
  for (const [hash, text] of [['#/', 'This node: '], ['#/config', 'Configuration of ']]) {
    await start('n3');
    await open(hash, `${text}n3`);
    Object.assign(state, { mode: 'down', receiver: () => 'n2' });
    await main.getByText(`${text}n2`).waitFor();
    await page.locator('#where').getByText('on n2').waitFor();
    await page.locator('#trouble').waitFor({ state: 'hidden' });
    state.mode = 'good';
  }
}

async function failedRequests() {
  await start('n1');
  await page.evaluate(() => new MutationObserver(() => {
    window.sawTrouble ||= !document.getElementById('trouble').hidden;
    window.sawLogin ||= document.body.classList.contains('out');
  }).observe(document.body, { attributes: true, subtree: true }));
  for (const fail of [proxyError(502), proxyError(503), (route) => route.abort('connectionreset')]) {
    await page.route('**/api/v1/clients?*', fail, { times: 1 });
    await open('#/clients', 'plant-000');
    await open('#/alerts', 'was rejected');
  }
  check('a single failed read goes unnoticed', !(await page.evaluate(() => window.sawTrouble)));

  // A node may not know a login yet that the others have.
  await page.route('**/api/v1/clients?*', (route) => route.fulfill({ status: 401, json: { error: 'authentication required' } }), { times: 1 });
  await open('#/clients/plant-003', 'Keep alive');
  await open('#/clients', 'plant-000');
  check('a single 401 does not end the login', !(await page.evaluate(() => window.sawLogin)));

  await open('#/config', 'durability');
  let attempts = 0;
  await page.route('**/api/v1/reload?*', (route) => {
    attempts += 1;
    return proxyError(502)(route);
  });
  await button('Reload configuration').click();
  await main.getByText('Failed: the broker returned HTTP 502').waitFor();
  equal('a change is not repeated', attempts, 1);
}

async function outage() {
  await start('n1');
  await page.route('**/api/v1/**', proxyError(503));
  await page.reload();
  await page.getByText('Refresh failed: the broker returned HTTP 503').waitFor();
  equal('login forms during an outage', await button('Log in').count(), 0);
  await page.unroute('**/api/v1/**');
  await page.locator('.headline.good').waitFor();
  await page.locator('#trouble').waitFor({ state: 'hidden' });
}

await run('load balancing', [rotation, failedNode, failedRequests, outage]);
