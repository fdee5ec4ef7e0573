// The broker's API: one function, one kind of error.

import { compareClocks } from './format.js';

export class ApiError extends Error {
  constructor(status, text, body) {
    super(text);
    this.status = status;
    this.body = body;
  }
}

let onLogin = () => {};

/** What to do when the broker wants to know who asks. */
export function whenLoggedOut(action) {
  onLogin = action;
}

let onWarning = () => {};

/** Sets the function that shows the broker's warnings about a change. */
export function whenWarned(action) {
  onWarning = action;
}

/** An address beside this page, so that a proxy may serve it below any path. */
export function address(path) {
  return new URL(path, document.baseURI);
}

function query(path, parameters) {
  const pairs = Object.entries(parameters).filter(([, value]) => value !== '' && value !== null && value !== undefined);
  return pairs.length ? (path.includes('?') ? '&' : '?') + new URLSearchParams(pairs) : '';
}

/** A path segment. Use `item` for a name that can contain slashes. */
export function segment(text) {
  return encodeURIComponent(text);
}

/** The path of a named item, such as a client or a retained message. A name that a browser or a proxy could normalise goes into the query. */
export function item(kind, name, suffix = '') {
  return /^\.\.?$|[/\\%;]/.test(name) ? `${kind}/-${suffix}?name=${segment(name)}` : `${kind}/${segment(name)}${suffix}`;
}

/** Sends a request. A read is repeated if it reaches no broker, because a load balancer sends the next attempt to another node. */
async function send(url, options) {
  for (let retries = options.method === 'GET' ? 2 : 0; ; retries -= 1) {
    try {
      const answer = await fetch(url, options);
      const isFromProxy = [502, 503, 504].includes(answer.status) && !answer.headers.get('Content-Type')?.includes('json');
      if (!isFromProxy || !retries) return answer;
    } catch (error) {
      if (error.name === 'AbortError' || !retries) throw error;
    }
  }
}

/** Asks and gives back the open answer; throws for anything but success. */
export async function open(path, { method = 'GET', parameters = {}, body, signal, expects401 = false } = {}) {
  const options = { method, signal, credentials: 'same-origin', cache: 'no-store', headers: { Accept: 'application/json' } };
  if (body !== undefined) {
    options.headers['Content-Type'] = 'application/json';
    options.body = JSON.stringify(body);
  }
  const sentAt = Date.now();
  let answer;
  try {
    answer = await send(address('api/v1/' + path + query(path, parameters)), options);
  } catch (error) {
    if (error.name === 'AbortError') throw error;
    throw new ApiError(0, 'the broker is not responding');
  }
  compareClocks(answer.headers.get('Date'), sentAt);
  if (method !== 'GET') onWarning(answer.headers.get('Nightjar-Warning'));
  if (answer.ok) return answer;
  const told = await answer.json().catch(() => ({}));
  if (answer.status === 401 && !expects401) await onLogin();
  throw new ApiError(answer.status, told.error || `the broker returned HTTP ${answer.status}`, told);
}

/** Asks and reads the answer. A question without an answer after `options.seconds`, by default 15, has failed. */
export async function api(path, options = {}) {
  const given = new AbortController();
  const timer = setTimeout(() => given.abort(), (options.seconds ?? 15) * 1000);
  try {
    const answer = await open(path, { ...options, signal: given.signal });
    const text = await answer.text().catch((error) => {
      throw error.name === 'AbortError' ? error : new ApiError(0, 'the connection to the broker was lost');
    });
    return text ? JSON.parse(text) : {};
  } catch (error) {
    if (error.name === 'AbortError') throw new ApiError(0, 'the request timed out');
    throw error;
  } finally {
    clearTimeout(timer);
  }
}
