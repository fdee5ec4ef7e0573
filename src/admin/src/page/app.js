// Which screen is shown, how often it asks, and who may see it.

import { account, accounts, apiKeys } from './accounts.js';
import { alertHistory } from './alerts.js';
import { api, whenLoggedOut, whenWarned } from './api.js';
import { sign, verdict } from './attention.js';
import { auditLog } from './audit.js';
import { backups } from './backups.js';
import { bans } from './bans.js';
import { editBridge, newBridge } from './bridge-form.js';
import { bridge, bridges } from './bridges.js';
import { client } from './client.js';
import { config } from './config.js';
import { console_ } from './console.js';
import { deadLetterQueue, deadLetters } from './dead-letters.js';
import { delayed } from './delayed.js';
import { disconnected } from './devices.js';
import { visible } from './format.js';
import { clients, sessions, subscriptions } from './lists.js';
import { avoidNodes, localNode, readLocal } from './local-node.js';
import { currentLogin, isLoggedOut, logOut, loginPage, may, ownAccount, setLogin } from './login.js';
import { node, nodes } from './nodes.js';
import { notifications } from './notifications.js';
import { overview } from './overview.js';
import { queuePage } from './queues.js';
import { message, retained } from './retained.js';
import { explain } from './story.js';
import { streamMessages, streamsPage } from './streams.js';
import { topicPage } from './topic.js';
import { trace } from './trace.js';
import { topicTree } from './tree.js';
import { h, say } from './ui.js';
import { group, role, roles, user, users } from './users.js';

const EVERY = 2000;
const SLOWEST = 30_000;

/**
 * Section, path, title, the screen of the whole list, the screen of one item, and the role that they require. A section opens
 * with its first screen.
 */
const SCREENS = [
  ['Overview', '', 'Overview', overview],
  ['Clients', 'clients', 'Connected', clients, client],
  ['Clients', 'disconnected', 'Disconnected', disconnected],
  ['Clients', 'sessions', 'Sessions', sessions],
  ['Clients', 'subscriptions', 'Subscriptions', subscriptions],
  ['Clients', 'queues', null, sessions, queuePage, 'viewer'],
  ['Topics', 'topics', 'Explorer', topicTree, topicPage, 'viewer'],
  ['Topics', 'retained', 'Retained', retained, message, 'viewer'],
  ['Topics', 'streams', 'Streams', streamsPage],
  ['Topics', 'stream-messages', null, streamsPage, streamMessages, 'viewer'],
  ['Topics', 'delayed', 'Delayed', delayed, null, 'viewer'],
  ['Topics', 'console', 'Console', console_, null, 'operator'],
  ['Diagnose', 'explain', 'Explain', explain, null, 'viewer'],
  ['Diagnose', 'trace', 'Trace', trace, null, 'viewer'],
  ['Diagnose', 'alerts', 'Alert history', alertHistory],
  ['Diagnose', 'notifications', 'Notifications', notifications],
  ['Diagnose', 'dead-letters', 'Dead letters', deadLetters, deadLetterQueue, 'viewer'],
  ['Diagnose', 'audit', 'Audit log', auditLog, null, 'viewer'],
  ['Broker', 'nodes', 'Nodes', nodes, node],
  ['Broker', 'bridges', 'Bridges', bridges, bridge],
  ['Broker', 'bridge-form', null, newBridge, editBridge, 'administrator'],
  ['Broker', 'backups', 'Backups', backups],
  ['Broker', 'config', 'Config', config],
  ['Access', 'users', 'MQTT users', users, user],
  ['Access', 'roles', 'MQTT roles', roles, role],
  ['Access', 'bans', 'Bans', bans],
  ['Access', 'groups', null, users, group],
  ['Access', 'accounts', 'Accounts', accounts, account, 'administrator'],
  ['Access', 'api-keys', 'API keys', apiKeys, null, 'administrator'],
  [null, 'account', null, ownAccount],
].map(([section, path, title, all, one, needs = 'monitor']) => ({ section, path, title, all, one, needs }));

const main = document.getElementById('main');
const nav = document.getElementById('nav');
const subnav = document.getElementById('subnav');
const health = document.getElementById('health');
const where = document.getElementById('where');
const unheard = document.getElementById('unheard');
const trouble = document.getElementById('trouble');

let screen = null;
let timer = 0;
let failures = 0;
// Counts the screens, so that an answer for one that was left is not shown on the next.
let turn = 0;

const sections = SCREENS.filter((entry, index) => entry.section && entry.section !== SCREENS[index - 1]?.section);
nav.append(...sections.map(({ section, path }) => h('a', { href: `#/${path}` }, section)));

function showNavigation(current) {
  const mark = (link, isCurrent) => (isCurrent ? link.setAttribute('aria-current', 'page') : link.removeAttribute('aria-current'));
  sections.forEach(({ section, path }, index) => {
    mark(nav.children[index], section === current?.section);
    nav.children[index].setAttribute('href', `#/${SCREENS.find((entry) => entry.section === section && may(entry.needs))?.path ?? path}`);
  });
  const pages = SCREENS.filter((entry) => entry.title && entry.section === current?.section && may(entry.needs));
  subnav.replaceChildren(...pages.map((entry) => h('a', { href: `#/${entry.path}`, 'aria-current': entry === current && 'page' }, entry.title)));
  subnav.hidden = pages.length < 2;
  // On a phone, the pages are one row that scrolls.
  const link = subnav.querySelector('[aria-current]');
  subnav.scrollLeft = link ? link.offsetLeft - (subnav.clientWidth - link.offsetWidth) / 2 : 0;
}

