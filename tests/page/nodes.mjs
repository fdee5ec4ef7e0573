// A real cluster of three nodes, and minimal MQTT 3.1.1 clients for it.
import { spawn } from 'node:child_process';
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { connect, createServer } from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';

export const TOKEN = 'a-token-for-the-test-of-the-page';
export const READ_TOKEN = 'a-token-that-can-only-read';

const sleep = (ms) => new Promise((passed) => { setTimeout(passed, ms); });

function text(value) {
  const bytes = Buffer.from(value);
  return Buffer.concat([Buffer.from([bytes.length >> 8, bytes.length & 255]), bytes]);
}

function packet(first, ...parts) {
  const body = Buffer.concat(parts);
  const length = [];
  for (let rest = body.length; rest > 0 || length.length === 0; rest >>= 7) length.push((rest & 127) | (rest > 127 ? 128 : 0));
  return Buffer.concat([Buffer.from([first, ...length]), body]);
}

export function publish(topic, payload, { qos = 1, retain = false } = {}) {
  return packet(0x30 | (qos << 1) | Number(retain), text(topic), Buffer.from(qos ? [0, 1] : []), Buffer.from(payload));
}

export function subscribe(filter) {
  return packet(0x82, Buffer.from([0, 1]), text(filter), Buffer.from([1]));
}

function attempt(port, id, packets, clean) {
  return new Promise((resolve, reject) => {
    const socket = connect(port, '127.0.0.1', () => socket.write(packet(0x10, text('MQTT'), Buffer.from([4, clean ? 2 : 0, 0, 0]), text(id))));
    socket.on('error', reject);
    socket.once('close', () => reject(new Error(`${id} was closed`)));
    socket.once('data', (answer) => {
      if (answer[3] !== 0) return reject(new Error(`${id} was refused: ${answer[3]}`));
      for (const one of packets) socket.write(one);
      return resolve(socket);
    });
  });
}

/** Connects a client and sends `packets`. A busy node may refuse the first attempts. */
export async function client(port, id, packets = [], { clean = true } = {}) {
  for (let tries = 0; ; tries += 1) {
    try {
      return await attempt(port, id, packets, clean);
    } catch (error) {
      if (tries === 50) throw error;
      await sleep(200);
    }
  }
}

export async function until(what, holds, seconds = 60) {
  for (const end = Date.now() + seconds * 1000; Date.now() < end; await sleep(100)) {
    if (await holds().catch(() => false)) return;
  }
  throw new Error(`not within ${seconds} seconds: ${what}`);
}

const freePort = () => new Promise((found) => {
  const server = createServer().listen(0, '127.0.0.1', () => {
    const { port } = server.address();
    server.close(() => found(port));
  });
});

/** Starts three nodes that deny publishing to `hall/press/#`. Their `bridges` have no remote. */
export async function startCluster(program, ports, { bridges = ['hub'], settings = '', adminSettings = '' } = {}) {
  const folder = mkdtempSync(join(tmpdir(), 'nightjar-page-cluster-'));
  writeFileSync(join(folder, 'rules'), 'deny everyone to publish on hall/press/#\nallow everyone to all on #\n');
  // Prefer the caller's ports: one that the system has chosen may be taken by another test before its node listens.
  while (ports.length < 9) ports.push(await freePort());
  const members = ports.slice(0, 3).map((port) => `127.0.0.1:${port}`);
  const nodes = members.map((listen, index) => {
    const [name, mqtt, admin] = [`n${index + 1}`, ports[3 + index], ports[6 + index]];
    const config = join(folder, `${name}.toml`);
    writeFileSync(config, [
      `[node]\ndata = "${folder}/${name}"`,
      '[store]\nsegment_size = "8MiB"',
      `[listeners.main]\naddress = "127.0.0.1:${mqtt}"\nanonymous = true`,
      `[access]\nrules = "${folder}/rules"`,
      `[admin]\naddress = "127.0.0.1:${admin}"\ntoken = "${TOKEN}"\nread_token = "${READ_TOKEN}"\nread_token_role = "viewer"`,
      adminSettings,
      `[cluster]\nlisten = "${listen}"\nname = "${name}"\nnodes = ${JSON.stringify(members)}\ninsecure = true\nelection = "3s"`,
      ...bridges.map((bridge) => `[bridges.${bridge}]\naddress = "mqtt://127.0.0.1:1"\ntopics = ["far/${bridge}/# out 1"]`),
      settings,
    ].join('\n'));
    const child = spawn(program, ['serve', '--config', config], { stdio: ['ignore', 'ignore', 'pipe'] });
    const log = [];
    child.stderr.on('data', (data) => { log.push(data); if (log.length > 200) log.shift(); });
    return { name, mqtt, admin, config, process: child, log };
  });
  const base = `http://127.0.0.1:${nodes[0].admin}/`;
  return {
    nodes,
    base,
    ask: async (path) => (await fetch(`${base}api/v1/${path}`, { headers: { authorization: `Bearer ${TOKEN}` } })).json(),
    async ready() {
      for (const node of nodes) await until(`${node.name} serves`, async () => (await fetch(`http://127.0.0.1:${node.admin}/readyz`)).ok);
    },
    printLogs() {
      for (const node of nodes) console.error(`--- ${node.name} ---\n${Buffer.concat(node.log).toString().split('\n').slice(-12).join('\n')}`);
    },
    stop(keepData) {
      for (const node of nodes) node.process.kill('SIGKILL');
      if (!keepData) rmSync(folder, { recursive: true, force: true, maxRetries: 5 });
    },
  };
}
