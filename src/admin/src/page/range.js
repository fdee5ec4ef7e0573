// A choice of the period whose recorded messages are wanted.

import { brokerTime, fullTime } from './format.js';
import { field, h } from './ui.js';

/** @typedef {{ from?: string, to?: string }} Period An absent end is open. */
/** @typedef {{ is_incomplete?: boolean, trimmed_before?: string | null }} Completeness */

/** The times are relative, so that the broker's clock decides and not the browser's. */
const RANGES = [['-1h', 'Last hour'], ['-12h', 'Last 12 hours'], ['-1d', 'Last day'], ['-1w', 'Last week'], ['all', 'All'], ['custom', 'Custom']];
/** @type {Record<string, number>} */
const HOURS = { '-1h': 1, '-12h': 12, '-1d': 24, '-1w': 168 };

/**
 * A sentence that says why a period is incomplete, or an empty text.
 * @param {Completeness} period
 */
export function incompleteNote({ is_incomplete: isIncomplete, trimmed_before: before }) {
  if (!isIncomplete) return '';
  return `The period may be incomplete: the stream has deleted ${before ? `its messages before ${fullTime(before)}` : 'messages in the meantime'}.`;
}

/**
 * The present ends of a period. An open end is infinite.
 * @param {Period} period
 * @returns {[from: number, until: number]}
 */
export function spanOf({ from, to }) {
  const start = from && (Object.hasOwn(HOURS, from) ? brokerTime() - HOURS[from] * 36e5 : Date.parse(from));
  return [start || -Infinity, to ? Date.parse(to) : Infinity];
}

/**
 * The period in a URL's `from` and `to`, by default the last hour. `from=all` has no ends.
 * @param {URLSearchParams} parameters
 * @returns {Period}
 */
export function periodIn(parameters) {
  const text = parameters.get('from') ?? '';
  if (Object.hasOwn(HOURS, text)) return { from: text };
  const [from, to] = [text, parameters.get('to') ?? ''].map((end) => (/^\d{4}-/.test(end) && new Date(end).toJSON()) || undefined);
  return from || to || text === 'all' ? { from, to } : { from: '-1h' };
}

export function rangeFields() {
  const choice = field('Range', {}, RANGES);
  const ends = ['From', 'To'].map((label) => field(label, { type: 'datetime-local', step: '1', max: '9999-12-31T23:59:59' }));
  const note = h('p', { class: 'note' }, 'Times are in your time zone. Leave one empty for the oldest or the newest message.');
  const isCustom = () => choice.input.value === 'custom';

  function showEnds() {
    note.hidden = !isCustom();
    // A half-entered time in a hidden field would otherwise prevent the submission.
    for (const end of ends) end.element.hidden = end.input.disabled = !isCustom();
  }

  for (const end of ends) end.element.classList.add('time');
  choice.input.addEventListener('change', showEnds);
  showEnds();
  return {
    elements: [choice, ...ends].map((one) => one.element),
    choice: choice.input,
    note,
    isCustom,
    /** @returns {Period} */
    period() {
      if (!isCustom()) return choice.input.value === 'all' ? {} : { from: choice.input.value };
      const [from, to] = ends.map(({ input }) => (input.value ? new Date(input.value).toISOString() : undefined));
      if (from && to && from >= to) throw new Error('“From” must be before “To”');
      return { from, to };
    },
    /** @param {Period} period */
    show({ from, to }) {
      choice.input.value = to || (from && !Object.hasOwn(HOURS, from)) ? 'custom' : from ?? 'all';
      // The fields have whole seconds, and must enclose the period.
      const times = [from && Date.parse(from), to && Date.parse(to) + 999];
      if (isCustom()) ends.forEach(({ input }, index) => { input.value = times[index] ? fullTime(times[index]).replace(' ', 'T') : ''; });
      showEnds();
    },
  };
}
