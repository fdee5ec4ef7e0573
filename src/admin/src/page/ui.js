// Pieces of a screen. Whatever a client chose to call itself goes in as text, never as markup.

import { visibleName } from './format.js';

/** An element: `h('a', { href: '#/', class: 'x', onclick: f }, 'text', element)`. */
export function h(tag, properties = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(properties)) {
    if (value === false || value === null || value === undefined) continue;
    if (name.startsWith('on')) element.addEventListener(name.slice(2), value);
    else if (name === 'value') element.value = value;
    else element.setAttribute(name, value === true ? '' : value);
  }
  element.append(...children.flat().filter((child) => child !== null && child !== undefined && child !== false));
  return element;
}

/** Sets text only when it changed, so that a selection in it survives. */
export function say(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** A name from outside: kept to its own direction, an empty one said in words. */
export function name(text, properties = {}) {
  const element = h('bdi', properties);
  element.classList.add('name');
  setName(element, text);
  return element;
}

export function setName(element, text) {
  const none = text === '' || text === null || text === undefined;
  element.classList.toggle('none', none);
  say(element, none ? (text === '' ? '(empty)' : '(none)') : visibleName(text));
  if (!none && text.length > 40) element.title = visibleName(text);
}

/**
 * Keeps the children of `parent` as the items are: `update(items)`. An item stays the same element while its values change, so
 * that focus and selection stay too. `make(item)` gives `{ element, update(item) }`.
 */
export function keyed(parent, key, make) {
  let rows = new Map();
  return (items) => {
    const next = new Map();
    for (const item of items) {
      let id = key(item);
      while (next.has(id)) id += '\u0000';
      const row = rows.get(id) || make(item);
      row.update(item);
      next.set(id, row);
    }
    // What is gone goes first: an element that is moved loses the focus.
    for (const [id, row] of rows) if (!next.has(id)) row.element.remove();
    let place = parent.firstChild;
    for (const { element } of next.values()) {
      if (element === place) place = place.nextSibling;
      else parent.insertBefore(element, place);
    }
    rows = next;
  };
}

/** A link that may be there or not. */
export function setLink(link, href) {
  link.hidden = !href;
  if (href && link.getAttribute('href') !== href) link.setAttribute('href', href);
}

/** Tells those who do not see the screen. */
export function announce(text) {
  document.getElementById('said').textContent = text;
}

export function panel(title, ...content) {
  return h('section', { class: 'panel' }, h('h2', {}, title), ...content);
}

let fields = 0;

/** An input with its label; `choices` makes it a list. */
export function field(label, properties = {}, choices) {
  const id = `f${(fields += 1)}`;
  const { hint, ...rest } = properties;
  const tag = choices ? 'select' : rest.rows ? 'textarea' : 'input';
  if (hint) rest['aria-describedby'] = `${id}h`;
  const input = h(tag, { id, autocomplete: 'off', ...rest });
  if (tag !== 'select') input.spellcheck = false;
  for (const choice of choices || []) {
    const [value, text] = Array.isArray(choice) ? choice : [choice, choice];
    input.append(h('option', { value }, text));
  }
  const check = rest.type === 'checkbox';
  const title = h('label', { for: id }, label);
  const element = h('div', { class: check ? 'field check' : 'field' }, check ? [input, title] : [title, input]);
  if (hint) element.append(h('small', { id: `${id}h` }, hint));
  return { element, input };
}

/**
 * Asks before something that cannot be taken back, and says what is lost. `choice` is a question beside it, answered by a
 * box; the answer is then `{ yes, chosen }`.
 */
export function confirm(question, action, subject, { lost, choice } = {}) {
  const box = choice ? field(choice, { type: 'checkbox' }) : null;
  return new Promise((resolve) => {
    const dialog = h('dialog', { class: 'ask', 'aria-labelledby': 'ask-title' },
      h('form', { method: 'dialog' },
        h('h2', { id: 'ask-title' }, question),
        subject === undefined ? null : h('p', { class: 'subject' }, name(subject)),
        [lost || []].flat().map((line) => h('p', {}, line)),
        box && box.element,
        h('div', { class: 'row end' },
          h('button', { value: 'no' }, 'Cancel'),
          h('button', { value: 'yes', class: 'danger' }, action))));
    dialog.addEventListener('close', () => {
      dialog.remove();
      const yes = dialog.returnValue === 'yes';
      resolve(box ? { yes, chosen: box.input.checked } : yes);
    });
    document.body.append(dialog);
    dialog.showModal();
  });
}

/** Sets parameters in the address of the current screen, and keeps the others. A list repeats its parameter. */
export function setQuery(values) {
  const [path, text] = location.hash.split('?');
  const query = new URLSearchParams(text);
  for (const [key, value] of Object.entries(values)) {
    query.delete(key);
    for (const one of [value ?? []].flat()) query.append(key, one);
  }
  history.replaceState(history.state, '', `${path}${String(query) && '?'}${query}`);
}

/** A place for the outcome of an action. */
export function outcome() {
  const element = h('p', { class: 'outcome', role: 'status', hidden: true });
  // Keeps the element's place while it is beside a form.
  const home = document.createComment('');
  let isNew = false;
  const goHome = () => home.replaceWith(element);
  return {
    element,
    show(text, bad = false) {
      isNew = true;
      element.hidden = !text;
      element.classList.remove('warn');
      element.classList.toggle('bad', bad);
      say(element, text ? (bad ? 'Failed: ' : '') + text : '');
    },
    warn(text) {
      this.show(text);
      element.classList.add('warn');
    },
    /** Begins an action. If its button is in the form of another panel, the outcome moves below that form. */
    follow(button) {
      goHome();
      const form = button.closest('.panel form');
      if (form && !form.closest('.panel').contains(element)) {
        element.replaceWith(home);
        form.after(element);
        element.hidden = true;
      }
      isNew = false;
    },
    /** Ends an action, and scrolls to its outcome, unless the user has been taken to an invalid field. */
    reveal() {
      // The action may have hidden its form.
      if (!element.parentElement?.offsetParent) goHome();
      if (isNew && !document.activeElement.matches('[aria-invalid]')) element.scrollIntoView({ block: 'nearest' });
    },
  };
}

/** If an element has gone that had the focus, the screen takes it. */
export function rescueFocus(element, heir = document.getElementById('main')) {
  const had = document.activeElement === element || document.activeElement === document.body;
  if (had && !element.offsetParent) heir.focus({ preventScroll: true });
}

/** Runs an action of a button: once at a time, with its failure shown. Returns whether it went well. */
export async function run(button, result, action) {
  // Not `disabled`, which takes the focus away.
  if (button.getAttribute('aria-disabled')) return false;
  button.setAttribute('aria-disabled', 'true');
  result.follow(button);
  try {
    const text = await action();
    if (text) result.show(text);
    return true;
  } catch (error) {
    result.show(error.message, true);
    return false;
  } finally {
    button.removeAttribute('aria-disabled');
    rescueFocus(button);
    result.reveal();
  }
}

/** Label and value, updated in place: `update([['User', 'x'], ['Id', { name: '…' }], ['Link', { text, href }]])`. */
export function facts() {
  const element = h('dl', { class: 'facts' });
  const rows = new Map();
  return {
    element,
    update(pairs) {
      const seen = new Set();
      for (const [label, value] of pairs) {
        seen.add(label);
        let row = rows.get(label);
        if (!row) {
          row = h('dd');
          rows.set(label, row);
          element.append(h('div', {}, h('dt', {}, label), row));
        }
        fill(row, value);
      }
      for (const [label, row] of rows) {
        if (seen.has(label)) continue;
        row.parentElement.remove();
        rows.delete(label);
      }
    },
  };
}

/** Puts a value into a cell: text, a name, a link, something with a class of its own. */
function fill(cell, value) {
  const wanted = value !== null && typeof value === 'object' ? value : { text: value };
  const isName = 'name' in wanted;
  const kind = `${wanted.href !== undefined}${isName}`;
  if (cell.kind !== kind) {
    cell.kind = kind;
    cell.replaceChildren();
    let inner = cell;
    if (wanted.href !== undefined) {
      inner = h('a');
      cell.append(inner);
    }
    if (isName) {
      const own = name('');
      inner.append(own);
      inner = own;
    }
    cell.inner = inner;
  }
  if (wanted.href !== undefined && cell.firstChild.getAttribute('href') !== wanted.href) cell.firstChild.href = wanted.href;
  if (isName) setName(cell.inner, wanted.name);
  else say(cell.inner, String(wanted.text ?? '–'));
  if (wanted.title) cell.title = wanted.title;
  const mark = wanted.mark || '';
  if (cell.mark !== mark) {
    if (cell.mark) cell.classList.remove(cell.mark);
    if (mark) cell.classList.add(mark);
    cell.mark = mark;
  }
}

/**
 * A table whose rows stay the same elements while their values change, so that focus and selection stay too. On a
 * narrow screen each row is a card, unless the table is `compact` (the roles keep it a table to those who listen).
 * Columns: `{ title, value(item), number, sort, minor, clusterOnly }`, where `sort` names what the broker sorts by, and a card omits a
 * `minor` column unless the rows are sorted by it; actions:
 * `{ title, danger, needs, run(item, button) }`, where `needs` is the required role. `onSort(field)` is called when the heading of a column is chosen.
 */
export function table(caption, columns, { key, actions = [], empty = 'No entries.', compact = false, onSort = null }) {
  const classesOf = (c) => [c.number && 'number', c.minor && 'minor', c.clusterOnly && 'cluster-only'].filter(Boolean).join(' ');
  const heads = columns.map((c) => {
    // On a narrow screen the headings are only heard, and are no buttons.
    const title = onSort && c.sort ? h('button', { type: 'button', class: 'sort', onclick: () => onSort(c.sort) }, c.title) : null;
    return h('th', { role: 'columnheader', scope: 'col', class: classesOf(c) }, title, h('span', {}, c.title));
  });
  const head = h('tr', { role: 'row' }, heads);
  if (actions.length) head.append(h('th', { role: 'columnheader', scope: 'col' }, h('span', { class: 'unseen' }, 'Actions')));
  const body = h('tbody', { role: 'rowgroup' });
  const none = h('p', { class: 'empty', hidden: true }, empty);
  const grid = h('table', { role: 'table', 'aria-label': caption, class: compact ? 'compact' : 'cards' }, h('thead', { role: 'rowgroup' }, head), body);
  const element = h('div', { class: 'table' }, grid, none);
  const update = keyed(body, key, makeRow);

  function makeRow() {
    const row = h('tr', { role: 'row' });
    const cells = columns.map((c) => {
      const inner = h('span', { class: 'cell' });
      row.append(h('td', { role: 'cell', 'data-label': c.title, class: classesOf(c) }, inner));
      return inner;
    });
    if (actions.length) {
      row.append(h('td', { role: 'cell', class: 'actions' }, actions.map((a) => {
        const button = h('button', { type: 'button', class: a.danger ? 'small danger' : 'small' }, a.title);
        if (a.needs) button.classList.add(`needs-${a.needs}`);
        button.addEventListener('click', () => a.run(row.item, button));
        return button;
      })));
    }
    return {
      element: row,
      update(item) {
        row.item = item;
        columns.forEach((c, i) => {
          fill(cells[i], c.value(item));
          cells[i].parentElement.classList.toggle('sorted', heads[i].hasAttribute('aria-sort'));
        });
      },
    };
  }

  return {
    element,
    /** Shows by which column the rows are sorted. */
    sorted(field, descending) {
      columns.forEach((c, i) => {
        if (c.sort && c.sort === field) heads[i].setAttribute('aria-sort', descending ? 'descending' : 'ascending');
        else heads[i].removeAttribute('aria-sort');
      });
    },
    update(items) {
      update(items);
      grid.hidden = items.length === 0;
      none.hidden = items.length > 0;
    },
  };
}
