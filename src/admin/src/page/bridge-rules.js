// The topic rules of a bridge, as a row of fields for each.

import { markInvalid } from './forms.js';
import { field, h, panel } from './ui.js';

/** @typedef {{ filter: string, direction: string, qos: string, local: string, remote: string, dropsRetain: boolean }} Rule */

const DIRECTIONS = [['out', 'Out'], ['in', 'In'], ['both', 'Both']];
const NEW_RULE = '"" out 1';

/**
 * Reads `PATTERN [DIRECTION [QOS [LOCAL [REMOTE]]]] [retain=keep|drop]`, which the broker has already validated.
 * @param {string} line
 * @returns {Rule}
 */
export function parseRule(line) {
  const words = (line.match(/"(\\.|[^"\\])*"|\S+/gs) ?? []).map((word) => (word.startsWith('"') ? word.slice(1, -1).replace(/\\(.)/gs, '$1') : word));
  const retain = words.at(-1)?.startsWith('retain=') ? words.pop() : '';
  const [filter = '', direction, qos, local = '', remote = ''] = words;
  return { filter, direction: direction?.toLowerCase() || 'out', qos: qos || '0', local, remote, dropsRetain: retain === 'retain=drop' };
}

/** @param {Rule} rule */
export function formatRule({ filter, direction, qos, local, remote, dropsRetain }) {
  /** @param {string} text */
  const word = (text) => (/^[^\s",]+$/.test(text) ? text : `"${text.replace(/["\\]/g, '\\$&')}"`);
  return [word(filter), direction, qos, ...(local || remote ? [word(local), word(remote)] : []), ...(dropsRetain ? ['retain=drop'] : [])].join(' ');
}

/**
 * @param {string} line
 * @param {() => void} onRemove
 */
function ruleRow(line, onRemove) {
  const rule = parseRule(line);
  const filter = field('Topic filter', { value: rule.filter, placeholder: 'plant/#', autocapitalize: 'none' });
  const [direction, qos] = [field('Direction', {}, DIRECTIONS), field('QoS', {}, ['0', '1', '2'])];
  const local = field('Local prefix', { value: rule.local, autocapitalize: 'none' });
  const remote = field('Remote prefix', { value: rule.remote, autocapitalize: 'none' });
  const retain = field('Clear retain', { type: 'checkbox', checked: rule.dropsRetain });
  [direction.input.value, qos.input.value] = [rule.direction, rule.qos];
  const warning = h('small', { class: 'is-warn' }, 'By default, a rule with QoS 0 queues nothing, so its messages are dropped during an outage.');
  const element = h('div', { class: 'filters rule', role: 'group', 'aria-label': 'Rule' }, [filter, direction, qos, local, remote, retain].map((one) => one.element),
    h('button', { type: 'button', class: 'small', onclick: onRemove }, 'Remove'), warning);
  const format = () => formatRule({
    filter: filter.input.value, direction: direction.element.hidden ? 'out' : direction.input.value, qos: qos.input.value,
    local: local.input.value, remote: remote.input.value, dropsRetain: retain.input.checked,
  });
  const initial = format();

  function update() {
    // Without a filter, the prefixes name one topic.
    filter.input.required = !local.input.value || !remote.input.value;
    warning.hidden = direction.element.hidden || qos.input.value !== '0';
  }

  element.addEventListener('input', update);
  return {
    element,
    /** An unchanged rule keeps its spelling. */
    line: () => (format() === initial ? line : format()),
    /** @param {boolean} isSink */
    setSink(isSink) {
      direction.element.hidden = isSink;
      update();
    },
    /** @param {string} reason */
    mark(reason) {
      const prefix = [local, remote].find(({ input }) => reason.endsWith(`without wildcards, found ${JSON.stringify(input.value)}`));
      markInvalid((prefix ?? filter).input, reason, element);
    },
  };
}

/** @param {string[]} lines The present rules. */
export function rulesEditor(lines) {
  /** @type {ReturnType<typeof ruleRow>[]} */
  let rows = [];
  let isSink = false;
  const list = h('div');
  const add = h('button', { type: 'button', class: 'small', onclick: () => addRow(NEW_RULE).querySelector('input')?.focus() }, 'Add a rule');

  /** @param {string} line */
  function addRow(line) {
    const row = ruleRow(line, () => {
      rows = rows.filter((other) => other !== row);
      row.element.remove();
      add.focus();
    });
    row.setSink(isSink);
    rows.push(row);
    list.append(row.element);
    return row.element;
  }

  for (const line of lines.length ? lines : [NEW_RULE]) addRow(line);
  const note = 'Each rule forwards the topics that match its filter. Out sends them to the remote. A prefix, such as plant7/, is put before the filter on that side.';
  return {
    element: panel('Rules', h('p', { class: 'note' }, note), list, add),
    /** @param {boolean} wanted A sink has only outbound rules. */
    setSink(wanted) {
      isSink = wanted;
      for (const row of rows) row.setSink(isSink);
    },
    /** @returns {[key: string, value: unknown][]} */
    changes() {
      const now = rows.map((row) => row.line());
      return JSON.stringify(now) === JSON.stringify(lines) ? [] : [['topics', now]];
    },
    /** @type {(key: string, reason: string) => void} The broker quotes the invalid rule before the reason. */
    mark(key, reason) {
      for (const row of key === 'topics' ? rows : []) {
        const quoted = `${JSON.stringify(row.line())}: `;
        if (reason.startsWith(quoted)) row.mark(reason.slice(quoted.length));
      }
    },
  };
}
