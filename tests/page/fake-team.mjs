// The logins, accounts, API keys, audit log and webhooks of the fake broker.

export const PASSWORD = 'a-password-for-tests';
const ROLES = ['viewer', 'operator', 'administrator'];
const NOT_FOUND = { code: 404, error: 'not found' };
const NO_CONTENT = { code: 204 };
/** A request for the audit log examines this many entries, so a filtered page can be empty and still have a cursor. */
const AUDIT_SCAN = 60;

const at = (seconds) => new Date(Date.now() + seconds * 1000).toISOString();

export function makeTeam(odd) {
  const account = (name, role, more) => ({ name, role, password: PASSWORD, disabled: false, created_at: at(-86_400), created_by: 'admin.token', ...more });
  const entry = (index) => ({
    id: String(index), at: at(-index * 90), account: index % 2 ? 'oncall' : 'admin-1', role: index % 2 ? 'operator' : 'administrator', method: 'password',
    address: `192.0.2.${index % 7}`, node: `n${1 + (index % 3)}`, action: 'delete session', target: `plant-${index}`, result: 'ok', detail: null,
    ...[
      { account: odd.markup, role: null, node: null, action: 'log in', target: '', result: 'denied', detail: odd.markup },
      { target: odd.markup, result: 'unknown' },
      { account: 'admin.token', method: 'token', action: 'change bridge', target: 'hub', result: 'failed', detail: 'the configuration is invalid' },
      { target: odd.long, address: '2001:db8::1234:5678:9abc' },
    ][index],
  });
  return {
    /** The role of the shared token. */
    role: 'administrator',
    /** If set, every request has this login, as it has behind a single sign-on proxy. */
    sso: null,
    logins: new Map(),
    lastLogin: 0,
    accounts: [account('admin-1', 'administrator'), account('oncall', 'operator'), account('support', 'viewer'), account('former', 'viewer', { disabled: true, created_by: odd.markup })],
    apiKeys: [
      { name: 'deploy', role: 'operator', created_at: at(-3600), created_by: 'former', expires_at: null },
      { name: 'reports', role: 'viewer', created_at: at(-7200), created_by: odd.markup, expires_at: at(-60) },
    ],
    audit: Array.from({ length: 140 }, (_, index) => entry(index)),
    webhooks: [
      { name: 'chat', url: 'https://chat.example/secret', format: 'slack', severity: 'warning', last_sent_at: at(-300), last_error: null },
      { name: 'pager', url: 'https://pager.example/secret', format: 'ntfy', severity: 'critical', authorization: 'Bearer x', last_sent_at: null, last_error: `HTTP 500: ${odd.markup}` },
    ],
  };
}

const loginId = (request) => /nightjar=(\d+)/.exec(request.headers.cookie ?? '')?.[1];

function describe(team, name) {
  const role = name === null ? team.role : team.accounts.find((account) => account.name === name && !account.disabled)?.role;
  return role && { scope: role === 'viewer' ? 'read' : 'full', role, account: name, method: name === null ? 'token' : 'password', logout_url: null };
}

/** The login of a request, if it has one. */
export function callerOf(team, request) {
  return team.sso ?? (team.logins.has(loginId(request)) ? describe(team, team.logins.get(loginId(request))) : undefined);
}

function startLogin(team, name) {
  team.lastLogin += 1;
  team.logins.set(String(team.lastLogin), name);
  return `nightjar=${team.lastLogin}; HttpOnly; SameSite=Strict; Path=/`;
}

function endLogins(team, name) {
  for (const [id, owner] of team.logins) if (owner === name) team.logins.delete(id);
}

/** Answers a request below `login`. The answer's `cookie` is the value of `Set-Cookie`. */
export function loginAnswer(team, request, action, body, token) {
  const caller = callerOf(team, request);
  if (request.method === 'POST' && !action) {
    if (team.isThrottled) return { code: 429, error: 'too many failed logins: try again in 30 seconds' };
    const account = team.accounts.find(({ name, password, disabled }) => name === body.username && password === body.password && !disabled);
    if (!account && body.token !== token) return { code: 401, error: 'invalid credentials' };
    return { ...describe(team, account?.name ?? null), cookie: startLogin(team, account?.name ?? null) };
  }
  if (request.method === 'DELETE') {
    team.logins.delete(loginId(request));
    return { ...NO_CONTENT, cookie: 'nightjar=; Max-Age=0; Path=/' };
  }
  if (!caller && request.url.endsWith('?optional=true') && !team.isSignOnRejected) return NO_CONTENT;
  if (!caller) return { code: 401, error: 'authentication required' };
  if (!action) return caller;
  const account = team.accounts.find(({ name }) => name === caller.account);
  if (account.password !== body.current_password) return { code: 403, error: 'the current password is wrong' };
  if (body.password.length < 12) return { code: 422, error: 'the password is too short' };
  account.password = body.password;
  endLogins(team, account.name);
  return { ...NO_CONTENT, cookie: startLogin(team, account.name) };
}

