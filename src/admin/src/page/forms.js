// Helpers for forms and for the buttons in a table's rows.

import { count, visible } from './format.js';
import { h, run, table } from './ui.js';

/** @typedef {ReturnType<typeof import('./ui.js').outcome>} Outcome */

/** @param {number} number */
export const messageCount = (number) => (number === 1 ? '1 message' : `${count(number)} messages`);

/**
 * A form that runs `action` on submission and shows its result. The action returns the text to show.
 * @param {Record<string, unknown>} properties
 * @param {unknown[]} content Includes `button`.
 * @param {HTMLElement} button
 * @param {Outcome} result
 * @param {() => Promise<string | void>} action
 * @returns {HTMLFormElement}
 */
export function actionForm(properties, content, button, result, action) {
  const form = h('form', properties, ...content);
  form.addEventListener('submit', (/** @type {Event} */ event) => {
    event.preventDefault();
    act(button, result, action);
  });
  return form;
}

/**
 * Runs `action` after clearing the previous result, which could otherwise be mistaken for the new one.
 * @param {HTMLElement} button
 * @param {Outcome} result
 * @param {() => Promise<string | void>} action
 * @returns {Promise<boolean>} Whether the action succeeded.
 */
export function act(button, result, action) {
  return run(button, result, () => {
    result.show('');
    return action();
  });
}

/**
 * A list for the validation errors of a 422 response.
 * @returns {{ element: HTMLElement, during: <T>(request: Promise<T>) => Promise<T> }}
 */
export function mistakeList() {
  const element = h('ul', { class: 'mistakes' });
  return {
    element,
    during(request) {
      element.replaceChildren();
      return request.catch((error) => {
        /** @type {string[]} */
        const mistakes = error.body?.mistakes ?? [];
        element.replaceChildren(...mistakes.map((mistake) => h('li', {}, mistake.split('\n').map(visible).join('\n'))));
        throw error;
      });
    },
  };
}

/**
 * Sets the options of a list, and keeps the chosen one if it remains. An unchanged list is left alone, because it may be open.
 * @param {HTMLSelectElement} select
 * @param {[value: string, text: string][]} choices
 */
export function setChoices(select, choices) {
  if (select.length === choices.length && choices.every(([value], index) => select.options[index].value === value)) return;
  const chosen = select.value;
  select.replaceChildren(...choices.map(([value, text]) => h('option', { value }, text)));
  if (choices.some(([value]) => value === chosen)) select.value = chosen;
}

/**
 * A table whose rows have only the buttons that apply to them.
 * @param {string} caption
 * @param {object[]} columns
 * @param {{ key: (row: any) => string, empty: string }} options
 * @param {{ title: string, needs: string, danger?: boolean, applies: (row: any) => boolean,
 *   run: (row: any, button: HTMLElement) => unknown }[]} actions
 */
export function actionTable(caption, columns, options, actions) {
  const { element, update } = table(caption, columns, { ...options, actions: /** @type {any} */ (actions) });
  return {
    element,
    /** @param {object[]} items */
    update(items) {
      update(items);
      const cells = element.querySelectorAll('td.actions');
      items.forEach((item, row) => actions.forEach(({ applies }, index) => { cells[row].children[index].hidden = !applies(item); }));
    },
  };
}
