// Adds MQTT users from a CSV file. Generated passwords are downloaded before they are sent, so a lost response loses none.

import { api } from './api.js';
import { cell, quoted } from './csv.js';
import { count, visible } from './format.js';
import { act, actionForm, saveFile } from './forms.js';
import { field, h, outcome, panel, table } from './ui.js';

/**
 * @typedef {{ line: number, username: string, clientid: string | null, roles: string[], groups: string[], has_password: boolean }} NewUser
 * @typedef {{ added: NewUser[], existing: string[], notes: string[] }} Plan
 */

const MAX_FILE_BYTES = 4 * 1024 * 1024;
const PREVIEWED_USERS = 10;
/** The broker looks up each user in its databases, and hashes each password. */
const IMPORT_SECONDS = 600;
/** Letters and digits that cannot be confused. With 32 of them, every random byte selects one without bias. */
const PASSWORD_ALPHABET = 'abcdefghijkmnpqrstuvwxyz23456789';

/** Begins with a letter, so that a spreadsheet never takes it for a number. */
const newPassword = () => [...crypto.getRandomValues(new Uint8Array(24))].map((byte, at) => PASSWORD_ALPHABET[byte % (at ? 32 : 16)]).join('');

/** @param {File} file */
async function readText(file) {
  if (file.size > MAX_FILE_BYTES) throw new Error('the file is larger than 4 MiB');
  const data = new Uint8Array(await file.arrayBuffer());
  const encoding = { 0xff: 'utf-16le', 0xfe: 'utf-16be' }[data[0]] ?? 'utf-8';
  try {
    return new TextDecoder(encoding, { fatal: true }).decode(data);
  } catch {
    throw new Error('the file is not text in UTF-8: save it as "CSV UTF-8"');
  }
}

/**
 * Saves the exact names, because a device could not log in with an altered one. If a spreadsheet would run a name as a
 * formula, the file is named as text. A telephone number is harmless. Returns the file's name.
 * @param {[string, string][]} passwords
 */
function download(passwords) {
  const hasFormula = passwords.some(([username]) => cell(username) !== quoted(username) && !/^[+-][\d ()./-]+$/.test(username));
  const [file, type] = hasFormula ? ['passwords.txt', 'text/plain'] : ['passwords.csv', 'text/csv'];
  const lines = [['username', 'password'], ...passwords].map((row) => `${row.map(quoted).join(',')}\r\n`);
  // Excel needs the byte order mark to recognize UTF-8.
  saveFile(file, new Blob(['\ufeff', ...lines], { type }));
  return file;
}

/** @type {(plan: Plan, verb: string) => string} */
const summary = ({ added, existing }, verb) => `Users ${verb}: ${count(added.length)}. Existing users left unchanged: ${count(existing.length)}.`;

/** @param {() => Promise<void>} onAdded */
export function importPanel(onAdded) {
  const file = field('CSV file', { type: 'file', accept: '.csv,.txt,text/csv', required: true, hint: 'Columns: username, and optionally password, roles, groups and client_id.' });
  const role = field('Role for all', { placeholder: 'optional' });
  const generate = field('Generate missing passwords', { type: 'checkbox', checked: true });
  const [preview, commit, result] = [h('button', {}, 'Preview'), h('button', { type: 'button' }, 'Import'), outcome()];
  const rows = table('First new users', [
    { title: 'Line', number: true, value: (/** @type {NewUser} */ row) => row.line },
    { title: 'New user', value: (/** @type {NewUser} */ row) => ({ name: row.username }) },
    { title: 'Client ID', value: (/** @type {NewUser} */ row) => ({ name: row.clientid }) },
    { title: 'Roles and groups', value: (/** @type {NewUser} */ row) => ({ name: [...row.roles, ...row.groups].join(', ') || null }) },
    { title: 'Password', value: (/** @type {NewUser} */ row) => (row.has_password ? 'from the file' : generate.input.checked ? 'generated' : 'none') },
  ], { key: (/** @type {NewUser} */ row) => row.username });
  const [planned, details] = [h('div', { class: 'stack', hidden: true }, rows.element, h('div', { class: 'row' }, commit)), h('ul', { class: 'mistakes' })];
  /** @param {string[]} lines */
  const showDetails = (lines) => details.replaceChildren(...lines.map((line) => h('li', {}, visible(line))));
  /** @type {{ csv?: string, roles?: string[], allow_no_password?: boolean }} */
  let body = {};
  /** @type {Map<string, string>} The passwords of the chosen file. A repeated import reuses them, because the first may still succeed. */
  let generated = new Map();
  /** @type {[string, string][]} */
  let downloaded = [];
  const again = h('button', { type: 'button', hidden: true, onclick: () => download(downloaded) }, 'Download again');

  /** @returns {Promise<Plan>} */
  const askForPlan = () => api('dynsec/csv/preview', { method: 'POST', body, seconds: IMPORT_SECONDS }).catch((error) => {
    const lines = error.message.split('\n');
    showDetails(lines.slice(0, -1));
    throw new Error(visible(lines.at(-1)));
  });

  /**
   * @param {string[]} names
   * @returns {string} A sentence about the file, if there is one.
   */
  function offerPasswords(names) {
    if (!names.length) return '';
    downloaded = names.map((name) => [name, generated.get(name) ?? newPassword()]);
    generated = new Map([...generated, ...downloaded]);
    again.hidden = false;
    return ` The generated passwords are only in the downloaded file ${download(downloaded)}. You can download it again until you leave this page.`;
  }

  const content = [h('div', { class: 'fields' }, [file, role, generate].map((one) => one.element)), preview];
  const form = actionForm({ onchange: () => { planned.hidden = true; } }, content, preview, result, async () => {
    planned.hidden = true;
    showDetails([]);
    body = { csv: await readText(file.input.files[0]), roles: [role.input.value.trim()].filter(Boolean), allow_no_password: !generate.input.checked };
    generated = new Map();
    const plan = await askForPlan();
    rows.update(plan.added.slice(0, PREVIEWED_USERS));
    showDetails(plan.notes.map((note) => `Note: ${note}.`));
    planned.hidden = plan.added.length === 0;
    return summary(plan, 'to add');
  });

  commit.addEventListener('click', () => act(commit, result, async () => {
    // Users may have been created or deleted since the preview.
    const lacking = (await askForPlan()).added.filter((user) => !body.allow_no_password && !user.has_password).map((user) => user.username);
    const about = offerPasswords(lacking);
    /** @type {Plan} */
    const done = await api('dynsec/csv', { method: 'POST', body: { ...body, passwords: Object.fromEntries(generated) }, seconds: IMPORT_SECONDS });
    const existing = new Set(done.existing);
    const taken = lacking.filter((name) => existing.has(name));
    downloaded = downloaded.filter(([name]) => !taken.includes(name));
    showDetails(taken.map((name) => `Someone else has just created ${name}, so its downloaded password was not set.`));
    planned.hidden = true;
    await onAdded();
    return summary(done, 'added') + about;
  }));

  const element = panel('Add users from a spreadsheet', form, result.element, details, planned, h('div', { class: 'row' }, again));
  element.classList.add('needs-administrator');
  return element;
}
