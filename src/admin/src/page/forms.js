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
 * Lets the browser save a file.
 * @param {string} name
 * @param {Blob} content
 */
export function saveFile(name, content) {
  const href = URL.createObjectURL(content);
  h('a', { href, download: name }).click();
  // The browser reads the file after the click has returned.
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

/**
 * Marks a field as invalid until it is edited or `clearInvalid` is called, and shows the reason.
 * @param {HTMLElement} input
 * @param {string} reason
 * @param {Element | null} [place] The element that gets the reason. By default, it is the field.
 */
export function markInvalid(input, reason, place = input.parentElement) {
  const note = h('small', { class: 'invalid', id: `${input.id}e` }, reason);
  document.getElementById(note.id)?.remove();
  place?.append(note);
  input.setAttribute('aria-invalid', 'true');
  input.setAttribute('aria-errormessage', note.id);
  input.addEventListener('input', () => unmark(input), { once: true });
}

/** @param {Element} input */
function unmark(input) {
  document.getElementById(`${input.id}e`)?.remove();
  for (const name of ['aria-invalid', 'aria-errormessage']) input.removeAttribute(name);
}

/** @param {HTMLElement} form */
export const clearInvalid = (form) => form.querySelectorAll('[aria-invalid]').forEach(unmark);

/**
 * A list for the validation errors of a 422 response.
 * @param {(mistakes: string[]) => void} [onMistakes]
 * @returns {{ element: HTMLElement, during: <T>(request: Promise<T>) => Promise<T> }}
 */
export function mistakeList(onMistakes) {
  const element = h('ul', { class: 'mistakes' });
  return {
    element,
    during(request) {
      element.replaceChildren();
      return request.catch((error) => {
        /** @type {string[]} */
        const mistakes = error.body?.mistakes ?? [];
        element.replaceChildren(...mistakes.map((mistake) => h('li', {}, mistake.split('\n').map(visible).join('\n'))));
        element.scrollIntoView({ block: 'nearest' });
        onMistakes?.(mistakes);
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
