// A stand-in for the admin API, for work on the page without a broker: the API's answers with plausible data, odd
// names among them. `node tests/page/fake.mjs [PORT [BROKER]]`, then http://127.0.0.1:PORT, token "fake";
// BROKER is the port of a broker's WebSocket listener, for the console.
import { readFileSync } from 'node:fs';
import { createServer } from 'node:http';
import { connect } from 'node:net';
import { fileURLToPath } from 'node:url';
import { bridgeSettingsAnswer, queueAnswer } from './fake-bridges.mjs';
import { deadLetterAnswer, makeDeadLetters } from './fake-dead-letters.mjs';
import { callerOf, isAllowed, loginAnswer, makeTeam, teamAnswer } from './fake-team.mjs';

const FOLDER = new URL('../../src/admin/src/page/', import.meta.url);
const KINDS = { html: 'text/html; charset=utf-8', css: 'text/css; charset=utf-8', js: 'text/javascript; charset=utf-8', svg: 'image/svg+xml' };

export const TOKEN = 'fake';
export const ODD = {
  markup: '<img src=x onerror="document.title=\'hacked\'">',
  rtl: '\u202Egnp.elif-\u05D0\u05D1\u05D2',
  long: 'sensor-' + 'x'.repeat(293),
  control: 'bell\u0007tab\tnewline\nend',
  path: 'a/b?c#d%2F e&f=g',
  dots: '..',
  spaced: 'la\u00admp ',
  quote: '"\'`;--</script>',
};

const DAY = 86_400_000;
const at = (ms) => new Date(Date.now() + ms).toISOString();
const started = Date.now() - 3.2 * DAY;

function makeClients(many) {
  const ids = [...Object.values(ODD), ...Array.from({ length: many }, (_, i) => `plant-${String(i).padStart(3, '0')}`)];
  return ids.map((id, i) => ({
    client_id: id, user: i % 5 === 0 ? null : id === ODD.markup ? ODD.markup : `user-${i % 7}`,
    address: i % 3 ? `192.0.2.${i}:51${i}` : '[2001:db8::1234:5678:9abc]:51234', listener: i % 4 ? 'default' : 'tls',
    transport: i % 4 ? 'tcp' : 'tls', version: ['5', '3.1.1', '5', '3.1'][i % 4], connected_at: at(-i * 731_000 - 4000), keep_alive: i % 6 ? 60 : 0,
    last_message_at: i % 7 ? at(-i * 900) : null, message_rate: i % 7 ? 5 / i : 0,
    clean_start: i % 2 === 0, subscriptions: i % 9, queued: i % 11 === 3 ? 1204 : 0, inflight: i % 11 === 3 ? 20 : 0, node: `n${1 + (i % 2)}`,
  }));
}

const subscriptionsOf = (c) => Array.from({ length: c.subscriptions }, (_, i) => ({
  client_id: c.client_id, filter: i === 1 ? '$share/workers/plant/#' : i === 2 ? ODD.markup + '/#' : i === 3 ? ODD.rtl : `plant/${i}/+/temperature`, share: i === 1 ? 'workers' : null,
  qos: i % 3, no_local: i === 4, retain_as_published: i === 2, retain_handling: i % 3, identifier: i === 2 ? 7 : null,
}));

const payloads = [
  '{"celsius":21.5,"at":"2026-11-25T07:00:00Z","tags":["a","b"]}', '<b>bold</b><script>document.title="hacked"</script>', '21.5',
  Buffer.from([0, 1, 2, 253, 254, 255, 65, 66]), '', '\u202Eright to left', 'line one\nline two',
];

function makeRetained() {
  const topics = [ODD.markup, ODD.rtl, '/', 'a//b', ODD.long, ODD.control, ...Array.from({ length: 70 }, (_, i) => `plant/${i}/temperature`)];
  return topics.map((topic, i) => ({ topic, data: Buffer.from(payloads[i % payloads.length]), qos: i % 3, retained_at: at(-i * 60_000), expires_at: i % 4 ? null : at(3_600_000) }));
}

