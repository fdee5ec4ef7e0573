// The forms in which a payload is shown: formatted, as a difference from another payload, and as numeric fields.

import { hex, indented, utf8, visible } from './format.js';
import { h } from './ui.js';

/** The most numeric fields of one payload that are offered for plotting, and their maximum depth. */
const MAX_FIELDS = 200;
const MAX_DEPTH = 8;
/** Lines are aligned only if the product of the two changed line counts is at most this. */
const MAX_COMPARISONS = 1_000_000;
const NUMBER = /^[-+]?(\d+(\.\d*)?|\.\d+)(e[-+]?\d+)?$/i;
/** The field that is plotted first, and those that are not plotted unless the user chooses them. */
const PREFERRED = /(^|[._ /])temp(erature)?$/i;
const BOOKKEEPING = /(^|[._ ])(time|timestamp|ts|seq|bdSeq|id)$/i;

/**
 * The payload as text, or `null` if it is binary. Programs written in C often send a string with its terminating NUL.
 * @param {Uint8Array} data
 * @returns {string | null}
 */
export function textOf(data) {
  let end = data.length;
  while (end > 0 && data[end - 1] === 0) end -= 1;
  return end === 0 && data.length > 0 ? null : utf8(data.subarray(0, end));
}

/**
 * @param {string} text
 * @returns {unknown} `undefined` if the text is not JSON.
 */
function parsed(text) {
  try {
    return JSON.parse(text.replace(/^\uFEFF/, ''));
  } catch {
    return undefined;
  }
}

/**
 * The forms that apply to a payload, best first.
 * @param {Uint8Array} data
 * @param {string | null} [sparkplug] The payload as the broker has decoded it.
 * @returns {[title: string, text: string][]}
 */
export function readings(data, sparkplug = null) {
  if (sparkplug !== null) return [['Sparkplug B', indented(sparkplug)], ['Hex', hex(data)]];
  const text = textOf(data);
  if (text === null) return [['Hex', hex(data)]];
  const terminators = '<U+0000>'.repeat(Math.min(8, data.length - new TextEncoder().encode(text).length));
  /** @type {[string, string][]} */
  const forms = [['Text', text + terminators], ['Hex', hex(data)]];
  return parsed(text) instanceof Object ? [['JSON', indented(text)], ...forms] : forms;
}

/**
 * The lines of `after`, with the removed lines of `before` among them.
 * @param {string} before
 * @param {string} after
 * @returns {[change: '+' | '-' | ' ', line: string][]}
 */
export function difference(before, after) {
  const [old, now] = [before.split('\n'), after.split('\n')];
  let [head, tail] = [0, 0];
  const shorter = Math.min(old.length, now.length);
  while (head < shorter && old[head] === now[head]) head += 1;
  while (tail < shorter - head && old.at(-1 - tail) === now.at(-1 - tail)) tail += 1;
  const [removed, added] = [old.slice(head, old.length - tail), now.slice(head, now.length - tail)];

  // `common[i][j]` is the length of the longest common subsequence of `removed` from i and `added` from j.
  const isAligned = removed.length * added.length <= MAX_COMPARISONS;
  const common = Array.from({ length: isAligned ? removed.length + 1 : 0 }, () => new Uint16Array(added.length + 1));
  for (let i = common.length - 2; i >= 0; i -= 1) {
    for (let j = added.length - 1; j >= 0; j -= 1) {
      common[i][j] = removed[i] === added[j] ? common[i + 1][j + 1] + 1 : Math.max(common[i + 1][j], common[i][j + 1]);
    }
  }
  /** @type {['+' | '-' | ' ', string][]} */
  const lines = now.slice(0, head).map((line) => [' ', line]);
  for (let [i, j] = [0, 0]; i < removed.length || j < added.length;) {
    if (removed[i] === added[j]) {
      lines.push([' ', added[j++]]);
      i += 1;
    } else if (j === added.length || (i < removed.length && (!isAligned || common[i + 1][j] >= common[i][j + 1]))) {
      lines.push(['-', removed[i++]]);
    } else {
      lines.push(['+', added[j++]]);
    }
  }
  for (const line of now.slice(now.length - tail)) lines.push([' ', line]);
  return lines;
}

/**
 * The numbers in a payload, by their JSON path, Sparkplug metric or position.
 * @param {Uint8Array} data
 * @param {string | null} [sparkplug]
 * @returns {Map<string, number>}
 */
