// The topic page and its plot on the fake broker: `node tests/page/topic.mjs [FOLDER]`.
import { check, equal, login } from './drive.mjs';
import { TOKEN } from './fake.mjs';
import { fixture } from './fixture.mjs';

const { page, base, main, button, label, open, fill, sent, inspect, run } = await fixture(['404', 'willReadFrequently']);
const NOON = Date.UTC(2026, 0, 1, 12);
const at = (seconds) => new Date(NOON + seconds * 1000).toISOString();
const chart = main.getByRole('slider');
const query = () => new URLSearchParams(new URL(page.url()).hash.split('?')[1]);
const urlHas = (holds) => page.waitForURL(() => holds(query()));
const rows = main.getByRole('table', { name: 'Messages' }).locator('tbody tr');
const payloads = async () => (await rows.locator('[data-label=Payload]').allTextContents()).join(' ');

/** Answers for one topic. `stored` and `live` are lists of `[seconds, payload]`. */
async function serve({ stored, live = [], gap = null }) {
  await page.goto('about:blank');
  await page.unrouteAll();
  const json = (pattern, answer) => page.route(pattern, (route) => route.fulfill({ json: answer(new URL(route.request().url()).searchParams) }));
  const recorded = (stored ?? []).map(([seconds, value], index) => ({
    offset: index + 1, topic: 'plant/1/speed', arrived_at: at(seconds), qos: 0, retain: false, payload: JSON.stringify(value), payload_base64: null,
  }));
  const periodOf = (parameters) => [/^\d/.test(parameters.get('from')) ? parameters.get('from') : parameters.has('from') ? new Date(Date.now() - 36e5).toISOString() : at(0),
    parameters.get('to') ?? new Date().toISOString()];
  const within = (parameters) => recorded.filter(({ arrived_at: time }) => time >= periodOf(parameters)[0] && time < periodOf(parameters)[1]);
  await json('**/streams?*', () => ({ items: stored ? [{ name: 'plant', state: 'recording', topics: ['plant/#'], oldest_at: at(0), newest_at: recorded.at(-1).arrived_at }] : [] }));
  await json('**/stream-topics?*', () => ({ items: recorded.slice(-1), next: null }));
  await json('**/stream-messages?*', (parameters) => {
    const all = within(parameters).reverse();
    const end = Number(parameters.get('cursor')) + Number(parameters.get('limit'));
    return { items: all.slice(Number(parameters.get('cursor')), end), next: end < all.length ? String(end) : null };
  });
  await json('**/stream-plot/**', (parameters) => {
    const all = within(parameters).map((message) => [Date.parse(message.arrived_at), JSON.parse(message.payload)]);
    const series = (all.length ? Object.keys(all[0][1]) : []).map((field) => ({ field, points: all.map(([time, value]) => [time, value[field]]) }));
    return { from: periodOf(parameters)[0], to: periodOf(parameters)[1], bucket_ms: 1, messages: all.length, series, next: null };
  });
  await json('**/topic-history/**', (parameters) => ({
    messages: (parameters.has('cursor') ? [] : live).map(([seconds, value]) => ({
      at: at(seconds), client_id: 'pump', is_will: false, qos: 0, retain: false, bytes: JSON.stringify(value).length, payload_base64: btoa(JSON.stringify(value)), sparkplug: null,
    })),
    retained: null, cursor: 'x', gap: parameters.has('cursor') || !gap ? null : { from: at(gap[0]), until: at(gap[1]) }, missing: [],
  }));
  await page.goto(base);
}

const openTopic = (parameters, text) => open(`#/topics/plant%2F1%2Fspeed?${new URLSearchParams(parameters)}`, text);

/** Waits until the plot has this many pixels of colour, from `least` to `most`, at a fraction of its width. */
const inkAt = (fraction, least, most) => page.waitForFunction((job) => {
  const canvas = document.querySelector('.plot canvas');
  const [outer, inner] = [canvas, document.querySelector('.u-over')].map((element) => element.getBoundingClientRect());
  const { data } = canvas.getContext('2d').getImageData(Math.round(inner.x - outer.x + job.fraction * inner.width), 0, 1, inner.bottom - outer.y);
  const coloured = data.filter((_, index) => index % 4 === 0 && data[index + 3] > 128 && Math.abs(data[index] - data[index + 2]) > 60).length;
  return coloured >= job.least && coloured <= job.most;
}, { fraction, least, most });

async function sparseReadings() {
  const slow = [0, 60, 120, 180, 240].map((seconds) => [seconds, { rpm: 10 }]);
  const burst = Array.from({ length: 300 }, (_, index) => [800 + index / 100, { rpm: 10 + (index % 5) }]);
  await serve({ stored: [...slow, ...burst] });
  await openTopic({ from: at(-100), to: at(900) }, '1 to 10 of 305');
  await chart.getByText('Not recorded').waitFor();
  equal('the silence before and after the burst', await chart.getByText('No messages').count(), 2);
  // A slow reading is a dot on a line, and the silence has no line.
  await inkAt(0.16, 4, 7);
  await inkAt(0.19, 1, 3);
  await inkAt(0.6, 0, 0);
  await inspect('topic-sparse');
  await page.emulateMedia({ colorScheme: 'dark' });
  await page.waitForFunction(() => {
    const canvas = document.querySelector('.plot canvas');
    return new Uint32Array(canvas.getContext('2d').getImageData(0, 0, canvas.width, canvas.height).data.buffer).includes(0xfff0b47f);
  });
  await inspect('topic-sparse-dark');
  await page.emulateMedia({ colorScheme: 'light' });

  await label('Range').selectOption('Last hour');
  await main.getByText('No messages in this range.').waitFor();
  await main.getByText(/^Stored .* ago/).waitFor();
  await main.locator('.payload').getByText('"rpm": 14').waitFor();
}

