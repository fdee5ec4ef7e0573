// When the dashboard refreshes, measured with a simulated clock: `node tests/page/refresh.mjs`.
import { equal, login } from './drive.mjs';
import { TOKEN } from './fake.mjs';
import { fixture } from './fixture.mjs';
import { until } from './nodes.mjs';

const DAY_MS = 86_400_000;
const { page, base, main, run } = await fixture(['401']);

const setClock = async (change) => page.clock.setSystemTime((await page.evaluate(() => Date.now())) + change);
const requestsFor = (path) => page.evaluate((wanted) => window.requested.filter((other) => other === wanted).length, `/api/v1/${path}`);

/** Loads the overview, and calls `during` while its first refresh waits for a response. */
async function firstRefresh(during) {
  await page.goto('about:blank');
  let held = null;
  await page.route('**/api/v1/counts', (route) => { held = route; }, { times: 1 });
  await page.goto(base);
  await until('the refresh begins', () => page.clock.runFor(0).then(() => held));
  await main.locator('.marks li').first().waitFor();
  await during();
  await held.fulfill({ response: await held.fetch() });
  await main.locator('.tile').getByText('4,213').waitFor();
}

/** Advances the clock to the next refresh, and returns the seconds that have passed. */
async function pause() {
  const before = await requestsFor('login');
  for (let seconds = 1; seconds <= 60; seconds += 1) {
    await page.clock.runFor(1000);
    if ((await requestsFor('login')) > before) return seconds;
  }
  return Infinity;
}

async function slowRefreshes() {
  for (const [duration, expected] of [[0, 2], [1, 5], [10, 30]]) {
    await firstRefresh(() => page.clock.runFor(duration * 1000));
    equal(`the pause after a refresh of ${duration} s`, await pause(), expected);
  }
}

async function clockSetForward() {
  await firstRefresh(() => setClock(DAY_MS));
  equal('the pause after the clock is set forward', await pause(), 2);
}

async function clockSetBack() {
  await firstRefresh(() => page.clock.runFor(3000));
  await setClock(-DAY_MS);
  // The charts need a new sample after 10 s.
  equal('the pause after the clock is set back', await pause(), 15);
  await until('the charts are read again', async () => (await requestsFor('history')) === 2);
}

await login(page, base, TOKEN);
await page.goto('about:blank');
await page.clock.install({ time: Date.now() - DAY_MS });
await page.clock.pauseAt(Date.now());
// The page records its own requests, because Playwright reports them with a delay.
await page.addInitScript(() => {
  const send = window.fetch;
  window.requested = [];
  window.fetch = (url, options) => {
    window.requested.push(new URL(url).pathname);
    return send(url, options);
  };
});
await run('refreshes', [slowRefreshes, clockSetForward, clockSetBack]);
