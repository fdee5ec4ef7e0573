// What is known of a client, a user, an address or a topic, in sentences, in the order in which things happen.

import { api, segment } from './api.js';
import { partialMatches } from './devices.js';
import { ago, fullTime, told, visible, words } from './format.js';
import { may } from './login.js';
import { field, h, keyed, name, outcome, panel, run, say, setLink, setName } from './ui.js';

const MARKS = { true: ['✓', 'is-good', 'OK'], false: ['✕', 'is-bad', 'problem'], null: ['·', '', 'note'] };

function sentence() {
  const mark = h('span', { class: 'mark', role: 'img' });
  const [text, when, node, client] = [h('span', { class: 'said' }), h('time'), h('span'), name('')];
  const more = h('a', { class: 'behind' }, 'Details for ', client);
  const element = h('li', {}, mark, h('div', {}, text, ' ', h('small', {}, when, node, more)));
  return {
    element,
    update(one) {
      const [sign, kind, meaning] = MARKS[String(one.ok)] || MARKS.null;
      element.className = kind;
      mark.setAttribute('aria-label', meaning);
      say(mark, sign);
      say(text, told(one.text));
      say(when, one.at ? ago(one.at) : '');
      [when.dateTime, when.title] = one.at ? [one.at, fullTime(one.at)] : ['', ''];
      say(node, one.node ? ` on ${visible(one.node)}` : '');
      setLink(more, one.client_id && `#/clients/${segment(one.client_id)}`);
      setName(client, one.client_id || '');
    },
  };
}

/** A list of sentences. */
export function sentences(label) {
  const element = h('ol', { class: 'story', 'aria-label': label });
  const update = keyed(element, (one) => `${one.about} ${one.node} ${one.client_id}`, sentence);
  return { element, update: (all, ownClient) => update(all.map((one) => (one.client_id === ownClient ? { ...one, client_id: null } : one))) };
}

/** The verdict of an answer, which is shown above its findings. */
function verdict() {
  const element = h('p', { class: 'verdict' });
  return {
    element,
    update(answer) {
      element.className = `verdict ${(MARKS[String(answer?.ok)] || MARKS.null)[1]}`;
      say(element, told(answer?.summary || ''));
    },
  };
}

/** The nodes that have not said what they know. */
function lacking(found) {
  const missing = (found.missing || []).map((node) => `${node.node} ${node.why}`).join(', ');
  return missing ? visible(`This report is incomplete: ${missing}.`) : '';
}

/** What the broker knows; no answers if it knows nothing. */
async function known(parameters) {
  if (!may('viewer')) return { answers: [] };
  try {
    return await api('explain', { parameters });
  } catch (error) {
    if (error.status !== 404) throw error;
    return { answers: [], missing: error.body?.missing };
  }
}

const KINDS = { client: 'Client', user: 'User', address: 'Address', topic: 'Topic', share: 'Shared subscription' };

function links(answer) {
  if (answer.kind === 'client') return h('a', { href: `#/clients/${segment(answer.name)}` }, 'Client details');
  if (answer.kind === 'share') return h('a', { href: '#/subscriptions?sort=filter' }, 'View subscriptions');
  if (answer.kind === 'topic') return h('a', { href: `#/topics/${segment(answer.name)}` }, 'Topic details');
  return h('a', { href: `#/clients?${answer.kind}=${encodeURIComponent(answer.name)}` }, 'View clients');
}

/** The screen with the one field. */
export function explain(root, _rest, parameters) {
  const about = field('Client identifier, user, address or topic', {
    value: parameters.get('about') || '', required: true, type: 'search', placeholder: 'gateway-01 or hall/press/temp' });
  const button = h('button', {}, 'Explain');
  const result = outcome();
  const note = h('p', { class: 'note', role: 'status' });
  const answers = h('div', { class: 'stack' });
  const form = h('form', { class: 'filters', role: 'search' }, about.element, button);

  const ask = () => run(button, result, async () => {
    const wanted = about.input.value;
    if (!wanted) return;
    result.show('');
    answers.replaceChildren();
    let found = await known({ about: wanted });
    // A space at the end may be a part of the name, or have been copied with it.
    if (!found.answers.length && wanted.trim() && wanted.trim() !== wanted) found = await known({ about: wanted.trim() });
    say(note, lacking(found));
    answers.replaceChildren(...found.answers.map((answer) => {
      const list = sentences(`Diagnostics for ${answer.name}`);
      list.update(answer.sentences, answer.kind === 'client' ? answer.name : null);
      const summary = verdict();
      summary.update(answer);
      return h('section', { class: 'panel' }, h('h2', {}, `${KINDS[answer.kind]} `, name(answer.name)), summary.element, list.element, h('p', { class: 'more' }, links(answer)));
    }));
    const isExact = found.answers.some((answer) => answer.kind === 'client' || answer.kind === 'topic');
    if (!isExact && wanted.trim()) answers.append(...(await partialMatches(wanted.trim())));
    if (!found.answers.length && !answers.querySelector('tbody tr')) {
      result.warn('No connection, session or recent event matches this name. If the device fails the TLS handshake, search for its IP address.');
    }
  });
  form.addEventListener('submit', (event) => {
    event.preventDefault();
    history.replaceState(null, '', `#/explain?${new URLSearchParams({ about: about.input.value })}`);
    ask();
  });
  root.append(h('h1', {}, 'Diagnose a connection or delivery problem'), form, result.element, note, answers);
  ask();
  return { title: 'Explain' };
}

/** The steps between a topic and a client, as names with their state. */
export function steps(explanation) {
  const seen = new Map();
  return explanation.steps.map((step) => {
    const [sign, mark] = MARKS[String(step.ok)] || MARKS.null;
    const title = words(step.what);
    const number = (seen.get(title) || 0) + 1;
    seen.set(title, number);
    return [number > 1 ? `${title} (${number})` : title, { text: `${sign} ${visible(step.detail)}`, mark }];
  });
}

/** What is known of one subject, as a panel that is kept up to date. */
export function storyPanel(kind, subject) {
  const list = sentences(`Diagnostics for ${subject}`);
  const none = h('p', { class: 'empty' }, 'No activity recorded yet.');
  const note = h('p', { class: 'note' });
  const summary = verdict();
  let asked = -Infinity;
  let seen;
  return {
    element: panel(kind === 'topic' ? 'Publishers and subscribers' : 'Diagnostics', summary.element, note, list.element, none),
    /** Each look asks all nodes, and a story changes slowly: unless `state`, which is shown beside it, has changed. */
    async refresh(state, now = performance.now()) {
      if (now - asked < 8000 && state === seen) return;
      [asked, seen] = [now, state];
      const found = await known({ [kind]: subject });
      // A device that fails in the TLS handshake is known only by the name in its certificate, as a user.
      const answer = found.answers.find((one) => one.kind === kind)
        || (kind === 'client' && (await known({ about: subject })).answers.find((one) => one.kind === 'user'));
      none.hidden = Boolean(answer);
      summary.update(answer);
      say(note, lacking(found));
      list.update(answer ? answer.sentences : [], kind === 'client' ? subject : null);
    },
  };
}
