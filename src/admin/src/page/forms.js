// Helpers for forms and for the buttons in a table's rows.

import { visible } from './format.js';
import { h, run } from './ui.js';

/** @typedef {ReturnType<typeof import('./ui.js').outcome>} Outcome */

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
