// A line chart with a time axis, a value axis that fits the data, and the value under the pointer.

import { clockTime, fullTime } from './format.js';
import { h, say } from './ui.js';

/**
 * @typedef {[time: number, value: number]} Point
 * @typedef {[from: number, until: number]} Gap
 */

/**
 * @typedef {object} View
 * @property {number} [from] The start of the time axis. By default, the axis covers the points.
 * @property {number} [to] The end of the time axis.
 * @property {number} [maxGap] Points that are further apart have a gap between them.
 * @property {Gap[]} [gaps] Periods in which nothing was recorded. They are shaded, and break the line.
 * @property {number[]} [marks] Times that get a vertical line.
 */

const MARGIN = { top: 8, right: 8, bottom: 20 };
/** The approximate width of a character in an axis label, in pixels. */
const CHARACTER = 7;
/** Up to this many points are drawn as dots, so that a single value is visible. */
const MAX_DOTS = 40;
const GAP_LABEL = 'Not recorded';
const TIME_STEPS = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10800, 21600, 43200, 86400].map((seconds) => seconds * 1000);

/**
 * @param {string} tag
 * @param {Record<string, string | number>} attributes
 * @param {string} [text]
 */
function svg(tag, attributes, text = '') {
  const element = document.createElementNS('http://www.w3.org/2000/svg', tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, String(value));
  element.textContent = text;
  return element;
}

/**
 * Round values that enclose `low` and `high`, at most about `count` steps apart.
 * @param {number} low
 * @param {number} high
 * @param {number} count
 * @param {number} [minStep]
 * @returns {number[]}
 */
export function valueTicks(low, high, count, minStep = 0) {
  // A constant series needs some range, and so does one whose variation is lost in rounding.
  const size = Math.max(Math.abs(low), Math.abs(high));
  if (high - low <= size * 1e-12) {
    const padding = size / 20 || 1;
    return valueTicks(low >= 0 ? Math.max(0, low - padding) : low - padding, high + padding, count, minStep);
  }
  const rough = Math.max((high - low) / count, minStep);
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = power * ([1, 2, 5].find((factor) => factor * power >= rough) ?? 10);
  const first = Math.floor(low / step);
  return Array.from({ length: Math.ceil(high / step) - first + 1 }, (_, index) => Number(((first + index) * step).toPrecision(15)));
}

/**
 * Round local times between `from` and `to`, with their labels.
 * @param {number} from
 * @param {number} to
 * @param {number} count
 * @returns {[number, string][]}
 */
function timeTicks(from, to, count) {
  const step = TIME_STEPS.find((candidate) => candidate * count >= to - from) ?? Math.ceil((to - from) / count / 864e5) * 864e5;
  const offset = new Date(to).getTimezoneOffset() * 60_000;
  /** @type {[number, string][]} */
  const ticks = [];
  for (let at = Math.ceil((from - offset) / step) * step + offset; at <= to; at += step) {
    const isDate = step >= 864e5 || (step >= 36e5 && clockTime(at) === '00:00:00');
    ticks.push([at, isDate ? fullTime(at).slice(5, 10) : clockTime(at).slice(0, step < 60_000 ? 8 : 5)]);
  }
  return ticks;
}

/**
 * @param {Point[]} points
 * @param {View} view
 * @returns {Gap[]}
 */
function gapsOf(points, { gaps = [], maxGap = Infinity }) {
  /** @type {Gap[]} */
  const intervals = points.slice(1).map(([at], index) => [points[index][0], at]);
  return [...gaps, ...intervals.filter(([from, until]) => until - from > maxGap)];
}

/**
 * The shading of a gap, with its label along the longer side. A gap that is too narrow for the label has only a tooltip.
 * @param {Gap} gap
 * @param {number} left
 * @param {number} right
 * @param {number} bottom
 */
function gapShape([from, until], left, right, bottom) {
  const [x, y, width] = [(left + right) / 2, (MARGIN.top + bottom) / 2, Math.max(1, right - left)];
  const shape = svg('g', { class: 'gap' });
  shape.append(svg('title', {}, `${GAP_LABEL} from ${fullTime(from)} to ${fullTime(until)}`), svg('rect', { x: left, y: MARGIN.top, width, height: bottom - MARGIN.top }));
  const transform = `rotate(${width < GAP_LABEL.length * CHARACTER ? -90 : 0} ${x} ${y})`;
  if (width >= 2 * CHARACTER) shape.append(svg('text', { x, y, dy: 4, 'text-anchor': 'middle', transform }, GAP_LABEL));
  return shape;
}

/**
 * @param {string} title
 * @param {(value: number) => string} format
 * @param {{ height?: number, minStep?: number }} [options] `minStep` is the smallest distance between two value labels.
 */