async function liveGap() {
  await serve({ live: [0, 10, 20, 90, 100].map((seconds) => [seconds, 20 + (seconds % 7)]), gap: [25, 85] });
  await openTopic({ from: at(0), to: at(101) }, 'Messages may be missing from');
  await chart.getByText('Not recorded').waitFor();
  equal('silence in a gap', await chart.getByText('No messages').count(), 0);
  await inkAt(0.5, 0, 0);
  await inkAt(0.05, 1, 4);
  await inspect('topic-gap');
}

async function oneList() {
  const readings = Array.from({ length: 25 }, (_, index) => [index, { n: index }]);
  await serve({ stored: readings.slice(0, 24), live: readings.slice(12) });
  await openTopic({ from: 'all' }, '1 to 10 of 25');
  equal('plots', await chart.count(), 1);
  const expected = readings.map(([, value]) => JSON.stringify(value)).reverse();
  equal('the first page', await payloads(), expected.slice(0, 10).join(' '));
  await button('Older').click();
  await main.getByText('11 to 20 of 25').waitFor();
  equal('the second page', await payloads(), expected.slice(10, 20).join(' '));
  equal('the messages that were also seen live have a publisher', await rows.getByRole('link', { name: 'pump' }).count(), 3);
  await button('Show', rows.last()).click();
  await button('Difference').click();
  await main.locator('.payload del').getByText('"n": 4').waitFor();
  await button('Show the latest').click();
  await main.locator('.payload ins').getByText('"n": 24').waitFor();
}

async function seriesAndZoom() {
  await serve({ stored: Array.from({ length: 100 }, (_, index) => [index, { rpm: 1400 + index, load: index % 10, huge: index * 1e297, fine: 1797853936.991 + index / 1e6 }]) });
  // This is also the form of the links of earlier releases.
  await openTopic({ field: 'load' }, 'No messages in this range.');
  await openTopic({ field: 'load', from: at(0), to: at(100) }, '1 to 10 of 100');
  await label('rpm').check();
  await main.locator('.legend .right').getByText('rpm').waitFor();
  await chart.press('Home');
  await chart.press('ArrowRight');
  check('the keyboard reads each series', (await chart.getAttribute('aria-valuetext')).endsWith(': 1, 1401'));

  const box = await main.locator('.u-over').boundingBox();
  await page.mouse.move(box.x + box.width * 0.205, box.y + 50);
  await page.mouse.down();
  await page.mouse.move(box.x + box.width * 0.505, box.y + 50, { steps: 3 });
  await page.mouse.up();
  await main.getByText('1 to 10 of 30').waitFor();
  await page.reload();
  await main.getByText('1 to 10 of 30').waitFor();
  equal('the plot after a reload', await chart.getAttribute('aria-description'), 'load from 0 to 9; rpm from 1421 to 1450');
  await inspect('topic-zoom');
  await chart.press('Home');
  await chart.press('+');
  await main.getByText('1 to 10 of 15').waitFor();
  await button('Zoom out').click();
  await main.getByText('1 to 10 of 30').waitFor();
  await chart.dispatchEvent('pointerdown', { pointerType: 'touch', clientX: box.x + box.width / 2 });
  const touched = await chart.getAttribute('aria-valuetext');
  check(`a finger selects a value: ${touched}`, touched.endsWith(': 8, 1428'));
  for (const name of ['huge', 'fine']) await label(name).check();
  await main.getByRole('slider', { name: 'load, rpm, huge, fine' }).waitFor();

  const { from, to } = Object.fromEntries(query());
  const tree = main.getByRole('complementary', { name: 'Topic tree' });
  equal('the tree marks the topic', await tree.locator('[aria-current]').innerText(), 'speed');
  await tree.getByRole('link', { name: 'yard' }).click();
  await main.getByRole('heading', { name: 'yard' }).waitFor();
  await tree.getByRole('link', { name: 'speed' }).waitFor();
  equal('another topic keeps the range, but not the fields', [query().get('from'), query().get('to'), query().has('field')].join(), [from, to, false].join());
  await button('Reset zoom').click();
  await urlHas((parameters) => parameters.get('from') === '-1h' && !parameters.has('to'));
  await openTopic({ from: 'constructor', to: '9999-99' }, 'No messages in this range.');
}

async function publishProperties() {
  await serve({});
  await page.route('**/publish', (route) => route.fulfill({ json: { code: 0, reason: 'success' } }));
  await openTopic({}, 'Waiting for the next message');
  await main.getByText('MQTT 5 properties').click();
  await fill({ Message: 'on', 'Content type': 'text/plain', 'Expiry (seconds)': '60', 'Response topic': 'reply', 'Correlation data': '7', 'User properties': 'site' });
  await button('Publish').click();
  await main.getByText('write each user property as name=value').waitFor();
  await fill({ 'User properties': 'site=a=b\nsite=c' });
  await inspect('topic-publish');
  equal('the request', (await sent('Publish', 'POST')).postData(), JSON.stringify({
    topic: 'plant/1/speed', payload: 'on', qos: 0, retain: false, content_type: 'text/plain', response_topic: 'reply', correlation_data: '7',
    message_expiry_seconds: 60, user_properties: [['site', 'a=b'], ['site', 'c']],
  }));
}

// Without 401 among the expected errors, this also checks that the login page causes none.
await login(page, base, TOKEN);
await run('the topic page', [sparseReadings, liveGap, oneList, seriesAndZoom, publishProperties]);
