// The form that creates or edits a bridge or sink.

import { api, segment } from './api.js';
import { KINDS, kindOf } from './bridge-kinds.js';
import { rulesEditor } from './bridge-rules.js';
import { testPanel } from './bridge-test.js';
import { ownChanges } from './edits.js';
import { visible } from './format.js';
import { actionForm, clearInvalid, markInvalid, mistakeList } from './forms.js';
import { field, h, name, outcome, panel, say } from './ui.js';

/**
 * @typedef {{ key: string, value: unknown, is_secret: boolean, is_default: boolean, expected: string }} Setting
 * @typedef {[key: string, value: unknown]} Change
 * @typedef {{ element: HTMLElement, changes: () => Change[], mark: (key: string, reason: string) => void }} Editor
 *   `mark` marks the editor's field for this setting as invalid, if it has one.
 */

/** What the broker shows in place of a secret. */
const MASK = '***';
const SECRET_KEY = /^(password|token|signing_secret)$/;

/** @param {Setting[]} settings */
const valuesOf = (settings) => Object.fromEntries(settings.map(({ key, value }) => [key, value]));

/**
 * Refuses to overwrite a secret with its mask.
 * @param {string} label
 * @param {string} before
 * @param {string} after
 */
function checkUnmasked(label, before, after) {
  if (before.includes(MASK) && after.includes(MASK)) throw new Error(`${label}: replace ${MASK} with the hidden text, or undo your change to this field`);
}

/**
 * The field for one of a kind's common settings.
 * @param {import('./bridge-kinds.js').FieldSpec} spec
 * @param {Setting} [setting] The current value, if the bridge exists.
 * @returns {Editor & { input: HTMLInputElement }}
 */
function commonEditor({ key, label, unset, choices, isSecret, ...properties }, setting) {
  const isList = Array.isArray(unset);
  const value = setting?.value ?? unset;
  const isSet = value !== unset;
  const before = choices || (isSet && !isSecret) ? [value].flat().join('\n') : '';
  const { element, input } = field(label, {
    ...properties, autocapitalize: 'none', rows: isList && 3,
    ...(isSecret && { type: 'password', autocomplete: 'new-password', placeholder: isSet && 'unchanged', hint: isSet && 'To remove it, enter none.' }),
  }, choices && [...new Set([...choices, before])]);
  input.value = before;
  // A field may normalize its value, which must not count as a change.
  const shown = input.value;
  return {
    element,
    input,
    mark: (name, reason) => name === key && markInvalid(input, reason),
    changes() {
      /** @type {string} */
      const text = input.value;
      if (text === shown) return [];
      checkUnmasked(label, before, text);
      if (isList) return [[key, text.split('\n').map((line) => line.trim()).filter(Boolean)]];
      return [[key, (isSecret ? text : text.trim()) || unset]];
    },
  };
}

/**
 * Reads a number, a boolean, a list or a quoted string as JSON, and anything else as text.
 * @param {string} text
 */
function parseValue(text) {
  try {
    return JSON.parse(text);
  } catch {
    return text;
  }
}

/**
 * The inverse of `parseValue`.
 * @param {unknown} value
 */
const formatValue = (value) => (typeof value === 'string' && !value.includes('\n') && parseValue(value) === value ? value : JSON.stringify(value));

/**
 * A row with the name and the value of any setting.
 * @param {Map<string, Setting>} settings
 * @param {Setting} [existing] A setting that the bridge already has.
 * @returns {Editor}
 */