function makeBridges() {
  const carries = (line, sent, received) => ({ line, sent: { messages: sent, bytes: sent * 61 }, received: { messages: received, bytes: received * 40 } });
  const of = (name, state, more = {}) => ({
    name, state, since: at(-812_000), mode: 'running', address: `mqtts://${name}.example:8883`, addresses: [`mqtts://${name}.example:8883`, 'mqtts://10.0.0.2:8883'],
    speaks: state === 'connected' ? 'MQTT 5' : null, last_error: null, last_error_at: null, retry_at: null,
    queue: { messages: 0, bytes: 0, oldest_ms: null, under_way: 0, dropped: 0 }, set_aside: { too_large: 0, refused: 0, closed_at: 0 }, not_taken: { too_large: 0, refused: 0 },
    acknowledged: 81_203, unmatched: 0, echoes: 12, connects: 3, failures: 2, refused_filters: [], limitations: [],
    rules: [carries('"sensors/#" out 1 "" "plant7/"', 81_210, 0), carries('"commands/#" in 1 "" "plant7/"', 0, 512)], changed: [], ...more,
  });
  return [
    of('cloud', 'connected', { queue: { messages: 3, bytes: 540, oldest_ms: 1000, under_way: 3, dropped: 0 }, changed: ['keep_alive'],
      catch_up: { remaining_seconds: 720, rate: 300, advice: 'raise bridges.cloud.catch_up_rate' }, remote_dropped: 4 }),
    of('hub', 'waiting', {
      last_error: `mqtts://hub.example:8883: ${ODD.markup} refused: not authorized (0x87)`, last_error_at: at(-4000), retry_at: at(21_000), failures: 41,
      queue: { messages: 120_331, bytes: 21_000_000, oldest_ms: 5_400_000, under_way: 0, dropped: 7 }, set_aside: { too_large: 2, refused: 0, closed_at: 1 },
      refused_filters: [`${ODD.rtl}/#`], limitations: [`QoS 2 ${ODD.markup}`], rules: [carries(`"${ODD.markup}/#" out 2 "" ""`, 4, 0), carries(`"${'deep/'.repeat(40)}#" both 1 "" ""`, 0, 0)],
    }),
    of('night-shift', 'paused', { mode: 'paused', address: null }), of('spare', 'idle', { connects: 0 }), of('old', 'drained', { mode: 'draining' }),
  ];
}

