// Which screen is shown, how often it asks, and who may see it.

import { api, ownNode, whenLoggedOut } from './api.js';
import { sign, verdict } from './attention.js';
import { bridge, bridges } from './bridges.js';
import { client } from './client.js';
import { config } from './config.js';
import { console_ } from './console.js';
import { visible } from './format.js';
import { clients, sessions, subscriptions } from './lists.js';
import { node, nodes } from './nodes.js';
import { overview } from './overview.js';
import { message, retained } from './retained.js';
import { explain } from './story.js';
import { topic, topics } from './topics.js';
import { trace } from './trace.js';
import { field, h, outcome, run, say } from './ui.js';
import { group, role, roles, user, users } from './users.js';

const EVERY = 2000;
const SLOWEST = 30_000;

const SCREENS = [
  ['', 'Overview', overview],
  ['explain', 'Explain', explain],
  ['nodes', 'Nodes', nodes, node],
  ['clients', 'Clients', clients, client],
  ['sessions', 'Sessions', sessions],
  ['subscriptions', 'Subscriptions', subscriptions],
  ['topics', 'Topics', topics, topic],
  ['retained', 'Retained', retained, message],
  ['bridges', 'Bridges', bridges, bridge],
  ['users', 'Users', users, user],
  ['roles', 'Roles', roles, role],
  ['console', 'Console', console_],
  ['trace', 'Trace', trace],
  ['config', 'Config', config],
  ['groups', null, users, group],
];

const main = document.getElementById('main');
const nav = document.getElementById('nav');
const health = document.getElementById('health');
const where = document.getElementById('where');
const unheard = document.getElementById('unheard');
const trouble = document.getElementById('trouble');

let screen = null;
let timer = 0;
let failures = 0;
// Counts the screens, so that an answer for one that was left is not shown on the next.
let turn = 0;

const links = SCREENS.filter(([, title]) => title).map(([path, title]) => h('a', { href: `#/${path}` }, title));
nav.append(...links);

function show(make, index) {
  turn += 1;
  screen?.close?.();
  main.replaceChildren();
  main.classList.remove('stale');
  links.forEach((link, i) => (i === index ? link.setAttribute('aria-current', 'page') : link.removeAttribute('aria-current')));
  links[index]?.scrollIntoView({ block: 'nearest', inline: 'nearest' });
  screen = make(main);
  document.title = screen.title === 'Overview' ? 'Nightjar' : `${screen.title} · Nightjar`;
  schedule(0);
}

function route(moved) {
  const [path, query = ''] = location.hash.replace(/^#\/?/, '').split('?');
  const cut = path.indexOf('/');
  const first = cut < 0 ? path : path.slice(0, cut);
  const index = SCREENS.findIndex(([name]) => name === first);
  const [, , all, one] = SCREENS[index] || [];
  let rest = '';
  try {
    rest = cut < 0 ? '' : decodeURIComponent(path.slice(cut + 1));
  } catch { /* an address that nobody made here */ }
  if (index < 0 || (rest && !one)) show(nowhere, -1);
  else if (rest) show((root) => one(root, rest), index);
  else show((root) => all(root, rest, new URLSearchParams(query)), index);
  if (moved) {
    main.focus({ preventScroll: true });
    window.scrollTo(0, 0);
  }
}

function nowhere(root) {
  root.append(h('p', { class: 'panel empty' }, 'Page not found. ', h('a', { href: '#/' }, 'Go to the overview')));
  return { title: 'Not found' };
}

function schedule(delay) {
  clearTimeout(timer);
  // A hidden tab asks nothing.
  if (document.hidden || !screen || screen.login) return;
  timer = setTimeout(ask, delay);
}

async function ask() {
  const mine = turn;
  const asking = screen;
  let known = false;
  try {
    const begun = Date.now();
    const [status, attention] = await Promise.all([asking.status && api('status'), api('alerts')]);
    known = true;
    if (mine !== turn) return;
    showHealth(attention);
    asking.status?.(status, attention);
    await asking.refresh?.();
    if (mine !== turn) return;
    failures = 0;
    trouble.hidden = true;
    main.classList.remove('stale');
    // What costs the broker much is asked less often.
    schedule(Math.max(EVERY, 5 * (Date.now() - begun)));
  } catch (error) {
    if (mine !== turn) return;
    // Not an answer of the broker but a mistake of this page: it is told, and the next round may go better.
    if (error.status === undefined) console.error(error);
    failures += 1;
    const wait = Math.min(SLOWEST, EVERY * 2 ** (failures - 1));
    say(trouble, `Refresh failed: ${error.message}. Retrying in ${Math.round(wait / 1000)} seconds.`);
    trouble.hidden = false;
    health.hidden = !known;
    main.classList.toggle('stale', !known);
    if (!known) asking.stale?.(error.message);
    schedule(wait);
  }
}

function showHealth(attention) {
  const now = verdict(attention);
  health.hidden = false;
  health.className = `health ${now.mark}`;
  say(health, `${sign(now.mark)} ${now.short}`);
  health.setAttribute('aria-label', now.short + now.rest);
  // Whatever a screen does not find may be there. The overview says so in its headline.
  const silent = attention.missing.map((node) => `${node.node} ${node.why}`).join(', ');
  unheard.hidden = !silent || screen.title === 'Overview';
  say(unheard, unheard.hidden ? '' : visible(`Data is incomplete: ${silent}.`));
  ownNode().then((node) => say(where, node ? `on ${visible(node)}` : ''), () => {});
}

function login(root) {
  const token = field('Token', { type: 'password', required: true, autocomplete: 'current-password',
    hint: 'Enter the token from the admin.token file in the data directory. If the configuration sets admin.token, enter that value.' });
  const button = h('button', {}, 'Log in');
  const result = outcome();
  const form = h('form', { class: 'panel login' }, h('h1', {}, 'Nightjar'), token.element, button, result.element);
  form.addEventListener('submit', (event) => {
    event.preventDefault();
    run(button, result, async () => {
      try {
        await api('login', { method: 'POST', body: { token: token.input.value.trim() } });
      } catch (error) {
        throw error.status === 401 || error.status === 403 ? new Error('invalid token') : error;
      }
      document.body.classList.remove('out');
      route(true);
    });
  });
  root.append(form);
  setTimeout(() => token.input.focus(), 0);
  return { title: 'Log in', login: true };
}

whenLoggedOut(() => {
  if (screen?.login) return;
  document.body.classList.add('out');
  health.hidden = trouble.hidden = unheard.hidden = true;
  show(login, -1);
});

document.getElementById('skip').addEventListener('click', (event) => {
  event.preventDefault();
  main.focus();
});
window.addEventListener('hashchange', () => {
  if (!screen?.login) route(true);
});
document.addEventListener('visibilitychange', () => schedule(0));
route(false);
