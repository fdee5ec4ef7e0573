// A list as CSV, for a spreadsheet in which no name becomes a formula.

import { without } from './format.js';
import { h, outcome, run } from './ui.js';

const MOST = 10_000;

/** One value. What a spreadsheet would take for a formula is marked as text: also if it trims, or splits at `;` or a tab. */
export function cell(value) {
  if (value === null || value === undefined) return '';
  if (typeof value === 'number') return String(value);
  const text = Array.isArray(value) ? value.join(' ') : String(value);
  const isNumber = /^\s*-\d+([.,]\d+)?\s*$/.test(text);
  const safe = isNumber ? text : text.replaceAll('\0', '\ufffd').replace(/(^|[;\t\r\n])(?=[ "]*[=+\-@])|^(?=[\t\r])/g, "$1'");
  return quoted(safe);
}

/** Text exactly as it is, in quotes if it needs them. */
export const quoted = (text) => (/[",;\t\r\n]|^ | $/.test(text) ? `"${text.replaceAll('"', '""')}"` : text);

/** Lines of these fields, with their names first. */
export function csv(fields, items) {
  return [fields, ...items.map((item) => fields.map((field) => item[field]))].map((row) => row.map(cell).join(',')).join('\r\n') + '\r\n';
}

/** Puts text where the browser lets it: into the clipboard, or into a field to copy it from. */
async function copy(text) {
  try {
    await navigator.clipboard.writeText(text);
    return true;
  } catch {
    // Without TLS or permission there is none.
  }
  const area = h('textarea', { rows: 12, readonly: true, 'aria-label': 'CSV', value: text });
  const dialog = h('dialog', { class: 'ask', 'aria-label': 'CSV to copy' }, h('form', { method: 'dialog' },
    h('p', {}, 'The browser blocked clipboard access. Copy the text below.'), area, h('div', { class: 'row end' }, h('button', {}, 'Close'))));
  dialog.addEventListener('close', () => dialog.remove());
  document.body.append(dialog);
  dialog.showModal();
  area.select();
  return false;
}

/** A button that copies all rows of a list. `ask(cursor)` gives a page of them, and `key(row)` identifies a row. */
export function copyButton(ask, key) {
  const told = outcome();
  const button = h('button', { type: 'button', class: 'small' }, 'Copy as CSV');
  button.addEventListener('click', () => run(button, told, async () => {
    const rows = new Map();
    let read = 0;
    let cursor = null;
    let missing = '';
    do {
      const page = await ask(cursor);
      // A row can appear on several pages if the list is sorted by a value that changes.
      for (const item of page.items) rows.set(key(item), item);
      read += page.items.length;
      missing ||= without(page.missing);
      cursor = page.next ?? null;
    } while (cursor !== null && read < MOST);
    const items = [...rows.values()];
    const isPlain = (value) => value === null || [value].flat().every((one) => typeof one !== 'object');
    const fields = [...new Set(items.flatMap((item) => Object.keys(item)))].filter((field) => items.every((item) => isPlain(item[field])));
    const more = cursor === null ? '' : ` The copy stopped after reading ${MOST.toLocaleString('en')} rows. Use a filter to narrow the list.`;
    const rest = more + (missing && ` ${missing}`);
    if (await copy(csv(fields, items))) return `Copied ${items.length} rows.${rest}`;
    told.show(rest);
    return '';
  }));
  return { button, told: told.element };
}