export function plot(title, format, { height = 96, minStep = 0 } = {}) {
  const drawing = svg('svg', { height, 'aria-hidden': 'true' });
  const [caption, time, value] = [h('span', {}, title), h('time'), h('strong', {}, '–')];
  const area = h('div', { class: 'plot', tabindex: '0', role: 'slider', 'aria-valuemin': '0', 'aria-label': title }, drawing);
  const element = h('figure', { class: 'chart' }, h('figcaption', {}, caption, time, value), area);
  /** @type {Point[]} */
  let points = [];
  /** @type {View} */
  let view = {};
  /** @type {number | null} The time of the point that the pointer or the keyboard has selected. */
  let selected = null;
  /** @type {(x: number) => number} */
  let timeAt = () => 0;

  /** @param {number} at */
  const nearest = (at) => points.reduce((best, [other], index) => (Math.abs(other - at) < Math.abs(points[best][0] - at) ? index : best), 0);
  const selectedIndex = () => (selected === null ? points.length - 1 : nearest(selected));

  function draw() {
    const index = selectedIndex();
    const point = points.at(index);
    say(value, point ? format(point[1]) : '–');
    const isOld = point && Date.now() - point[0] > 864e5;
    say(time, point && selected !== null ? (isOld ? fullTime : clockTime)(point[0]) : '');
    area.setAttribute('aria-valuemax', Math.max(0, points.length - 1));
    area.setAttribute('aria-valuenow', Math.max(0, index));
    area.setAttribute('aria-valuetext', point ? `${fullTime(point[0])}: ${format(point[1])}` : 'No data');
    const width = area.clientWidth;
    if (!point || !width) {
      drawing.replaceChildren(svg('text', { x: width / 2, y: height / 2, 'text-anchor': 'middle' }, 'No data yet'));
      return;
    }

    const values = points.map(([, one]) => one);
    const ticks = valueTicks(Math.min(...values), Math.max(...values), Math.max(2, Math.round(height / 50)), minStep);
    // The usual format can round neighbouring ticks to the same text.
    const labels = new Set(ticks.map(format)).size === ticks.length ? ticks.map(format) : ticks.map(String);
    const left = CHARACTER * Math.max(...labels.map((label) => label.length)) + 6;
    const [right, bottom] = [width - MARGIN.right, height - MARGIN.bottom];
    const to = view.to ?? points[points.length - 1][0];
    const from = Math.min(view.from ?? points[0][0], to - 10_000);
    const [low, high] = [ticks[0], ticks[ticks.length - 1]];
    /** @param {number} at */
    const x = (at) => (left + ((at - from) / (to - from)) * (right - left)).toFixed(1);
    /** @param {number} one */
    const y = (one) => (bottom - ((one - low) / (high - low)) * (bottom - MARGIN.top)).toFixed(1);
    timeAt = (position) => from + ((position - left) / (right - left)) * (to - from);

    /** @param {number} at */
    const vertical = (at) => `M${x(at)} ${MARGIN.top}V${bottom}`;
    const gaps = gapsOf(points, view).filter(([start, end]) => start < to && end > from);
    /** @param {number} i */
    const starts = (i) => i === 0 || gaps.some(([start, end]) => start < points[i][0] && end > points[i - 1][0]);
    const times = timeTicks(from, to, Math.max(2, Math.floor((right - left) / 70)));
    drawing.replaceChildren(
      ...gaps.map((gap) => gapShape(gap, Number(x(Math.max(gap[0], from))), Number(x(Math.min(gap[1], to))), bottom)),
      svg('path', { class: 'grid', d: ticks.map((tick) => `M${left} ${y(tick)}H${right}`).join('') + times.map(([at]) => `M${x(at)} ${bottom}v4`).join('') }),
      ...ticks.map((tick, i) => svg('text', { class: 'value-label', x: left - 6, y: y(tick), dy: 4, 'text-anchor': 'end' }, labels[i])),
      ...times.filter(([at, label]) => (label.length * CHARACTER) / 2 <= Math.min(Number(x(at)), width - Number(x(at))))
        .map(([at, label]) => svg('text', { class: 'time-label', x: x(at), y: height - 4, 'text-anchor': 'middle' }, label)),
      svg('path', { class: 'marked', d: (view.marks ?? []).filter((at) => at >= from && at <= to).map(vertical).join('') }),
      svg('path', { class: 'line', d: points.map(([at, one], i) => `${starts(i) ? 'M' : 'L'}${x(at)} ${y(one)}${starts(i) ? 'h0' : ''}`).join('') }),
      ...(points.length <= MAX_DOTS ? points : []).map(([at, one]) => svg('circle', { cx: x(at), cy: y(one), r: 2 })),
      ...(selected === null ? [] : [svg('path', { class: 'cursor', d: vertical(point[0]) }), svg('circle', { cx: x(point[0]), cy: y(point[1]), r: 4 })]));
  }

  /** @param {number | null} at */
  function select(at) {
    selected = at;
    draw();
  }

  for (const name of ['pointermove', 'pointerdown']) {
    area.addEventListener(name, (/** @type {PointerEvent} */ event) => select(timeAt(event.clientX - area.getBoundingClientRect().left)));
  }
  // A finger leaves as soon as it is lifted, and its value should stay.
  area.addEventListener('pointerleave', (/** @type {PointerEvent} */ event) => event.pointerType === 'touch' || select(null));
  area.addEventListener('blur', () => select(null));
  area.addEventListener('keydown', (/** @type {KeyboardEvent} */ event) => {
    const move = { ArrowLeft: -1, ArrowRight: 1, PageDown: -10, PageUp: 10, Home: -Infinity, End: Infinity }[event.key];
    if (!move || !points.length) return;
    event.preventDefault();
    select(points[Math.max(0, Math.min(points.length - 1, selectedIndex() + move))][0]);
  });
  new ResizeObserver(draw).observe(area);

  return {
    element,
    /**
     * @param {Point[]} data The points, oldest first.
     * @param {View} [shown]
     */
    update(data, shown = {}) {
      [points, view] = [data, shown];
      draw();
    },
    /** @param {string} text */
    rename(text) {
      say(caption, text);
      area.setAttribute('aria-label', text);
    },
  };
}