function otherEditor(settings, existing) {
  const before = existing ? formatValue(existing.value) : '';
  const key = field('Setting', { value: existing?.key, readonly: Boolean(existing), list: !existing && 'bridge-settings', autocapitalize: 'none' });
  const value = field('Value', { value: before, autocapitalize: 'none', hint: ' ' });
  const keyText = () => String(key.input.value).trim();
  const isSecret = () => settings.get(keyText())?.is_secret ?? SECRET_KEY.test(keyText());

  function describe() {
    const known = settings.get(keyText());
    say(value.element.querySelector('small'), known ? `Expected: ${known.expected}` : '');
    value.input.placeholder = known?.is_default ? formatValue(known.value) : '';
    value.input.classList.toggle('masked', isSecret());
  }

  key.input.addEventListener('input', describe);
  describe();
  return {
    element: h('div', { class: 'fields halves setting' }, key.element, value.element),
    mark: (name, reason) => name === keyText() && markInvalid(reason.startsWith('unknown') ? key.input : value.input, reason),
    changes() {
      const text = value.input.value.trim();
      if (text === before) return [];
      if (!keyText()) throw new Error('enter the name of each setting that has a value');
      checkUnmasked(keyText(), before, text);
      if (!text) return [[keyText(), null]];
      return [[keyText(), isSecret() && !text.startsWith('[') ? text : parseValue(text)]];
    },
  };
}

/**
 * The settings that have no field of their own.
 * @param {Map<string, Setting>} settings
 * @param {string[]} common
 * @returns {Editor}
 */
function otherSettings(settings, common) {
  const others = [...settings.values()].filter((setting) => !common.includes(setting.key));
  const editors = others.filter((setting) => !setting.is_default).map((setting) => otherEditor(settings, setting));
  const rows = h('div', {}, editors.map((editor) => editor.element));
  const add = h('button', { type: 'button', class: 'small' }, 'Add a setting');
  add.addEventListener('click', () => {
    const editor = otherEditor(settings);
    editors.push(editor);
    rows.append(editor.element);
    editor.element.querySelector('input')?.focus();
  });
  const note = 'Any setting of [bridges.NAME] in the configuration reference, such as keep_alive or queue_bytes. Write a list as ["a", "b"]. '
    + 'With an empty value, the configuration file or the default applies.';
  const names = h('datalist', { id: 'bridge-settings' }, others.filter((setting) => setting.is_default).map(({ key }) => h('option', { value: key })));
  return {
    element: panel('Other settings', h('p', { class: 'note' }, note), rows, add, names),
    changes: () => editors.flatMap((editor) => editor.changes()),
    mark: (key, reason) => editors.forEach((editor) => editor.mark(key, reason)),
  };
}

/**
 * @param {string | null} id The name of the bridge, or `null` for a new one.
 * @param {Map<string, Setting>} settings
 * @returns {HTMLElement[]}
 */
