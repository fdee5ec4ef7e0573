// A choice of the period whose recorded messages are wanted.

import { fullTime } from './format.js';
import { field, h } from './ui.js';

/** @typedef {{ from?: string, to?: string }} Period An absent end is open. */
/** @typedef {{ is_incomplete?: boolean, trimmed_before?: string | null }} Completeness */

/** The times are relative, so that the broker's clock decides and not the browser's. */
const RANGES = [['-1h', 'Last hour'], ['-12h', 'Last 12 hours'], ['-1d', 'Last day'], ['-1w', 'Last week'], ['all', 'All'], ['custom', 'Custom']];

/**
 * A sentence that says why a period is incomplete, or an empty text.
 * @param {Completeness} period
 */
export function incompleteNote({ is_incomplete: isIncomplete, trimmed_before: before }) {
  if (!isIncomplete) return '';
  return `The period may be incomplete: the stream has deleted ${before ? `its messages before ${fullTime(before)}` : 'messages in the meantime'}.`;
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
  };
}
