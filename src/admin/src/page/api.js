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

/** An address beside this page, so that a proxy may serve it below any path. */
export function address(path) {
  return new URL(path, document.baseURI);
}

function query(path, parameters) {
  const pairs = Object.entries(parameters).filter(([, value]) => value !== '' && value !== null && value !== undefined);
  return pairs.length ? (path.includes('?') ? '&' : '?') + new URLSearchParams(pairs) : '';
}

/** A path's last segment: a client identifier or a topic, slashes and all. */
export function segment(text) {
  return encodeURIComponent(text);
}

/** The path of a client, a session or a retained message. A browser takes `.` and `..` out of a path, so they go beside it. */
export function item(kind, name) {
  return /^\.\.?$/.test(name) ? `${kind}/-?name=${name}` : `${kind}/${segment(name)}`;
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
    answer = await fetch(address('api/v1/' + path + query(path, parameters)), options);
  } catch (error) {
    if (error.name === 'AbortError') throw error;
    throw new ApiError(0, 'the broker is not responding');
  }
  compareClocks(answer.headers.get('Date'), sentAt);
  if (answer.ok) return answer;
  const told = await answer.json().catch(() => ({}));
  if (answer.status === 401 && !expects401) await onLogin();
  throw new ApiError(answer.status, told.error || `the broker returned HTTP ${answer.status}`, told);
}

/** Asks and reads the answer. A question without an answer after 15 seconds has failed. */
export async function api(path, options = {}) {
  const given = new AbortController();
  const timer = setTimeout(() => given.abort(), 15000);
  try {
    const answer = await open(path, { ...options, signal: given.signal });
    const text = await answer.text();
    return text ? JSON.parse(text) : {};
  } catch (error) {
    if (error.name === 'AbortError') throw new ApiError(0, 'the request timed out');
    throw error;
  } finally {
    clearTimeout(timer);
  }
}

let own = null;

/** The name of the node that serves the page; `null` if it is standalone. */
export function ownNode() {
  own ||= api('nodes').then((all) => all.find((node) => node.this)?.name ?? null, (error) => { own = null; throw error; });
  return own;
}