function bridgeForm(id, settings) {
  const bridgeName = field('Name', { required: true, pattern: '[a-z0-9_\\-]+', autocapitalize: 'none', hint: 'Lower-case letters, digits, - and _.' });
  const kind = field('Kind', {}, Object.entries(KINDS).map(([key, { label }]) => [key, label]));
  kind.input.value = kindOf(String([settings.get('address')?.value].flat()[0] ?? ''), settings.get('format')?.value);
  const [wide, narrow] = [h('div'), h('div', { class: 'fields' })];
  /** @type {Map<string, ReturnType<typeof commonEditor>>} */
  let editors = new Map();
  const rules = rulesEditor(/** @type {string[]} */ (settings.get('topics')?.value ?? []));

  function showFields() {
    const previous = editors;
    editors = new Map(KINDS[kind.input.value].fields.map((spec) => [spec.key, commonEditor(spec, settings.get(spec.key))]));
    // What has been typed survives a change of kind.
    for (const [key, { input }] of editors) input.value = previous.get(key)?.input.value ?? input.value;
    const elements = [...editors.values()].map((editor) => editor.element);
    wide.replaceChildren(elements[0]);
    narrow.replaceChildren(...elements.slice(1));
    rules.setSink(kind.input.value !== 'mqtt');
  }

  kind.input.addEventListener('change', showFields);
  showFields();
  const others = otherSettings(settings, ['topics', ...editors.keys(), ...Object.keys(KINDS[kind.input.value].implied ?? {})]);
  /** @type {() => Editor[]} */
  const allEditors = () => [...editors.values(), rules, others];

  /** @param {string[]} mistakes Each begins with the setting, as in `bridges.hub.address: …`. */
  function onMistakes(mistakes) {
    for (const mistake of mistakes) {
      const [, key, reason] = /\bbridges\.[\w-]+\.(.+?): (.*)/s.exec(mistake) ?? [];
      if (key) for (const editor of allEditors()) editor.mark(key, visible(reason));
    }
    /** @type {HTMLElement | null} */ (form.querySelector('[aria-invalid]'))?.focus();
  }

  /** The broker masks secrets, so only the settings that the user has changed may be sent. */
  async function subject() {
    clearInvalid(form);
    const changes = allEditors().flatMap((editor) => editor.changes());
    const repeated = changes.find(([key], index) => changes.findIndex(([other]) => other === key) !== index);
    if (repeated) throw new Error(`${visible(repeated[0])} is set twice`);
    if (id !== null) {
      const readPresent = async () => valuesOf((await api(`bridges/${segment(id)}/settings`)).items);
      return { name: id, settings: await ownChanges(valuesOf([...settings.values()]), Object.fromEntries(changes), readPresent) };
    }
    /** @type {{ name: string }[]} */
    const existing = await api('bridges', { parameters: { nodes: 'all' } });
    // A test under an existing name would inherit that bridge's settings and credentials.
    if (existing.some((bridge) => bridge.name === bridgeName.input.value)) throw new Error('a bridge with this name already exists');
    return { name: String(bridgeName.input.value), settings: { ...KINDS[kind.input.value].implied, ...Object.fromEntries(changes) } };
  }

  // The button follows the test, which is a form of its own.
  const save = h('button', { form: 'bridge-form' }, id === null ? 'Create bridge' : 'Save changes');
  const [result, mistakes] = [outcome(), mistakeList(onMistakes)];
  const identity = id === null && h('div', { class: 'fields halves' }, bridgeName.element, kind.element);
  const content = [panel(id === null ? 'Settings' : `Settings: ${KINDS[kind.input.value].label}`, identity, wide, narrow), rules.element, others.element];
  const form = actionForm({ id: 'bridge-form', class: 'stack' }, content, save, result, async () => {
    mistakes.element.replaceChildren();
    const bridge = await subject();
    if (!Object.keys(bridge.settings).length) return 'There are no changes to save.';
    await mistakes.during(api(`bridges/${segment(bridge.name)}`, { method: id === null ? 'PUT' : 'PATCH', body: bridge.settings }));
    if (form.isConnected) location.hash = `#/bridges/${segment(bridge.name)}`;
    return '';
  });
  const test = testPanel(async () => (form.reportValidity() ? subject() : null), { note: 'Tests the settings above without saving them.', hasQueue: id !== null, onMistakes });
  const cancel = h('a', { href: id === null ? '#/bridges' : `#/bridges/${segment(id)}` }, 'Cancel');
  return [form, test, result.element, mistakes.element, h('div', { class: 'row submit' }, save, cancel)];
}

const breadcrumb = () => h('p', { class: 'path' }, h('a', { href: '#/bridges' }, 'Bridges'));

/** @param {HTMLElement} root */
export function newBridge(root) {
  root.append(breadcrumb(), h('h1', {}, 'New bridge or sink'), ...bridgeForm(null, new Map()));
  return { title: 'New bridge', tab: () => 'bridges' };
}

/**
 * @param {HTMLElement} root
 * @param {string} id
 */
export function editBridge(root, id) {
  const content = h('div', { class: 'stack' });
  let isLoaded = false;
  root.append(breadcrumb(), h('h1', {}, 'Edit ', name(id)), content);
  return {
    title: `Edit ${visible(id)}`,
    tab: () => 'bridges',
    async refresh() {
      if (isLoaded) return;
      /** @type {{ items: Setting[] } | null} */
      const found = await api(`bridges/${segment(id)}/settings`).catch((error) => (error.status === 404 ? null : Promise.reject(error)));
      // Another refresh may have finished first.
      if (isLoaded) return;
      isLoaded = found !== null;
      content.replaceChildren(...(found ? bridgeForm(id, new Map(found.items.map((item) => [item.key, item]))) : [h('p', { class: 'panel empty' }, 'Bridge not found.')]));
    },
  };
}
