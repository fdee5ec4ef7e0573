// A line chart over time. uPlot draws it; this module adds the legend, labelled gaps, and control by keyboard and touch.

import { brokerTime, clockTime, fullTime } from './format.js';
import { h, say } from './ui.js';
import untypedPlot from './uPlot.esm.js';

/**
 * @typedef {[time: number, value: number]} Point
 * @typedef {[from: number, until: number]} Span
 * @typedef {{ name: string, points: Point[] }} Series The points are oldest first.
 */

/**
 * @typedef {object} View
 * @property {Span | null} [span] The time axis. By default, it covers the points.
 * @property {Span[]} [unrecorded] Periods about which nothing is known. They are shaded, and break the lines.
 * @property {Span[]} [silent] Periods that are known to have no messages. They break the lines.
 * @property {number[]} [marks] Times that get a vertical line.
 */

/** @type {any} */
const uPlot = untypedPlot;

/** The style sheet has a colour for each. */
export const MAX_SERIES = 6;
/** The approximate width of a character in a label, in pixels. */
const CHARACTER = 7;
/** A point is drawn as a dot if a neighbour is this many pixels away. */
const DOT_DISTANCE = 8;
const MIN_SPAN_MS = 10;
const DAY_MS = 864e5;
const VALUE_STEPS = Array.from({ length: 30 }, (_, index) => [1, 2, 5].map((factor) => Number(`${factor}e${index - 12}`))).flat();
const DARK = matchMedia('(prefers-color-scheme: dark)');

/** @param {string} variable */
const colour = (variable) => () => getComputedStyle(document.documentElement).getPropertyValue(`--${variable}`);

/**
 * @param {Point[]} points
 * @returns {[low: number, high: number]}
 */
const extremes = (points) => points.reduce(([low, high], [, value]) => [Math.min(low, value), Math.max(high, value)], [Infinity, -Infinity]);

/**
 * The scale of each series. A series gets the right axis if it and the first one would flatten each other.
 * @param {Series[]} series
 */
function scalesOf(series) {
  const ranges = series.map(({ points }) => extremes(points));
  const [[low, high]] = ranges;
  return ranges.map(([min, max]) => (low <= high && Math.max(high, max) - Math.min(low, min) > 5 * Math.max(high - low, max - min, 0) ? 'right' : 'y'));
}

/**
 * A series as uPlot's two columns, with a null in each gap.
 * @param {Point[]} points
 * @param {Span[]} gaps
 */
function columns(points, gaps) {
  /** @type {[number, number | null][]} */
  const rows = [...points, ...gaps.map(([from, until]) => /** @type {[number, null]} */ ([(from + until) / 2, null]))];
  rows.sort(([one], [other]) => one - other);
  // uPlot keeps one value for each time, which could hide a spike in a burst.
  let last = -Infinity;
  return [rows.map(([at]) => (last = Math.max(at, last + 0.001))), rows.map(([, value]) => value)];
}

/**
 * The indexes of the points that the line alone would not show.
 * @param {any} chart
 * @param {number} series
 */
function sparsePoints(chart, series) {
  /** @type {(number | null | undefined)[]} */
  const values = chart.data[series];
  const own = [...values.keys()].filter((index) => values[index] !== undefined);
  /** @param {number | undefined} index */
  const x = (index) => (index === undefined || values[index] === null ? Infinity : chart.valToPos(chart.data[0][index], 'x'));
  return own.filter((index, place) => values[index] !== null && [own[place - 1], own[place + 1]].some((other) => Math.abs(x(other) - x(index)) >= DOT_DISTANCE));
}

/** @type {(chart: unknown, times: number[], axis: number, space: number, step: number) => string[]} */
const timeLabels = (_chart, times, _axis, _space, step) => times.map((at) => {
  if (step >= DAY_MS || (step >= 36e5 && clockTime(at) === '00:00:00')) return fullTime(at).slice(5, 10);
  return step < 1000 ? `${clockTime(at).slice(3)}.${String(at % 1000).padStart(3, '0')}` : clockTime(at).slice(0, step < 60_000 ? 8 : 5);
});

/**
 * @param {(value: number) => string} format
 * @param {object} options
 * @param {(span: Span | null) => void} options.onZoom Called with the period that the user has chosen, or `null` to undo the zoom.
 * @param {number} [options.height]
 * @param {number} [options.minStep] The smallest distance between two value labels.
 */