/** Highlights the page that a screen without a link of its own belongs to. */
function showTab() {
  const path = screen.tab?.();
  if (path && subnav.querySelector('[aria-current]')?.hash !== `#/${path}`) showNavigation(SCREENS.find((entry) => entry.path === path));
}

function show(make, entry) {
  turn += 1;
  screen?.close?.();
  main.replaceChildren();
  main.classList.remove('stale');
  showNavigation(entry);
  screen = make(main);
  showTab();
  document.title = screen.title === 'Overview' ? 'Nightjar' : `${screen.title} · Nightjar`;
  schedule(0);
}

function route(moved) {
  const [path, query = ''] = location.hash.replace(/^#\/?/, '').split('?');
  const cut = path.indexOf('/');
  const first = cut < 0 ? path : path.slice(0, cut);
  const entry = SCREENS.find((other) => other.path === first);
  let rest = '';
  try {
    rest = cut < 0 ? '' : decodeURIComponent(path.slice(cut + 1));
  } catch { /* an address that nobody made here */ }
  const parameters = new URLSearchParams(query);
  // The screens depend on the role, so the first refresh routes again when it has read the login.
  if (!currentLogin()) show(() => ({ title: 'Loading' }));
  else if (!entry || (rest && !entry.one)) show(nowhere);
  else if (!may(entry.needs)) show((root) => forbidden(root, entry.needs), entry);
  else show((root) => (rest ? entry.one : entry.all)(root, rest, parameters), entry);
  if (moved) {
    main.focus({ preventScroll: true });
    window.scrollTo(0, 0);
  }
}

function nowhere(root) {
  root.append(h('p', { class: 'panel empty' }, 'Page not found. ', h('a', { href: '#/' }, 'Go to the overview')));
  return { title: 'Not found' };
}

function forbidden(root, role) {
  root.append(h('h1', {}, 'Access denied'), h('p', { class: 'panel empty' }, `This page requires the ${role} role.`));
  return { title: 'Access denied' };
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
    const begun = performance.now();
    const before = currentLogin();
    // A browser logs each 401 as an error, so the first request asks for an empty answer if nobody is logged in.
    const [login, status, attention] = await Promise.all([api('login', { parameters: { optional: before ? null : true } }),
      asking.status && readLocal('status'), before && api('alerts')]);
    known = true;
    if (mine !== turn) return;
    if (!login.scope) {
      showLogin(false);
      return;
    }
    setLogin(login);
    if (currentLogin().role !== before?.role || currentLogin().account !== before.account) {
      route(false);
      return;
    }
    showHealth(attention);
    asking.status?.(status, attention);
    await asking.refresh?.();
    if (mine !== turn) return;
    showTab();
    failures = 0;
    trouble.hidden = true;
    main.classList.remove('stale');
    // What costs the broker much is asked less often.
    schedule(Math.min(SLOWEST, Math.max(EVERY, 5 * (performance.now() - begun))));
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
  const silent = attention.missing.map((node) => `${node.node} ${node.why}`).sort().join(', ');
  unheard.hidden = !silent || screen.title === 'Overview';
  say(unheard, unheard.hidden ? '' : visible(`Data is incomplete: ${silent}.`));
  avoidNodes(attention.missing.map((node) => node.node)).then(localNode).then((node) => {
    say(where, node ? `on ${visible(node)}` : '');
    document.body.classList.toggle('is-cluster', node !== null);
  }, () => {});
}

// A warning stays until the next change, because most forms open another screen when they succeed.
whenWarned((text) => {
  const warning = document.getElementById('warning');
  warning.hidden = !text;
  say(warning, text ? `Warning: ${text}.` : '');
});

function showLogin(wasRefused) {
  setLogin(null);
  document.body.classList.add('out');
  health.hidden = trouble.hidden = unheard.hidden = true;
  for (const dialog of document.querySelectorAll('dialog')) dialog.close();
  show((root) => loginPage(root, wasRefused, () => {
    document.body.classList.remove('out');
    route(true);
  }));
}

whenLoggedOut(async () => {
  if (!screen?.login && (await isLoggedOut()) && !screen?.login) showLogin(true);
});

const menu = document.getElementById('menu');
menu.addEventListener('click', () => menu.setAttribute('aria-expanded', String(menu.getAttribute('aria-expanded') !== 'true')));

document.getElementById('skip').addEventListener('click', (event) => {
  event.preventDefault();
  main.focus();
});
// The search is not a form, so that scripts that log in find only the login form.
document.getElementById('search').addEventListener('keydown', (event) => {
  const input = document.getElementById('search-text');
  if (event.key !== 'Enter' || event.isComposing || !input.value) return;
  location.hash = `#/explain?${new URLSearchParams({ about: input.value })}`;
  input.value = '';
});
document.getElementById('logout').addEventListener('click', () => logOut().catch((error) => {
  say(trouble, `Logout failed: ${error.message}.`);
  trouble.hidden = false;
}));
window.addEventListener('hashchange', () => {
  if (!screen?.login) route(true);
});
document.addEventListener('visibilitychange', () => schedule(0));
route(false);
