// The page on a real cluster of three: thousands of clients, a refused publisher, a bridge without a remote, a dead node.
// `node tests/page/cluster.mjs PROGRAM [CLIENTS [NINE PORTS]]`; PROGRAM is the broker's. `NIGHTJAR_PAGE_PICTURES` names a folder
// for pictures: those of the manual are in docs/pictures.
import { spawn } from 'node:child_process';
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { connect, createServer } from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { fileURLToPath } from 'node:url';
import { browser, check, counted, equal, login, visit, watched, wellFormed } from './drive.mjs';

const TOKEN = 'a-token-for-the-test-of-the-page';
const text = (value) => Buffer.concat([Buffer.from([value.length >> 8, value.length & 255]), Buffer.from(value)]);

/** A client of MQTT 3.1.1 that stays connected; resolves once it is let in. A node that is busy may refuse it at first. */
async function client(port, id, more = []) {
  for (let tries = 0; ; tries += 1) {
    try {
      return await attempt(port, id, more);
    } catch (error) {
      if (tries === 50) throw error;
      await new Promise((passed) => { setTimeout(passed, 200); });
    }
  }
}

function attempt(port, id, more) {
  return new Promise((resolve, reject) => {
    const socket = connect(port, '127.0.0.1', () => {
      const body = Buffer.concat([text('MQTT'), Buffer.from([4, 2, 0, 0]), text(id)]);
      socket.write(Buffer.concat([Buffer.from([0x10, body.length]), body]));
    });
    socket.on('error', reject);
    socket.once('close', () => reject(new Error(`${id} was closed`)));
    socket.once('data', (answer) => {
      if (answer[3] !== 0) return reject(new Error(`${id} was refused: ${answer[3]}`));
      for (const packet of more) socket.write(packet);
      return resolve(socket);
    });
  });
}

const publish = (topic, payload) => {
  const body = Buffer.concat([text(topic), Buffer.from([0, 1]), Buffer.from(payload)]);
  return Buffer.concat([Buffer.from([0x32, body.length]), body]);
};
const subscribe = (filter) => {
  const body = Buffer.concat([Buffer.from([0, 1]), text(filter), Buffer.from([1])]);
  return Buffer.concat([Buffer.from([0x82, body.length]), body]);
};

/** Connects many clients, so many at a time, and holds them. A process of its own has files of its own. */
async function crowd(port, many, prefix) {
  let next = 0;
  const line = async () => {
    while (next < many) {
      const number = next;
      next += 1;
      await client(port, `${prefix}-${String(number).padStart(5, '0')}`);
    }
  };
  await Promise.all(Array.from({ length: 200 }, line));
  console.log('connected');
}

const free = () => new Promise((found) => {
  const server = createServer().listen(0, '127.0.0.1', () => {
    const { port } = server.address();
    server.close(() => found(port));
  });
});

async function until(what, holds) {
  for (const end = Date.now() + 60_000; Date.now() < end;) {
    if (await holds().catch(() => false)) return;
    await new Promise((passed) => { setTimeout(passed, 100); });
  }
  throw new Error(`not within a minute: ${what}`);
}

