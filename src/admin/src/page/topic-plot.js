// The plot of a topic's live and stored numbers, with a choice of the fields.

import { brokerTime, visible } from './format.js';
import { chooseField } from './payload.js';
import { MAX_SERIES, plot } from './plot.js';
import { except, silences } from './topic-history.js';
import { field, h, keyed, setQuery } from './ui.js';

/**
 * @typedef {import('./plot.js').Point} Point
 * @typedef {import('./plot.js').Span} Span
 * @typedef {ReturnType<typeof import('./topic-history.js').liveMessages>} Live
 * @typedef {ReturnType<typeof import('./topic-history.js').storedMessages>} Stored
 */

const MAX_OFFERED_FIELDS = 500;
/** The shortest pause that counts as silence, which must exceed the time between two refreshes. */
const MIN_SILENCE_MS = 5000;

/**
 * @param {string[]} chosen The fields in the URL.
 * @param {(span: Span | null) => void} onZoom
 */
export function topicPlot(chosen, onZoom) {
  const chart = plot((value) => String(Number(value.toPrecision(15))), { height: 260, onZoom });
  const boxes = h('div', { class: 'choices', role: 'group', 'aria-label': 'Plotted fields' });
  /** @type {(title: string, action: () => void) => HTMLElement} */
  const button = (title, action) => h('button', { type: 'button', class: 'small', onclick: action }, title);
  const reset = button('Reset zoom', () => onZoom(null));
  const zooming = h('div', { class: 'row' }, reset, button('Zoom in', () => chart.zoom(0.5)), button('Zoom out', () => chart.zoom(2)));
  const element = h('div', { class: 'more', hidden: true }, h('div', { class: 'row spread' }, boxes, zooming), chart.element);
  /** @type {Set<string>} A field stays on offer in a period in which it has no values. */
  const names = new Set();
  /** @type {string[]} */
  let shown = [];
  let redraw = () => {};

  const offer = keyed(boxes, String, (/** @type {string} */ name) => {
    const { element: box, input } = field(visible(name), { type: 'checkbox' });
    input.addEventListener('change', () => {
      chosen = input.checked ? [...shown, name] : shown.filter((other) => other !== name);
      setQuery({ field: chosen });
      redraw();
    });
    return {
      element: box,
      update() {
        input.checked = shown.includes(name);
        input.disabled = shown.length === (input.checked ? 1 : MAX_SERIES);
      },
    };
  });

  /**
   * @param {Live} live
   * @param {Stored | null} stored
   * @param {Span} recorded The period in which the stream has all messages of the topic.
   * @param {Span} range The chosen period. An open end is infinite.
   */
  function update(live, stored, recorded, range) {
    redraw = () => update(live, stored, recorded, range);
    const now = Math.max(brokerTime(), live.messages.at(-1)?.at ?? 0);
    const isOpen = range[1] === Infinity;
    const storedTimes = [...stored?.series.values() ?? []].flatMap((points) => points.map(([at]) => at));
    /** @type {Span} The stream may have deleted its oldest messages since they were read. */
    const fromStream = [storedTimes.reduce((one, other) => Math.min(one, other), recorded[0]), Math.min(recorded[1], stored?.span?.[1] ?? 0, now)];
    const unstored = live.messages.filter(({ at }) => at >= range[0] && at < range[1] && (at < fromStream[0] || at >= fromStream[1]));
    // An old retained value would squeeze the live values into a corner.
    const messages = unstored.filter(({ source }) => source === 'live' || unstored.length < 3);

    for (const name of [...stored?.series.keys() ?? [], ...live.messages.flatMap(({ fields }) => [...fields.keys()])]) {
      if (names.size < MAX_OFFERED_FIELDS) names.add(name);
    }
    // A link to an empty period still shows its plot.
    for (const name of chosen.slice(0, MAX_SERIES)) names.add(name);
    element.hidden = names.size === 0;
    if (element.hidden) return;
    shown = chosen.length ? [...new Set(chosen)].slice(0, MAX_SERIES) : [chooseField([...names])];
    offer(names.size > 1 ? [...names] : []);
    reset.hidden = isOpen;

    /** @param {string} name */
    const pointsOf = (name) => [...stored?.series.get(name) ?? [], ...messages.flatMap(({ at, fields }) => (fields.has(name) ? [/** @type {Point} */ ([at, fields.get(name)])] : []))]
      .sort(([at], [other]) => at - other);
    const times = [...new Set([...storedTimes, ...[...stored?.messages ?? [], ...messages].map(({ at }) => at)])].sort((one, other) => one - other);
    const known = [fromStream, ...except([live.since, now], live.gaps)].filter(([from, until]) => from < until);
    // A range that follows the clock omits the time before the first recording.
    const start = isOpen || range[0] === -Infinity ? Math.max(range[0], Math.min(times[0] ?? now, known[0]?.[0] ?? now)) : range[0];
    const end = isOpen ? now : range[1];
    /** @type {Span} */
    const span = [isOpen ? Math.min(start, end - 10_000) : Math.min(start, end - 1), end];
    const isLoading = stored !== null && !stored.isPlotted;
    const unrecorded = isLoading ? [] : except([start, Math.min(end, now)], known);
    // Of the stored messages without numbers, only the listed ones have a known time.
    const hasAllTimes = !stored?.total || stored.series.size > 0 || stored.isListed;
    const shortest = Math.max(2 * (stored?.bucket ?? 0), (span[1] - span[0]) / 50, isOpen ? MIN_SILENCE_MS : 0);
    const silent = isLoading || !hasAllTimes ? [] : except([start, Math.min(end, now)], unrecorded).flatMap((part) => silences(part, times, shortest));
    chart.update(shown.map((name) => ({ name: visible(name), points: pointsOf(name) })), { span, unrecorded, silent });
  }

  return { element, update };
}