/** The server; `state` may be changed while it runs. `broker` is the port of a WebSocket listener. */
export function fake(broker, many = 120) {
  const state = { clients: makeClients(many), bridges: makeBridges(), retained: makeRetained(), deadLetters: makeDeadLetters(ODD), team: makeTeam(ODD), sharedQueues: [], delayed: ['lamp/hall', ODD.markup], receiver: () => 'n1', mode: 'good', level: 'info', drops: 120, refusals: 0, gone: false };

  const CHECKS = {
    good: [['journal', true, 'written 12 ms ago'], ['disk', true, '61 GB free'], ['listeners', true, '3 open'], ['loops', true, '2 of 2 responding']],
    bad: [['journal', false, 'No space left on device (os error 28)'], ['disk', false, '0 B free'], ['listeners', true, '3 open'], ['loops', true, '2 of 2 responding']],
  };

  function status() {
    const t = (Date.now() - started) / 1000;
    const wave = (n, size) => Math.round(size * (1 + 0.4 * Math.sin(t / n) + 0.2 * Math.random()));
    state.drops += wave(3, 4);
    const bad = state.mode === 'bad';
    return {
      upgrade: state.upgrade,
      version: '0.1.0', node_id: '7f3c9a10', started_at: new Date(started).toISOString(), uptime_seconds: Math.round(t),
      durability: state.mode === 'memory' ? 'memory' : 'sync', data_folder: '/var/lib/nightjar',
      ready: !bad, checks: CHECKS[bad ? 'bad' : 'good'].map(([name, ok, detail]) => ({ name, ok, detail })),
      clients: { connected: state.clients.length, maximum: 1531, sessions: 214, disconnected: 88, half_open: 2 },
      subscriptions: 4213, shared_subscriptions: 12, retained: { messages: state.retained.length, bytes: 81_233 }, queued: { messages: 13_244, bytes: 2_310_000 },
      journal: { waiting_bytes: 4096, sync_p50_us: 312, sync_p99_us: 1130, syncs: 1_203_442, journal_bytes: 268_435_456, disk_free_bytes: bad ? 0 : 61_234_567_890, poisoned: bad },
      memory: { resident_bytes: 84_000_000, maximum_bytes: 131_000_000 }, totals: { publish_received: 123_456_789 },
      dropped: { slow: 0, queue_full: state.drops, expired: 3120, too_large: 2, denied: 41 }, refused: { credentials: 17, quota: 0 }, denied: { publish: 5, subscribe: 0 },
      rates: { publish_received: wave(9, 5200), publish_sent: wave(7, 21_300), bytes_received: wave(9, 812_000), bytes_sent: wave(7, 3_410_000), dropped: wave(3, 2) },
    };
  }

  function client(c) {
    return {
      ...c, method: 'password', tls: c.transport === 'tls' ? 'TLS 1.3' : null, session: { present: true, persistent: !c.clean_start, expiry_seconds: c.clean_start ? 0 : 86_400, expires_at: null, queued_bytes: c.queued * 180 },
      inflight_in: 0, inflight_out: c.inflight, window: 20, outbox_bytes: 1320, limits: { receive_maximum: 100, max_packet_size: 1_048_576, client_max_packet_size: null, max_subscriptions: 2 ** 63, queue_messages: 100_000, queue_bytes: 1_000_000_000 },
      last_topic: c.last_message_at && ODD.markup, received: 120_331, sent: 98_120, subscriptions: subscriptionsOf(c),
      drops: c.queued ? [{ at: at(-9000), topic: 'plant/3/temperature', reason: 'queue_full', count: 812 }, { at: at(-9500), topic: null, reason: 'expired', count: 1 }] : [],
      will: c.clean_start ? null : { topic: ODD.markup, qos: 1, retain: true, delay_seconds: 30, payload_bytes: 4 },
    };
  }

  /** What the broker says of all that needs attention. */
  function attention() {
    const alert = (kind, severity, text, next, more) => ({ kind, severity, text, next, command: null, link: null, subject: null, others: [], node: 'n1', since: at(-60_000), manual: `docs/alerts.md#${kind}`, ...more });
    const missing = alert('node_missing', 'critical', 'n3 does not answer.', 'Start the node. If it is permanently lost, run: nightjar ctl cluster replace n3.', { command: 'nightjar ctl cluster status', link: '#/nodes', subject: 'n3', node: null });
    const refused = alert('client_refused', 'warning', `${ODD.markup} failed to publish ${(state.refusals += 1)} times.`, 'Add an access rule that allows the topic.', {
      others: [{ name: 'plant-003', link: '#/clients/plant-003' }], link: `#/clients/${encodeURIComponent(ODD.markup)}`, subject: ODD.markup });
    const alerts = {
      good: [], down: [missing, refused], memory: [alert('acknowledged_early', 'warning', 'Acknowledgements are not durable: all data is kept only in memory.', 'Set store.durability to "sync".', {})],
      bad: [alert('not_durable', 'critical', 'Messages are not being acknowledged: a journal write failed (No space left on device).', 'Free some disk space, then restart the broker.', { command: 'nightjar health' })],
    }[state.mode];
    const headline = alerts.length ? `${alerts[0].text}${alerts.length > 1 ? ' There is 1 more alert.' : ''}` : 'All is well: 3 nodes, and every acknowledgement is durable.';
    return { ok: !alerts.length, headline, alerts, nodes: 3, missing: state.mode === 'down' ? [{ node: 'n3', why: 'does not answer' }] : [] };
  }

  function nodes() {
    const receiver = state.receiver();
    const figures = (more) => ({ version: '0.1.0', started_at: at(-3 * DAY), ready: true, clients: 63, sessions: 214, subscriptions: 4213, retained: state.retained.length, bridges: ['cloud'],
      messages_in: 2600.4, messages_out: 10_650.1, processors: 0.42, memory_bytes: 84_000_000, disk_free_bytes: 61_234_567_890, ...more });
    const node = (name, more) => ({ name, this: name === receiver, up: true, stage: 'active', leads: 5, address: `${name}:7883`, last_seen: null, why: null, figures: figures({}), ...more });
    const dead = { up: false, last_seen: at(-60_000), why: 'does not answer', figures: null, leads: 0 };
    return [node('n1'), node('n2', { figures: figures({ bridges: [ODD.markup], clients: 61 }) }), node('n3', state.mode === 'down' ? dead : {})];
  }

  function history(query) {
    const span = Number(query.get('span') || 3600);
    const step = span > 3600 ? 60 : 10;
    const length = span / step;
    const wave = (size) => Array.from({ length }, (_, i) => (i % 97 === 50 ? null : Math.round(size * (1 + 0.5 * Math.sin(i / 17)))));
    const names = ['publish_received', 'publish_sent', 'bytes_received', 'bytes_sent', 'dropped', 'connected', 'queued', 'memory_bytes', 'disk_free_bytes', 'processors'];
    return { step_seconds: step, since: at(-span * 1000), series: Object.fromEntries(names.map((name, i) => [name, wave(10 ** (i % 5))])),
      marks: [{ at: at(-span * 400), what: 'started', node: 'n2' }, { at: at(-span * 200), what: `changed ${ODD.markup}`, node: 'n1' }],
      gaps: [{ node: 'n2', since: at(-span * 500), until: at(-span * 400) }], missing: [] };
  }

  const moving = ['plant/1/temperature', 'plant/1/speed', 'plant/2/temperature', `${ODD.markup}/x`, '/home/light', 'yard'];
  let looks = 0;
  function levels(under) {
    looks += 1;
    const below = moving.filter((topic) => under === null || topic.startsWith(`${under}/`));
    const begin = under === null ? 0 : under.length + 1;
    const found = new Map();
    for (const topic of below) {
      const end = topic.indexOf('/', begin);
      const level = end < 0 ? topic : topic.slice(0, end);
      const of = found.get(level) || { topic: level, topics: 0, retained: 0, messages: 0, last_message_at: at(-500), value: null };
      of.topics += 1;
      of.messages += looks * 14;
      if (end < 0) of.value = { client_id: ODD.markup, is_will: false, is_retained: true, is_sparkplug: false, bytes: 8, payload_preview: topic === 'yard' ? ODD.markup : '21.5 °C', subscribers: 2 };
      found.set(level, of);
    }
    return { items: [...found.values()], next: null, too_many: false, missing: [] };
  }

  function topicHistory(query) {
    const message = (age) => {
      const data = Buffer.from(JSON.stringify({ [ODD.markup]: 21 + Math.sin(Date.now() / 9000 - age), unit: ODD.rtl }));
      return { at: at(-age * 2000), client_id: ODD.markup, is_will: false, qos: 1, retain: false, bytes: data.length, payload_base64: data.toString('base64'), node: 'n1', sparkplug: null };
    };
    return { messages: (query.has('cursor') ? [0] : [3, 2, 1, 0]).map(message), retained: null, cursor: 'x', gap: null, missing: [] };
  }

  const disconnected = (c) => ({ client_id: c.client_id, user: c.user, address: '192.0.2.7', disconnected_at: c.connected_at, reason: ODD.markup, last_message_at: c.last_message_at, persistent: !c.clean_start, node: c.node });

  /** What is known of a name. */
  function stories(kind, subject) {
    const say = (about, ok, text, more) => ({ about, text, ok, at: null, node: 'n1', client_id: null, ...more });
    const all = [
      say('connection', true, `Connected since this morning, from 192.0.2.1.`), say('subscriptions', true, 'Subscribed to plant/# with QoS 1, which is allowed: rules:2: allow everyone to all on #.'),
      say('queue', null, '1204 messages are queued for this client.'),
      say('refused_publish', false, `${ODD.markup} failed to publish 71 times on hall/press: denied by an access rule (rules:1: deny everyone to publish on hall/#).`, { at: at(-90_000), client_id: ODD.markup, node: 'n2' }),
    ];
    return { about: subject, answers: [{ kind, name: subject, node: 'n1', connected: kind === 'topic' ? null : true, ok: false, summary: all.at(-1).text, sentences: all }], missing: [] };
  }

  /** The order that a list is asked for. */
  function sorted(items, query) {
    const by = query.get('sort');
    const compare = (a, b) => (a === b ? 0 : a === null || a < b ? -1 : 1);
    const all = by ? [...items].sort((a, b) => compare(a[by], b[by])) : items;
    return query.get('order') === 'desc' ? all.reverse() : all;
  }

  function paged(unsorted, query) {
    const items = sorted(unsorted, query);
    const from = Number(query.get('cursor') || 0);
    const to = from + Number(query.get('limit') || 50);
    return { items: items.slice(from, to), next: to < items.length ? String(to) : null, ...(from ? {} : { total: items.length }) };
  }

  const session = (c) => ({ client_id: c.client_id, user: c.user, connected: c.clean_start === false, expires_at: null, queued: c.queued, queued_bytes: c.queued * 180, subscriptions: c.subscriptions });
  const preview = (m) => ({ topic: m.topic, bytes: m.data.length, qos: m.qos, payload_preview: m.data.includes(0) ? null : m.data.toString('utf8').slice(0, 120), retained_at: m.retained_at, expires_at: m.expires_at });
  const listeners = () => ['default', 'tls', ODD.markup].map((name, i) => ({
    name, address: ['0.0.0.0:1883', '[::]:8883', 'unix:/run/nightjar.sock'][i], transports: [['mqtt'], ['mqtt', 'websocket'], ['mqtt']][i], tls: i === 1,
    anonymous: i === 2, connections: [80, 46, 0][i], max_connections: i ? 2 ** 63 : 100_000, certificate_expires: i === 1 ? at(12 * DAY) : null,
  }));

  const stream = { name: 'plant', state: 'unconfigured', is_configured: false, topics: [`${ODD.markup}/#`, ODD.long, ODD.rtl], max_age_seconds: null, max_bytes: 2 ** 30,
    limits_apply_at: null, messages: 1_203_442, bytes: 268_435_456, first_offset: 1, next_offset: 1_203_443, oldest_at: at(-3 * DAY), newest_at: at(-DAY) };
  const replay = { id: '0a1b2c3d', stream: 'plant', bridge: 'cloud', filter: ODD.long, from: at(-2 * DAY), to: at(-DAY), state: 'failed', error: ODD.markup,
    percent: 42, queued: 81_203, excluded: 12, skipped: 7, started_at: at(-60_000), started_by: ODD.markup };

  function trace(answer) {
    answer.writeHead(200, { 'Content-Type': 'application/x-ndjson' });
    let n = 0;
    const timer = setInterval(() => {
      n += 1;
      answer.write(JSON.stringify({ at: Date.now(), event: ['received', 'routed', 'dropped'][n % 3], client: ODD.markup, address: '192.0.2.1:5000', packet: 'PUBLISH', topic: `plant/${n}`, qos: n % 3, ...(n % 3 === 2 && { detail: 'queue full' }) }) + '\n');
    }, 40);
    answer.on('close', () => clearInterval(timer));
  }

  const find = (id) => state.clients.find((c) => c.client_id === id);
  const none = { code: 404, error: 'not found' };

  /** The answer about one bridge. */
  function bridgeAnswer(method, [, id, what], query) {
    const found = state.bridges.find((b) => b.name === id);
    if (!found) return none;
    if (what === 'map') {
      const topic = query.get('topic');
      return { topic, out: topic.startsWith('sensors/') ? { topic: `plant7/${topic}`, rule: 1, line: found.rules[0].line } : null, in: null };
    }
    if (method === 'DELETE' && !what) state.bridges = state.bridges.filter((b) => b !== found);
    if (what === 'settings') found.changed = [];
    if (method === 'POST') {
      if (id === 'spare') return { code: 422, error: 'the configuration is invalid: nothing was changed', mistakes: [`--set: bridges.spare.mode: ${ODD.markup} is set on the command line`] };
      [found.mode, found.state] = { pause: ['paused', 'paused'], resume: ['running', 'connected'], drain: ['draining', 'draining'] }[what];
      if (!found.changed.includes('mode')) found.changed.push('mode');
    }
    const queued = found.queue.messages;
    return { ...found, account: { accepted: 81_207 + queued, delivered: 81_203, queued, dead: { too_large: 4 }, discarded: {} } };
  }

  /** The answer to one question, as a value. */
  function answer(method, parts, query, body) {
    const [what] = parts;
    if (what === 'dead-letters') return deadLetterAnswer(state, method, parts[1], query, paged);
    const id = query.get('name') ?? parts[1];
    const isFound = (c) => c.client_id.includes(query.get('search') || '');
    switch (`${method} ${what}${id === undefined ? '' : '/:id'}`) {
      case 'GET status': return status();
      case 'GET alerts': return attention();
      case 'GET nodes': return nodes();
      case 'GET history': return history(query);
      case 'GET alerts/:id': return [{ began_at: at(-DAY), cleared_at: at(-60_000), alert: { kind: 'client_refused', severity: 'warning', text: `${ODD.markup} was rejected.`, node: 'n1', subject: ODD.markup, link: null } }];
      case 'GET counts': return { clients: state.clients.length, sessions: 214, subscriptions: 4213, retained: state.retained.length, queued: 13_244, shared_queues: state.sharedQueues, missing: [] };
      case 'GET disconnected-clients': return paged(state.clients.filter(isFound).slice(0, 12).map(disconnected), query);
      case 'GET topic-tree': return query.get('search') ? { items: [], next: null, missing: [] } : levels(query.get('under'));
      case 'GET topic-history/:id': return topicHistory(query);
      case 'GET users/:id': return { username: id, roles: [], groups: [], connections: [] };
      case 'GET queues/:id': return queueAnswer(id, query, ODD);
      case 'GET dynsec': return { on: false, users: 1, roles: 0 };
      case 'GET all-users': case 'GET bans': case 'GET groups': case 'GET roles': return { items: [], next: null };
      case 'GET roles/:id': return { rolename: id, acls: [{ acltype: 'publishClientSend', topic: '#', allow: true, priority: 0 }] };
      case 'GET streams': return { items: query.has('topic') ? [] : [stream], next: null };
      case 'GET backup': return { running: false, every_seconds: 21_600, folder: '/mnt/backups', last_at: at(-3_600_000), ...(query.get('node') === 'n2' && { failed_at: at(-60_000), error: ODD.markup }) };
      case 'GET delayed': return { items: state.delayed.map((topic) => ({ id: `id-${topic.length}`, topic, publish_at: at(600_000), client_id: ODD.markup, bytes: 3, payload_preview: 'off', qos: 1, retain: false })), next: null };
      case 'DELETE delayed/:id':
        state.delayed = state.delayed.filter((topic) => id !== `id-${topic.length}`);
        return {};
      case 'GET replays': return { items: [replay], next: null };
      case 'GET listeners': return listeners();
      case 'GET bridges':
        for (const b of state.bridges) if (b.state === 'connected') b.rules[0].sent.messages += 37;
        return state.bridges;
      case 'GET bridges/:id': case 'POST bridges/:id': case 'DELETE bridges/:id': return bridgeAnswer(method, parts, query);
      case 'GET clients': return paged(state.clients.filter((c) => isFound(c) && (!query.get('user') || c.user === query.get('user'))), query);
      case 'GET clients/:id': return find(id) ? client(find(id)) : none;
      case 'GET sessions': return paged(state.clients.filter((c) => !c.clean_start && (isFound(c) || c.user?.includes(query.get('search')))).map(session), query);
      case 'GET sessions/:id': return none;
      case 'DELETE clients/:id': case 'DELETE sessions/:id':
        state.clients = state.clients.filter((c) => c.client_id !== id);
        return {};
      case 'GET subscriptions': return paged(state.clients.flatMap(subscriptionsOf), query);
      case 'GET retained': return paged(state.retained.filter((m) => m.topic.startsWith((query.get('filter') || '').replace(/#$/, ''))).map(preview), query);
      case 'GET retained/:id': {
        const m = state.retained.find((r) => r.topic === id);
        if (!m) return none;
        return { topic: m.topic, payload_base64: m.data.toString('base64'), payload_text: null, qos: m.qos, expires_at: m.expires_at, payload_format: false, content_type: ODD.markup, response_topic: null, correlation_data_base64: null, user_properties: [{ name: 'key', value: ODD.markup }] };
      }
      case 'PUT retained/:id':
        state.retained.find((r) => r.topic === id).data = Buffer.from(body.payload);
        return { reason: 'success', code: 0 };
      case 'DELETE retained': {
        const under = query.get('filter').replace(/#$/, '');
        const before = state.retained.length;
        state.retained = state.retained.filter((r) => !r.topic.startsWith(under));
        state.notified = query.get('notify');
        return { deleted: before - state.retained.length, more: false };
      }
      case 'DELETE retained/:id':
        state.retained = state.retained.filter((r) => r.topic !== id);
        return {};
      case 'GET rules/:id': return { allowed: false, rule: { file: 'rules.toml', line: 12, text: 'deny receive plant/#' }, topic: query.get('topic'), why: 'the first matching rule denies the action' };
      case 'GET explain': {
        if (query.get('client') && query.get('topic')) return {
          receives: true, summary: 'deliverable, but publishes from press-1 were denied', drops: [],
          steps: [{ what: 'client', ok: true, detail: 'connected' }, { what: 'subscription', ok: true, detail: 'plant/# at QoS 1' }, { what: 'publishers', ok: null, detail: 'publishes from press-1 were denied' }],
        };
        const [kind, subject] = ['client', 'topic', 'about'].map((name) => [name, query.get(name)]).find(([, value]) => value);
        return subject === 'nobody' ? { ...none, missing: attention().missing } : stories(kind === 'about' ? 'client' : kind, subject);
      }
      case 'GET config': return { toml: `data = "/var/lib/nightjar"\ndurability = "sync"\nworkers = "cores" # default\n\n[sys]\npresence = false # default\n\n[admin]\naddress = "127.0.0.1:9883"\ntoken = "***"\n# ${ODD.markup}\n${'origins = ["' + 'x'.repeat(160) + '"]'}\n` };
      case 'GET log': return { level: state.level };
      case 'PUT log':
        state.level = body.level;
        return { level: state.level };
      case 'GET config/:id': return id === 'diff' ? state.configDiff ?? { differences: [], nodes: [], missing: [] } : none;
      case 'POST reload/:id': return id === 'preview' ? state.reloadPreview ?? { nodes: [], missing: [] } : none;
      case 'POST reload':
        state.reloadedNodes = query.get('nodes');
        return state.reload ?? { code: 422, error: 'the configuration has 1 error', mistakes: [`limits.max_inflight: ${ODD.markup} is not a number`] };
      default: return none;
    }
  }

  const server = createServer(async (request, reply) => {
    const url = new URL(request.url, 'http://fake');
    const send = (code, kind, body, more = {}) => reply.writeHead(code, { 'Content-Type': kind, 'Content-Security-Policy': "default-src 'self'", ...more }).end(body);
    const json = (code, value, more) => send(code, 'application/json', JSON.stringify(value), more);
    let text = '';
    for await (const piece of request) text += piece;
    if (url.pathname === '/' || url.pathname.startsWith('/page/')) {
      const file = url.pathname === '/' ? 'index.html' : url.pathname.slice(6);
      try {
        return send(200, KINDS[file.split('.').pop()], readFileSync(fileURLToPath(new URL(file, FOLDER))));
      } catch {
        return json(404, { error: 'not found' });
      }
    }
    if (!url.pathname.startsWith('/api/v1/')) return json(404, { error: 'not found' });
    if (state.gone) return request.socket.destroy();
    const parts = url.pathname.slice(8).split('/').map(decodeURIComponent);
    const body = text ? JSON.parse(text) : {};
    if (parts[0] === 'login') {
      const { code = 200, cookie, ...login } = loginAnswer(state.team, request, parts[1], body, TOKEN);
      return json(code, login, cookie && { 'Set-Cookie': cookie });
    }
    const caller = callerOf(state.team, request);
    if (!caller) return json(401, { error: 'authentication required' });
    if (!isAllowed(caller.role, request.method, parts, body)) return json(403, { error: 'your role does not allow this' });
    if (state.mode === 'down' && url.searchParams.get('node') === 'n3') return json(502, { error: 'n3 does not answer' });
    if (parts[0] === 'trace') return trace(reply);
    const value = teamAnswer(state.team, request.method, parts, url.searchParams, body, caller)
      ?? bridgeSettingsAnswer(state, request.method, parts, body) ?? answer(request.method, parts, url.searchParams, body);
    const { code, ...rest } = value;
    return Array.isArray(value) ? json(200, value) : json(code || 200, rest);
  });
  // The console's connection goes on to a WebSocket listener of a broker, byte by byte.
  server.on('upgrade', (request, socket, head) => {
    if (!broker || request.url !== '/mqtt') return socket.destroy();
    const lines = request.rawHeaders.map((part, i) => part + (i % 2 ? '\r\n' : ': ')).join('');
    const on = connect(broker, '127.0.0.1', () => {
      on.write(`GET /mqtt HTTP/1.1\r\n${lines}\r\n`);
      on.write(head);
      socket.pipe(on).pipe(socket);
    });
    on.on('error', () => socket.destroy());
    return socket.on('error', () => on.destroy());
  });
  return { server, state };
}

if (process.argv[1] === fileURLToPath(import.meta.url)) {
  const port = Number(process.argv[2] || 8000);
  fake(Number(process.argv[3] || 0)).server.listen(port, '127.0.0.1', () => console.log(`http://127.0.0.1:${port}, token "${TOKEN}"`));
}
