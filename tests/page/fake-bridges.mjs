// The endpoints of the fake broker that read, change and test the settings of a bridge, and that browse a queue.

const DEFAULTS = {
  address: [], topics: [], filter: 'none', preset: 'none', version: 'auto', client_id: 'auto', username: 'none', password: 'none', keep_alive: '1m',
  ca: 'system', certificate: 'none', key: 'none', clean_start: false, max_inflight: 1000, exclude: [], format: 'json', token: 'none', headers: [],
};
const SECRETS = ['password', 'token'];
/** A page with payloads has at most this many messages. */
const PAYLOAD_PAGE = 20;

function settingsOf(bridge) {
  const set = { address: bridge.addresses, topics: bridge.rules.map((rule) => rule.line), username: 'plant7', password: 'secret', keep_alive: '30s', ...bridge.settings };
  return Object.entries({ ...DEFAULTS, ...set }).map(([key, value]) => ({
    key, value: SECRETS.includes(key) && key in set ? '***' : value, is_secret: SECRETS.includes(key), is_default: !(key in set),
    expected: key === 'keep_alive' ? 'a duration of whole seconds from 1s to 65535s, such as "60s"' : `a ${typeof value}`,
  }));
}

function invalid(name, settings) {
  const mistakes = Object.keys(settings).filter((key) => key.includes('<')).map((key) => `bridges.${name}.${key}: unknown setting`);
  for (const line of settings.topics ?? []) {
    if (line.includes('#/')) mistakes.push(`bridges.${name}.topics: ${JSON.stringify(line)}: # must be the last topic level`);
  }
  return mistakes.length > 0 && { code: 422, error: 'the configuration is invalid: nothing was changed', mistakes };
}

function test({ topic, payload, queued, send }) {
  const preview = queued ? 'the oldest message' : topic && `PUBLISH ${topic}\n${payload}`;
  return { error: null, credentials_checked: true, outcome: preview ? 'written' : null, preview: preview ?? null, sent: send };
}

/** Answers a request about a bridge's settings, or returns `undefined`. `state.bridgeTest` replaces the result of a test. */
export function bridgeSettingsAnswer(state, method, [resource, name, action], body) {
  if (resource !== 'bridges') return undefined;
  const found = state.bridges.find((bridge) => bridge.name === name);
  if (method === 'GET' && action === 'settings') return found ? { items: settingsOf(found) } : { code: 404, error: 'no such bridge' };
  if (action === 'test') return invalid(name, body.settings ?? {}) || (state.bridgeTest ?? test(body));
  if (method !== 'PUT' && method !== 'PATCH') return undefined;
  if (invalid(name, body)) return invalid(name, body);
  if (method === 'PATCH') return Object.assign(found, { settings: { ...found.settings, ...body } });
  const idle = { messages: 0, bytes: 0 };
  const rules = body.topics.map((line) => ({ line, sent: idle, received: idle }));
  const addresses = body.address.map((url) => url.replace(/^(https?:\/\/[^/]+)\/.+/, '$1/***'));
  const template = state.bridges.find((bridge) => bridge.state === 'idle');
  state.bridges.push({ ...template, name, address: null, addresses, rules, settings: { ...body, address: addresses }, changed: Object.keys(body) });
  return state.bridges.at(-1);
}

/** Every queue has 120 messages. The queue `nobody` does not exist. */
export function queueAnswer(name, query, odd) {
  if (name === 'nobody') return { code: 404, error: 'no such queue' };
  const all = Array.from({ length: 120 }, (_, sequence) => {
    const data = Buffer.from([[0, 1, 255], odd.markup][sequence] ?? JSON.stringify({ queue: name, sequence }));
    return {
      sequence, arrived_at: sequence ? new Date(Date.now() - (120 - sequence) * 1000).toISOString() : null, topic: [odd.markup, odd.long][sequence] ?? `waiting/${sequence}`,
      qos: 1, retain: sequence === 2, bytes: data.length, payload_preview: sequence ? data.toString() : null, payload_base64: query.has('payloads') ? data.toString('base64') : null,
    };
  });
  const rest = all.filter((message) => message.sequence >= Number(query.get('cursor')));
  const limit = Math.min(Number(query.get('limit')), query.has('payloads') ? PAYLOAD_PAGE : Infinity);
  return { items: rest.slice(0, limit), next: rest[limit] ? String(rest[limit].sequence) : null, total: all.length };
}
