// The dashboard's pure functions for payloads, charts and times. `node tests/page/payloads.mjs`.
import assert from 'node:assert/strict';
import { browser } from './drive.mjs';
import { fake } from './fake.mjs';

const { server } = fake();
await new Promise((listening) => server.listen(0, '127.0.0.1', listening));
const { context, close } = await browser();
try {
  const page = await context.newPage();
  await page.goto(`http://127.0.0.1:${server.address().port}/`);
  /** Calls a function of a module in the browser. With `encode`, the first argument is passed as UTF-8. */
  const call = (file, name, args, encode = false) => page.evaluate(async (job) => {
    const module = await import(new URL(`page/${job.file}.js`, document.baseURI));
    const [first, ...rest] = job.args;
    const result = module[job.name](job.encode ? new TextEncoder().encode(first) : first, ...rest);
    return result instanceof Map ? Object.fromEntries(result) : result;
  }, { file, name, args, encode });

  for (const [payload, expected] of [
    ['21.5', { value: 21.5 }], ['21.5\r\n', { value: 21.5 }], ['-3 °C', { value: -3 }], ['"7"', { value: 7 }], ['21.5\0', { value: 21.5 }], ['007', { value: 7 }],
    ['\uFEFF{"a":{"b":[1,"2",true]},"c":null,"d":"x","e":""}', { 'a.b.0': 1, 'a.b.1': 2, 'a.b.2': 1 }],
    ['1797853936.991:3.57\0', { 'value 1': 1797853936.991, 'value 2': 3.57 }], ['1,2,3', { 'value 1': 1, 'value 2': 2, 'value 3': 3 }],
    ['21,5', { value: 21.5 }], ['1,000', {}], ['192.0.2.7', {}], ['2026-12-31', {}], ['OFF', { value: 0 }], ['online', {}], ['', {}], ['1e999', {}],
  ]) assert.deepEqual(await call('payload', 'numericFields', [payload], true), expected, JSON.stringify(payload));
  const metrics = '{"timestamp":1,"metrics":[{"alias":7,"value":2},{"name":"motor","value":{"metrics":[{"name":"rpm","value":3}]}}]}';
  assert.deepEqual(await call('payload', 'numericFields', ['', metrics], true), { 'alias 7': 2, 'motor.rpm': 3 });

  for (const [payload, expected] of [['{"a":1}\0', 'JSON Text Hex'], ['on\0\0', 'Text Hex'], ['\0', 'Hex'], ['a\0b', 'Hex'], ['', 'Text Hex']]) {
    assert.equal((await call('payload', 'readings', [payload], true)).map(([title]) => title).join(' '), expected, JSON.stringify(payload));
  }

  const lines = (count, prefix) => Array.from({ length: count }, (_, number) => `${prefix}${number}`).join('\n');
  for (const [before, after, changes] of [['a\nb\nc\nd', 'a\nx\nc\ny', 4], ['a', 'a', 0], ['a\nb', 'b\nb\nc', 3], ['', 'a', 2], [lines(2000, 'a'), lines(2000, 'b'), 4000]]) {
    const found = await call('payload', 'difference', [before, after]);
    const side = (other) => found.filter(([change]) => change !== other).map(([, line]) => line).join('\n');
    assert.deepEqual([side('+'), side('-'), found.filter(([change]) => change !== ' ').length], [before, after, changes]);
  }

  for (const [times, expected] of [
    [[], [[0, 100]]], [[0, 20, 40, 60, 80, 81, 82, 83, 84], [[84, 100]]], [[10, 11, 12, 70, 71, 72], [[0, 10], [12, 70], [72, 100]]], [[50], [[0, 50], [50, 100]]],
  ]) assert.deepEqual(await call('topic-history', 'silences', [[0, 100], times, 2]), expected, String(times));
  assert.deepEqual(await call('topic-history', 'except', [[0, 100], [[-5, 10], [40, 50], [70, 60]]]), [[10, 40], [50, 100]]);
  for (const [line, expected] of [['a/#', 'a/# out 0'], ['"" BOTH 1 a "b c"', '"" both 1 a "b c"'], ['"a\\\\,\\"" in retain=drop', '"a\\\\,\\"" in 0 retain=drop']]) {
    assert.equal(await call('bridge-rules', 'formatRule', [await call('bridge-rules', 'parseRule', [line])]), expected);
  }
  assert.deepEqual(await Promise.all([0, 1 / 600, 1 / 3, 1, 2500].map((rate) => call('format', 'messageRate', [rate]))), ['0', '6/h', '20/min', '1/s', '2.5 k/s']);
  const ages = await page.evaluate(async () => {
    const { ago, compareClocks } = await import(new URL('page/format.js', document.baseURI));
    return [-600_000, 0, 600_000].map((offset) => {
      compareClocks(new Date(Date.now() + offset).toUTCString(), Date.now());
      return ago(Date.now() + offset - 930_000);
    });
  });
  assert.deepEqual(ages, ['15 min ago', '15 min ago', '15 min ago']);
  console.log('ok: payloads and charts');
} finally {
  await close();
  server.closeAllConnections();
  server.close();
}