async function main(program, many, ports) {
  const folder = mkdtempSync(join(tmpdir(), 'nightjar-page-cluster-'));
  const children = [];
  const pictures = process.env.NIGHTJAR_PAGE_PICTURES;
  writeFileSync(join(folder, 'rules'), 'deny everyone to publish on hall/press/#\nallow everyone to all on #\n');
  // A port that the system has chosen may be taken by an outgoing connection of another test before its node listens.
  while (ports.length < 9) ports.push(await free());
  const members = ports.slice(0, 3).map((port) => `127.0.0.1:${port}`);
  const nodes = members.map((listen, i) => {
    const name = `n${i + 1}`;
    const [mqtt, admin] = [ports[3 + i], ports[6 + i]];
    writeFileSync(join(folder, `${name}.toml`), `[node]\ndata = "${folder}/${name}"\n[store]\nsegment_size = "8MiB"\n[listeners.main]\naddress = "127.0.0.1:${mqtt}"\nanonymous = true
[access]\nrules = "${folder}/rules"\n[admin]\naddress = "127.0.0.1:${admin}"\ntoken = "${TOKEN}"
[cluster]\nlisten = "${listen}"\nname = "${name}"\nnodes = ${JSON.stringify(members)}\ninsecure = true\nelection = "3s"\n[bridges.hub]\naddress = "mqtt://127.0.0.1:1"\ntopics = ["far/# out 1"]\n`);
    const process_ = spawn(program, ['serve', '--config', join(folder, `${name}.toml`)], { stdio: ['ignore', 'ignore', 'pipe'] });
    const log = [];
    process_.stderr.on('data', (data) => { log.push(data); if (log.length > 200) log.shift(); });
    children.push(process_);
    return { name, mqtt, admin, process: process_, log };
  });
  const { context, close } = await browser();
  let page;
  let failed = true;
  try {
    for (const node of nodes) await until(`${node.name} serves`, async () => (await fetch(`http://127.0.0.1:${node.admin}/readyz`)).ok);
    const crowds = nodes.slice(0, 2).map((node) => spawn(process.execPath, [fileURLToPath(import.meta.url), '--crowd', node.mqtt, many / 2, node.name], { stdio: ['ignore', 'pipe', 'inherit'] }));
    children.push(...crowds);
    const begun = Date.now();
    await Promise.all(crowds.map((one) => new Promise((done, wrong) => { one.stdout.once('data', done); one.once('exit', () => wrong(new Error('a crowd has left'))); })));
    console.log(`${many} clients connected in ${((Date.now() - begun) / 1000).toFixed(1)} s`);
    await client(nodes[1].mqtt, 'panel', [subscribe('hall/#')]);
    await client(nodes[2].mqtt, 'press-1', [1, 2, 3, 4].map((n) => publish('hall/press/temp', String(n))));

    const base = `http://127.0.0.1:${nodes[0].admin}/`;
    const ask = async (path) => (await fetch(`${base}api/v1/${path}`, { headers: { authorization: `Bearer ${TOKEN}` } })).json();
    equal('a node that is named tells of itself', (await ask('nodes?node=n2')).map((node) => `${node.name} ${node.up}`).join(), 'n2 true');
    check('and has charts of its own', Array.isArray((await ask('history?node=n2')).series?.connected));
    let wrong;
    ({ page, wrong } = await watched(context, base, ['401', '404', '502']));
    const picture = async (name) => { if (pictures) await page.screenshot({ path: `${pictures}/cluster-${name}.png` }); };
    const row = (name) => page.getByRole('row').filter({ hasText: name });
    await login(page, base, TOKEN);

    // The headline of one node tells what all of them know.
    const alerts = page.getByRole('list', { name: 'Alerts' });
    await alerts.getByText('The bridge hub is not connected').waitFor();
    await alerts.getByText('press-1 failed to publish 4 times, most recently on hall/press/temp').waitFor();
    await row('n3').getByText('✓ ready').waitFor();

    // The question of the night: the panel gets nothing. It is at another node than this page, the machine at a third.
    await page.getByLabel('Diagnose a connection or delivery problem').fill('hall/press/temp');
    await page.getByRole('button', { name: 'Explain' }).click();
    await page.locator('.verdict', { hasText: 'press-1 was refused 4 times' }).waitFor();
    await page.getByText('panel receives this topic.').waitFor();
    await picture('explain');
    await visit(page, '#/clients/panel');
    await page.getByText('Subscribed to hall/# with QoS 1').waitFor();
    await page.getByLabel('Topic', { exact: true }).fill('hall/press/temp');
    await page.getByRole('button', { name: 'Explain' }).click();
    await page.getByText('deliverable with a caveat (publishers): press-1 was refused').waitFor();

    // A list of all clients of all nodes, quick however long it is.
    const took = async (what, act, shown) => {
      const begin = Date.now();
      await act();
      await shown();
      const time = Date.now() - begin;
      console.log(`${what}: ${time} ms`);
      check(`${what} within two seconds, not ${time} ms`, time < 2000);
    };
    await visit(page, '#/clients');
    await row('n1-00000').waitFor();
    await took('the next page', () => page.getByRole('button', { name: 'Next' }).click(), () => row('n1-00099').waitFor());
    await took('in another order', () => page.getByRole('button', { name: 'Client', exact: true }).click(), () => row('press-1').waitFor());
    await page.locator('th[aria-sort=descending]').filter({ hasText: 'Client' }).waitFor();
    await took('a filter', () => page.getByLabel('Client identifier').fill('n2-0012'), () => row('n2-00129').waitFor());
    equal('only those that fit', await page.locator('tbody tr').count(), 10);
    await wellFormed(page, 'the clients of a cluster');
    await picture('clients');

    // Disconnected from here, though it is connected there.
    await visit(page, '#/clients/n2-00120');
    await page.getByRole('link', { name: 'n2', exact: true }).waitFor();
    await page.getByRole('button', { name: 'Disconnect' }).click();
    await page.getByRole('dialog').getByRole('button', { name: 'Disconnect' }).click();
    await page.getByText('No client or persistent session').waitFor();

    nodes[2].process.kill('SIGKILL');
    await visit(page, '#/');
    await alerts.getByText('n3 does not answer.').waitFor({ timeout: 30_000 });
    await page.locator('.headline.bad').waitFor();
    check('what to do about it', (await alerts.innerText()).includes('nightjar ctl cluster replace n3'));
    await row('n3').getByText('✕ does not answer').waitFor();
    await row('n2').getByText('✓ ready').waitFor();
    await wellFormed(page, 'the overview with a dead node');
    await picture('dead-node');
    await visit(page, '#/clients');
    await page.getByText('Results exclude n3, which does not answer.').waitFor();
    await visit(page, '#/clients/press-1');
    await page.getByText('The client may be connected to an unavailable node: n3 does not answer.').waitFor();
    check(`nothing went wrong beside:\n${wrong.join('\n')}`, wrong.length === 0);
    console.log(`ok: ${counted()} checks of the page on a cluster with ${many} clients`);
    failed = false;
  } catch (error) {
    console.error(await page?.locator('body').innerText().catch(() => ''));
    for (const node of nodes) console.error(`--- ${node.name} ---\n${Buffer.concat(node.log).toString().split('\n').slice(-12).join('\n')}`);
    throw error;
  } finally {
    await close();
    for (const child of children) child.kill('SIGKILL');
    if (!failed || !process.env.KEEP) rmSync(folder, { recursive: true, force: true, maxRetries: 5 });
  }
}

const [first, ...rest] = process.argv.slice(2);
if (first === '--crowd') await crowd(Number(rest[0]), Number(rest[1]), rest[2]);
else {
  await main(first, Number(rest[0] || 20_000), rest.slice(1).map(Number));
  process.exit(0);
}
