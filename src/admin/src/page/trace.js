// What the broker does for one client, topic or address, as it happens.

import { open } from './api.js';
import { clockTime, visible, words } from './format.js';
import { field, h, outcome, panel, say } from './ui.js';

export const MOST = 500;

/** The minimum time between two drawings. Drawing every frame would leave a slow machine no time to receive messages. */
const DRAW_INTERVAL_MS = 200;
/** The minimum time between two requests of one trace. */
const RESUME_INTERVAL_MS = 1000;

/** A list of the newest items, drawn in batches. `drawn` is called after each batch. */
export function bounded(label, draw, drawn = () => {}) {
  const element = h('ol', { class: 'log', tabindex: '0', 'aria-label': label });
  let waiting = [];
  let planned = 0;
  let next = 0;

  function flush() {
    planned = 0;
    element.prepend(...waiting.reverse().map(draw));
    waiting = [];
    while (element.childElementCount > MOST) element.lastElementChild.remove();
    drawn();
    next = performance.now() + DRAW_INTERVAL_MS;
  }

  return {
    element,
    add(item) {
      waiting.push(item);
      // A hidden tab draws no frames, so the waiting items need a bound.
      if (waiting.length > MOST) waiting.shift();
      if (!planned) planned = setTimeout(() => requestAnimationFrame(flush), next - performance.now());
    },
    clear() {
      waiting = [];
      element.replaceChildren();
    },
  };
}

const TIMES = ['at', 'time', 'timestamp'];
const KINDS = ['event', 'kind', 'what'];

function line(event) {
  const time = TIMES.find((key) => key in event);
  const kind = KINDS.find((key) => key in event);
  const rest = Object.entries(event).filter(([key, value]) => key !== time && key !== kind && value !== null);
  return h('li', {},
    h('time', {}, clockTime(time ? event[time] : Date.now())), ' ',
    h('strong', {}, kind ? words(event[kind]) : 'Event'), ' ',
    rest.map(([key, value]) => h('span', { class: 'pair' }, h('i', {}, words(key).toLowerCase()), ' ',
      h('bdi', {}, visible(typeof value === 'object' ? JSON.stringify(value) : value)), ' ')));
}

/** Gives each line of a stream as JSON. */
async function lines(body, give) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return;
    const parts = (rest + value).split('\n');
    rest = parts.pop();
    for (const part of parts) if (part.trim()) give(JSON.parse(part));
  }
}

export function trace(root, _rest, parameters) {
  const client = field('Client identifier', { value: parameters.get('client') || '' });
  const topic = field('Topic filter', { value: parameters.get('topic') || '', placeholder: 'plant/#' });
  const address = field('Address', { value: parameters.get('address') || '' });
  const seconds = field('Duration', {}, [['60', '1 minute'], ['300', '5 minutes'], ['600', '10 minutes']]);
  const button = h('button', {}, 'Start');
  const result = outcome();
  const log = bounded('Events, newest first', line);
  const number = h('span', { class: 'place' });
  const form = h('form', { class: 'filters' }, client.element, topic.element, address.element, seconds.element, button);
  let running = null;

  form.addEventListener('submit', async (event) => {
    event.preventDefault();
    if (running) {
      running.abort();
      return;
    }
    const wanted = { client: client.input.value, topic: topic.input.value, address: address.input.value };
    if (!Object.values(wanted).some(Boolean)) {
      result.show('enter a client identifier, topic filter or address', true);
      return;
    }
    running = new AbortController();
    say(button, 'Stop');
    log.clear();
    let seen = 0;
    say(number, '');
    result.show('Tracing.');
    try {
      const end = Date.now() + 1000 * Number(seconds.input.value);
      // The broker ends a trace when its login expires. A single sign-on proxy sends a new token with the next request.
      for (let left = Number(seconds.input.value); left > 1; left = Math.floor((end - Date.now()) / 1000)) {
        const pause = new Promise((resolve) => { setTimeout(resolve, RESUME_INTERVAL_MS); });
        const answer = await open('trace', { parameters: { ...wanted, nodes: 'all', seconds: left }, signal: running.signal });
        await lines(answer.body, (item) => {
          // Each node confirms that its trace has started.
          if (item.event === 'tracing') return;
          log.add(item);
          seen += 1;
          say(number, `${seen} events`);
        });
        await pause;
      }
      result.show('Trace finished.');
    } catch (error) {
      if (running.signal.aborted) result.show('Stopped.');
      else result.show(error.status === undefined ? 'the connection to the broker was lost' : error.message, true);
    }
    running = null;
    say(button, 'Start');
  });

  root.append(h('h1', {}, 'Trace'),
    h('p', { class: 'note' }, 'Shows live broker events for a client, topic or address, on all nodes. Payloads are never included.'),
    form, result.element, panel('Events', number, log.element));
  return { title: 'Trace', close: () => running?.abort() };
}