export function plot(format, { onZoom, height = 96, minStep = 0 }) {
  const [legend, time] = [h('div', { class: 'legend' }), h('time')];
  const area = h('div', { class: 'plot', tabindex: '0', role: 'slider', 'aria-valuemin': '0' });
  const element = h('figure', { class: 'chart' }, h('figcaption', {}, legend, time), area);
  area.style.height = `${height}px`;
  /** @type {any} */
  let chart = null;
  /** What `chart` was created for. */
  let layout = '';
  /** @type {Series[]} */
  let series = [];
  /** @type {View} */
  let view = {};
  /** @type {Span} */
  let span = [0, 0];
  /** @type {number[]} The times of the points on the axis. */
  let times = [];
  /** @type {number | null} The time that the pointer or the keyboard has selected. */
  let selected = null;

  /** @param {number} at */
  const nearest = (at) => times.reduce((best, other, index) => (Math.abs(other - at) < Math.abs(times[best] - at) ? index : best), 0);
  const selectedIndex = () => (selected === null ? times.length - 1 : nearest(selected));
  /** @param {Point} point */
  const isOnAxis = ([at]) => at >= span[0] && at <= span[1];

  /** Shows the value that each series had at the selected time. */
  function showValues() {
    const index = selectedIndex();
    const at = times.at(index);
    const values = series.map(({ points }) => points.filter((point) => isOnAxis(point) && point[0] <= (at ?? 0)).at(-1)).map((point) => (point ? format(point[1]) : '–'));
    legend.querySelectorAll('strong').forEach((/** @type {HTMLElement} */ value, /** @type {number} */ place) => say(value, values[place]));
    say(time, at && selected !== null ? (Date.now() - at > DAY_MS ? fullTime : clockTime)(at) : '');
    area.setAttribute('aria-valuemax', Math.max(0, times.length - 1));
    area.setAttribute('aria-valuenow', Math.max(0, index));
    area.setAttribute('aria-valuetext', at ? `${fullTime(at)}: ${values.join(', ')}` : 'No data');
  }

  /** The gaps and marks are elements instead of pixels, so that they have text. */
  function annotate() {
    /** @type {(kind: string, label: string, period: Span) => HTMLElement[]} */
    const band = (kind, label, [from, until]) => {
      if (from > span[1] || until < span[0]) return [];
      const [left, right] = [Math.max(from, span[0]), Math.min(until, span[1])].map((at) => chart.valToPos(at, 'x'));
      const shape = h('div', { class: kind }, right - left >= 2 * CHARACTER && h('span', {}, label));
      shape.classList.toggle('upright', right - left < label.length * CHARACTER);
      Object.assign(shape.style, { left: `${left}px`, width: `${right - left}px` });
      return [shape];
    };
    chart.under.replaceChildren(
      ...(view.unrecorded ?? []).flatMap((period) => band('gap', 'Not recorded', period)),
      ...(view.silent ?? []).flatMap((period) => band('gap silent', 'No messages', period)),
      ...(view.marks ?? []).flatMap((at) => band('marked', '', [at, at])));
  }

  /** @param {string[]} scales */
  function create(scales) {
    const axis = { stroke: colour('soft'), font: `11px ${getComputedStyle(area).fontFamily}`, gap: 4, ticks: { show: false }, grid: { stroke: colour('edge'), width: 1 } };
    /** @param {string} scale */
    const valueAxis = (scale) => ({
      ...axis, scale, space: height < 150 ? 20 : 36, incrs: VALUE_STEPS.filter((step) => step >= minStep),
      ...(scale === 'right' && { side: 1, grid: { show: false } }),
      ...(series.length > 1 && scales.indexOf(scale) === scales.lastIndexOf(scale) && { stroke: colour(`series-${scales.indexOf(scale)}`) }),
      // The usual format can round neighbouring ticks to the same text.
      values: (/** @type {unknown} */ _, /** @type {number[]} */ ticks) => ticks.map(new Set(ticks.map(format)).size === ticks.length ? format : String),
      size: (/** @type {unknown} */ _, /** @type {string[] | null} */ labels) => CHARACTER * Math.max(3, ...(labels ?? []).map((label) => label.length)) + 8,
    });
    /** @type {(chart: unknown, low: number | null, high: number) => number[]} */
    const range = (_, low, high) => {
      if (low === null) return [0, 1];
      // A constant series needs some range, and so does one whose variation is lost in rounding.
      const size = Math.max(Math.abs(low), Math.abs(high));
      const padding = Math.max(minStep, high - low > size * 1e-12 ? (high - low) / 12 : size / 20 || 1);
      return [low >= 0 ? Math.max(0, low - padding) : low - padding, high + padding];
    };
    return new uPlot({
      width: area.clientWidth, height, ms: 1, padding: [8, scales.includes('right') ? 0 : 26, 0, 0], legend: { show: false },
      scales: { x: { range: () => span }, y: { range }, right: { range } },
      axes: [{ ...axis, size: 20, space: 70, grid: { show: false }, values: timeLabels }, ...[...new Set(scales)].map(valueAxis)],
      series: [{}, ...scales.map((scale, index) => {
        const stroke = colour(`series-${index}`);
        return { scale, stroke, width: 1.6, points: { show: false, filter: sparsePoints, size: 5, fill: stroke } };
      })],
      cursor: { y: false, drag: { setScale: false, dist: 8 }, points: { size: 9 }, bind: { dblclick: () => () => onZoom(null) } },
      hooks: {
        draw: [annotate],
        setCursor: [() => {
          selected = chart.cursor.left < 0 ? null : chart.posToVal(chart.cursor.left, 'x');
          showValues();
        }],
        setSelect: [() => {
          const { left, width } = chart.select;
          chart.setSelect({ left: 0, width: 0 }, false);
          if (width > 0) zoomTo(chart.posToVal(left, 'x'), chart.posToVal(left + width, 'x'));
        }],
      },
    }, [], area);
  }

  function draw() {
    const scales = series.length ? scalesOf(series) : [];
    // An element that is hidden, or has left the page, has no width. uPlot must then release its listeners.
    const wanted = area.clientWidth && span[1] ? scales.join() : '';
    if (wanted !== layout) {
      chart?.destroy();
      [chart, layout] = [wanted ? create(scales) : null, wanted];
      DARK[chart ? 'addEventListener' : 'removeEventListener']('change', draw);
    }
    [...legend.children].forEach((entry, index) => entry.classList.toggle('right', scales[index] === 'right'));
    const gaps = [...view.unrecorded ?? [], ...view.silent ?? []];
    chart?.batch(() => {
      if (chart.width !== area.clientWidth) chart.setSize({ width: area.clientWidth, height });
      // The mode 2 extends a series' gap over the times of the other series.
      chart.setData(uPlot.join(series.map(({ points }) => columns(points, gaps)), series.map(() => [0, 2])));
    });
    showValues();
  }

  /** @type {(from: number, until: number) => void} */
  const zoomTo = (from, until) => onZoom([Math.floor(from), Math.ceil(Math.max(until, from + MIN_SPAN_MS))]);

  /**
   * Multiplies the length of the time axis, around the selected time.
   * @param {number} factor
   */
  function zoom(factor) {
    const centre = selected ?? (span[0] + span[1]) / 2;
    const until = Math.min(centre + (span[1] - centre) * factor, Math.max(span[1], brokerTime()));
    if (chart) zoomTo(Math.max(0, centre - (centre - span[0]) * factor), until);
  }

  // uPlot follows only the mouse.
  for (const name of ['pointerdown', 'pointermove']) {
    area.addEventListener(name, (/** @type {PointerEvent} */ event) => {
      if (event.pointerType !== 'mouse') chart?.setCursor({ left: event.clientX - chart.over.getBoundingClientRect().left, top: 0 });
    });
  }
  area.addEventListener('keydown', (/** @type {KeyboardEvent} */ event) => {
    if (!chart || event.ctrlKey || event.metaKey || event.altKey) return;
    const move = { ArrowLeft: -1, ArrowRight: 1, PageDown: -10, PageUp: 10, Home: -Infinity, End: Infinity }[event.key];
    const factor = { '+': 0.5, '=': 0.5, '-': 2 }[event.key];
    if (move && times.length) {
      const at = times[Math.max(0, Math.min(times.length - 1, selectedIndex() + move))];
      chart.setCursor({ left: chart.valToPos(at, 'x'), top: 0 }, false);
      selected = at;
      showValues();
    } else if (factor) zoom(factor);
    else if (event.key === 'Escape') onZoom(null);
    else return;
    event.preventDefault();
  });
  new ResizeObserver(draw).observe(area);

  return {
    element,
    zoom,
    /**
     * @param {Series[]} all At most `MAX_SERIES`.
     * @param {View} [shown]
     */
    update(all, shown = {}) {
      [series, view] = [all, shown];
      const title = series.map(({ name }) => name).join(', ');
      if (area.getAttribute('aria-label') !== title) {
        area.setAttribute('aria-label', title);
        legend.replaceChildren(...series.map(({ name }, index) => h('div', { class: `series-${index}` }, h('span', {}, name), h('strong'))));
      }
      times = [...new Set(series.flatMap(({ points }) => points.map(([at]) => at)))].sort((one, other) => one - other);
      const last = times.at(-1);
      span = view.span ?? (last ? [Math.min(times[0], last - 10_000), last] : [0, 0]);
      times = times.filter((at) => isOnAxis([at, 0]));
      const ranges = series.map(({ name, points }) => ({ name, range: extremes(points.filter(isOnAxis)) })).filter(({ range }) => range[0] <= range[1]);
      area.setAttribute('aria-description', ranges.map(({ name, range }) => `${name} from ${range.map(format).join(' to ')}`).join('; '));
      draw();
    },
  };
}