export function numericFields(data, sparkplug = null) {
  /** @type {Map<string, number>} */
  const fields = new Map();
  /** @type {(path: string, value: any, depth: number) => void} */
  const add = (path, value, depth) => {
    if (fields.size >= MAX_FIELDS || depth > MAX_DEPTH) return;
    /** @param {string} key */
    const below = (key) => (path ? `${path}.${key}` : key);
    if (sparkplug !== null && Array.isArray(value?.metrics)) {
      for (const metric of value.metrics) add(below(metric.name ?? `alias ${metric.alias}`), metric.value, depth + 1);
    } else if (value instanceof Object) {
      for (const [key, inner] of Object.entries(value)) add(below(key), inner, depth + 1);
    } else if (typeof value !== 'string' ? value !== null && value !== undefined : NUMBER.test(value)) {
      // Larger values would overflow the range of an axis.
      if (Math.abs(Number(value)) < 1e300) fields.set(path || 'value', Number(value));
    }
  };
  const text = (sparkplug ?? textOf(data) ?? '').trim();
  const json = parsed(text);
  if (json !== undefined) {
    add('', json, 0);
    return fields;
  }
  if (/^(on|off)$/i.test(text)) return fields.set('value', Number(text.toLowerCase() === 'on'));
  // A single comma does not separate values. Before three digits, it can be a decimal or a thousands separator.
  const parts = text.split(text.split(',').length > 2 ? /\s*[,;:]\s*|\s+/ : /\s*[;:]\s*|\s+/, MAX_FIELDS);
  if (parts.length > 1 && parts.every((part) => NUMBER.test(part))) parts.forEach((part, index) => add(`value ${index + 1}`, part, 0));
  else add('', /^([-+\d.]+)\s*[^\d\s,.]{0,6}$/.exec(text.replace(/^([-+]?\d+),(?=\d\d?(?!\d))/, '$1.'))?.[1], 0);
  return fields;
}

/**
 * The field to plot until the user chooses.
 * @param {string[]} names
 */
export function chooseField(names) {
  return names.find((other) => PREFERRED.test(other)) ?? names.find((other) => !BOOKKEEPING.test(other)) ?? names[0];
}

/** A payload with a button for each of its forms. With a previous payload, it can also show the difference. */
export function payloadView() {
  const box = h('pre', { class: 'payload', tabindex: '0', 'aria-label': 'Payload' });
  const buttons = h('div', { class: 'row ways', role: 'group', 'aria-label': 'Show as' });
  /** @type {[string, string][]} */
  let forms = [];
  /** @type {[string, string][] | null} */
  let previous = null;
  let chosen = '';
  let drawn = '';

  function draw() {
    const titles = [...forms.map(([title]) => title), ...(previous ? ['Difference'] : [])];
    const current = titles.includes(chosen) ? chosen : titles[0];
    // The buttons are replaced only when they change, so that they keep the focus.
    if ([...buttons.children].map((button) => button.textContent).join() !== titles.join()) {
      buttons.replaceChildren(...titles.map((title) => h('button', { type: 'button', class: 'small', onclick: () => choose(title) }, title)));
    }
    for (const button of buttons.children) button.setAttribute('aria-pressed', String(button.textContent === current));
    const common = forms.find(([title]) => previous?.some(([other]) => other === title));
    const [title, text] = (current === 'Difference' ? common : forms.find(([other]) => other === current)) ?? forms[0];
    const before = current === 'Difference' ? previous?.find(([other]) => other === title)?.[1] : undefined;
    const key = JSON.stringify([text, before]);
    if (key === drawn) return;
    drawn = key;
    box.classList.toggle('empty', text === '');
    box.replaceChildren(before === undefined ? text || '(empty)' : differenceView(before, text));
  }

  /** @param {string} title */
  function choose(title) {
    chosen = title;
    draw();
  }

  return {
    element: h('div', {}, buttons, box),
    /**
     * @param {[string, string][]} current The result of `readings`.
     * @param {[string, string][] | null} [before] The same for the previous message.
     */
    update(current, before = null) {
      [forms, previous] = [current, before];
      draw();
    },
  };
}

/**
 * @param {string} before
 * @param {string} after
 */
function differenceView(before, after) {
  const view = h('span', {}, before === after ? h('em', {}, 'The payload has not changed.\n') : null);
  const tags = { '+': 'ins', '-': 'del', ' ': 'span' };
  for (const [change, line] of difference(before, after)) view.append(h(tags[change], {}, `${change} ${visible(line)}\n`));
  return view;
}
