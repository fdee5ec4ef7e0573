// A field for the roles or groups of a user or group, such as `reader, device:5`. The number is a priority.

import { visibleName } from './format.js';
import { setChoices } from './forms.js';
import { field } from './ui.js';

/** @typedef {Record<string, any>} Held A name under the key `rolename` or `groupname`, and optionally a `priority`. */

const DEFAULT_PRIORITY = -1;
/** One item: a name in quotes or without them, and an optional priority. */
const ITEM = /\s*(?:("(?:\\.|[^"\\])*")|([^,]*?))(?::(-?\d+))?\s*(?:,|$)/gy;

/**
 * The items in the form that the field returns.
 * @param {Held[] | undefined} items
 * @param {string} key
 * @returns {Held[]}
 */
export const normalized = (items, key) => (items ?? []).map((item) => (
  (item.priority ?? DEFAULT_PRIORITY) === DEFAULT_PRIORITY ? { [key]: item[key] } : { [key]: item[key], priority: item.priority }));

/**
 * Puts a name in quotes if it could be mistaken for several names, or for a name with a priority.
 * @param {Held[] | undefined} items
 * @param {string} key
 */
export function formatNames(items, key) {
  /** @param {string} name */
  const quoted = (name) => (/[,"]|:-?\d+$|^\s|\s$/.test(name) ? JSON.stringify(name) : name);
  return normalized(items, key).map((item) => quoted(item[key]) + (item.priority === undefined ? '' : `:${item.priority}`)).join(', ');
}

/**
 * @param {string} label
 * @param {string} key
 * @param {Held[]} [items]
 */
export function namesField(label, key, items) {
  const names = field(label, { value: formatNames(items, key), placeholder: 'reader, device:5' });
  const picker = field(`Add to ${label.toLowerCase()}`, {}, []);
  /** @type {string[]} */
  let known = [];

  /** @returns {Held[]} */
  function value() {
    return [...String(names.input.value).matchAll(ITEM)].filter(([, quoted, plain]) => quoted || plain).map(([, quoted, plain, priority]) => {
      const item = { [key]: quoted ? JSON.parse(quoted) : plain, priority: priority === undefined ? undefined : Number(priority) };
      const wasHeld = (items ?? []).some((held) => held[key] === plain && held.priority === item.priority);
      // A typed `line:1` means the role of that name, if there is one.
      return !quoted && !wasHeld && known.includes(`${plain}:${priority}`) ? { [key]: `${plain}:${priority}` } : normalized([item], key)[0];
    });
  }

  picker.element.querySelector('label').className = 'unseen';
  picker.input.addEventListener('change', () => {
    const present = value();
    if (!present.some((one) => one[key] === picker.input.value)) names.input.value = formatNames([...present, { [key]: picker.input.value }], key);
    picker.input.value = '';
  });
  names.element.classList.add('picked');
  names.element.append(picker.element);
  return {
    ...names,
    value,
    /** @param {{ items: Held[] }} page The existing roles or groups to offer. */
    offer(page) {
      known = page.items.map((one) => one[key]);
      setChoices(picker.input, [['', 'Add…'], ...known.map((one) => /** @type {[string, string]} */ ([one, visibleName(one)]))]);
      picker.input.disabled = known.length === 0;
    },
  };
}