/** Whether a role may make a request. */
export function isAllowed(role, method, [resource, , action], body) {
  const needs = (required) => ROLES.indexOf(role) >= ROLES.indexOf(required);
  if (['accounts', 'api-keys'].includes(resource)) return needs('administrator');
  if (method === 'GET') return true;
  const isOperation = ['pause', 'resume', 'drain', 'test'].includes(action) && !Object.keys(body.settings ?? {}).length;
  return needs(['bridges', 'alert-webhooks', 'dynsec'].includes(resource) && !isOperation ? 'administrator' : 'operator');
}

function accounts(team, { method, name, action, body, caller }) {
  const shown = (account) => ({ ...account, password: undefined, logins: [...team.logins.values()].filter((owner) => owner === account.name).length });
  if (method === 'GET') return { items: team.accounts.map(shown) };
  const found = team.accounts.find((account) => account.name === (name ?? body.name));
  if (method === 'POST') {
    if (found) return { code: 409, error: 'an account with this name already exists' };
    team.accounts.push({ ...body, disabled: false, created_at: at(0), created_by: caller.account ?? 'admin.token' });
    return shown(team.accounts.at(-1));
  }
  if (!found) return NOT_FOUND;
  if (method === 'PATCH') return shown(Object.assign(found, body));
  endLogins(team, name);
  if (action === 'logins') return NO_CONTENT;
  team.accounts = team.accounts.filter((account) => account !== found);
  return { api_keys: team.apiKeys.filter((key) => key.created_by === name).map((key) => key.name) };
}

function apiKeys(team, { method, name, body, caller }) {
  if (method === 'GET') return { items: team.apiKeys };
  if (method === 'DELETE') {
    team.apiKeys = team.apiKeys.filter((key) => key.name !== name);
    return NO_CONTENT;
  }
  const expiry = body.expires_in_seconds ? at(body.expires_in_seconds) : null;
  team.apiKeys.push({ name: body.name, role: body.role, created_at: at(0), created_by: caller.account ?? 'admin.token', expires_at: expiry });
  return { ...team.apiKeys.at(-1), key: `key-for-${body.name}` };
}

function audit(team, { query }) {
  const matches = (entry) => (!query.has('account') || entry.account === query.get('account'))
    && [entry.action, entry.target, entry.address].some((text) => text.includes(query.get('search') ?? ''));
  const items = [];
  let index = Number(query.get('cursor'));
  for (const end = Math.min(team.audit.length, index + AUDIT_SCAN); index < end && items.length < Number(query.get('limit')); index += 1) {
    if (matches(team.audit[index])) items.push(team.audit[index]);
  }
  return { items, next: index < team.audit.length ? String(index) : null };
}

function webhooks(team, { method, name, action, body }) {
  const shown = ({ authorization, url, ...rest }) => ({ ...rest, url: `${new URL(url).origin}/***`, has_authorization: Boolean(authorization) });
  if (method === 'GET') return { items: team.webhooks.map(shown) };
  if (action === 'test') return { error: team.webhooks.find((webhook) => webhook.name === name).last_error };
  team.webhooks = team.webhooks.filter((webhook) => webhook.name !== name);
  if (method === 'DELETE') return NO_CONTENT;
  team.webhooks.push({ name, ...body, last_sent_at: null, last_error: null });
  return shown(team.webhooks.at(-1));
}

/** Answers a request, or returns `undefined` if it is for another resource. */
export function teamAnswer(team, method, [resource, name, action], query, body, caller) {
  const handler = { accounts, 'api-keys': apiKeys, audit, 'alert-webhooks': webhooks }[resource];
  return handler?.(team, { method, name, action, query, body, caller });
}
