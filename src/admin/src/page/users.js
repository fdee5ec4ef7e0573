// Users, groups and roles that change while the broker runs: who there is, and what each may do.

import { api, item, segment } from './api.js';
import { ownChanges } from './edits.js';
import { count, visible, visibleName } from './format.js';
import { inBrowser, keptAsDeadLetters, list } from './lists.js';
import { formatNames, namesField, normalized } from './names-field.js';
import { confirm, facts, field, h, outcome, panel, run, say, table } from './ui.js';
import { importPanel } from './user-import.js';

const KINDS = {
  user: { path: 'users', title: 'username', modify: 'modifyClient', remove: 'deleteClient' },
  group: { path: 'groups', title: 'groupname', modify: 'modifyGroup', remove: 'deleteGroup' },
  role: { path: 'roles', title: 'rolename', remove: 'deleteRole' },
};

/** What an ACL is about: mosquitto's word and ours. */
const ACTIONS = [
  ['publishClientSend', 'publish'], ['publishClientReceive', 'receive'], ['subscribePattern', 'subscribe'],
  ['subscribeLiteral', 'subscribe (literal)'], ['unsubscribePattern', 'unsubscribe'], ['unsubscribeLiteral', 'unsubscribe (literal)'],
];

const address = (kind, name) => `${KINDS[kind].path}/${segment(name)}`;
const link = (kind, name) => ({ name, href: `#/${address(kind, name)}` });

const held = (items, kind) => formatNames(items, KINDS[kind].title);

/** The most members that a group's page lists. */
const LISTED_MEMBERS = 200;

/** A form whose button does something, after which the screen is up to date. */
function form(title, fields, button, result, action) {
  const submit = h('button', {}, button);
  const element = h('form', { class: 'filters' }, fields.map((one) => one.element), submit);
  element.addEventListener('submit', (event) => {
    event.preventDefault();
    run(submit, result, action);
  });
  const section = panel(title, element);
  section.classList.add('needs-administrator');
  return section;
}

/** Sends a command and throws if it fails. Returns its `no_effect` reason, if any, and its `warnings`. */
async function send(command) {
  const answer = await api('dynsec', { method: 'POST', parameters: { explain: true }, body: { commands: [command] } });
  const { error, effect = { warnings: [] } } = answer.responses[0];
  if (error) throw new Error(visible([error, ...effect.warnings].join(': ')));
  const { note } = await api('dynsec').catch(() => ({}));
  return { ...effect, warnings: effect.warnings.concat(note || []) };
}

/** Shows `done`, or why the command had no effect, followed by its warnings. */
function report(result, { no_effect: why, warnings }, done) {
  const text = visible([why ? `No effect: ${why}.` : done, ...warnings.map((warning) => `Warning: ${warning}.`)].join(' '));
  if (why || warnings.length) result.warn(text);
  else result.show(text);
}

/** The effect of a deletion, which the list screen that follows it reports. */
let deletion = null;

function listOutcome() {
  const result = outcome();
  if (deletion) report(result, deletion, 'Deleted.');
  deletion = null;
  return result;
}

/** Says what becomes of the sessions of a deleted user. Omits the count if one request cannot list them all. */
async function sessionLoss(user) {
  const page = await api('sessions', { parameters: { search: user, limit: 1000 } }).catch(() => null);
  const total = (name) => page.items.filter((session) => session.user === user).reduce((sum, session) => sum + session[name], 0);
  const kept = !page || page.next ? 'Their queued messages will be kept as dead letters, as far as there is room for them.'
    : await keptAsDeadLetters(total('queued'), total('queued_bytes'));
  return `The sessions of this user will be deleted. ${kept}`;
}

/** Deletes an object after confirmation. Returns whether it was deleted. */
async function remove(kind, name, button, result) {
  let lost;
  if (kind === 'user' && !(await run(button, result, async () => { lost = await sessionLoss(name); }))) return false;
  if (!(await confirm(`Delete this ${kind}? Affected clients will be disconnected.`, 'Delete', name, { lost }))) return false;
  return run(button, result, async () => {
    deletion = await send({ command: KINDS[kind].remove, [KINDS[kind].title]: name });
  });
}

/** The first roles and groups, for the lists of `namesField`. Others can be typed. */
const choices = () => Promise.all(['roles', 'groups'].map((path) => api(path, { parameters: { limit: 200 } })));

/** Says why the users of dynamic security cannot log in, if that is so. */
function inactiveNotice() {
  const element = h('p', { class: 'notice', hidden: true });
  return {
    element,
    update({ note, users: total }) {
      element.hidden = !note || !total;
      say(element, element.hidden ? '' : visible(`The users of dynamic security are inactive, because ${note}.`));
    },
  };
}

/** Whether a user can log in. `isInactive` says that dynamic security is not in use. */
function enabled(row, isInactive) {
  if (row.disabled) return { text: '✕ disabled', mark: 'is-bad' };
  if (isInactive && row.source !== 'password_file') return { text: '! inactive', mark: 'is-warn' };
  return { text: row.expires ? `until ${row.expires}` : 'yes' };
}

function userFields(user = {}) {
  return {
    password: field('Password', { type: 'password', autocomplete: 'new-password' }),
    roles: namesField('Roles', 'rolename', user.roles),
    groups: namesField('Groups', 'groupname', user.groups),
    client: field('Required client identifier', { value: user.clientid || '', placeholder: 'any' }),
    until: field('Expires', { value: user.expires || '', placeholder: '2027-01-31' }),
  };
}

function userBody({ roles: roleNames, groups, client, until, password }) {
  const body = { roles: roleNames.value(), groups: groups.value(), clientid: client.input.value, expires: until.input.value };
  return password.input.value ? { ...body, password: password.input.value } : body;
}

const userValues = ({ roles: roleNames, groups, clientid, expires }) => (
  { roles: normalized(roleNames, 'rolename'), groups: normalized(groups, 'groupname'), clientid: clientid || '', expires: expires || '' });

const groupValues = ({ roles: roleNames, textdescription }) => ({ roles: normalized(roleNames, 'rolename'), textdescription: textdescription || '' });

/** Sends the changes that the user has made to a user or a group. `values` converts the object to the fields of `edited`. */
async function save(kind, name, values, before, edited) {
  const changes = await ownChanges(values(before), edited, async () => values(await api(item(KINDS[kind].path, name))));
  if (!Object.keys(changes).length) return { no_effect: 'nothing was changed', warnings: [] };
  return send({ command: KINDS[kind].modify, [KINDS[kind].title]: name, ...changes });
}

/** Enables dynamic security, after confirmation if clients would lose access. `first` is the administrator to create, if any. */
async function enable(result, first) {
  const impact = ({ loses_access: loses = [], keeps_access: keeps = [] }) => [...loses, ...keeps];
  const preview = await api('dynsec/preview', { parameters: { username: first?.username } });
  const lost = impact(preview).map((line) => visible(`${line[0].toUpperCase()}${line.slice(1)}.`));
  if (preview.loses_access && !(await confirm('Enable dynamic security? Some clients will lose access.', 'Enable', undefined, { lost }))) {
    result.warn('Cancelled: nothing changed.');
    return;
  }
  const done = await (first ? api('dynsec/init', { method: 'POST', body: first }) : api('dynsec', { method: 'PATCH', body: { on: true } }));
  report(result, { warnings: impact(done).concat(done.note || []) }, 'Dynamic security is on.');
}

async function switchOff(result) {
  const lost = 'Dynamic security users can no longer log in, and roles no longer apply. Without access rules, every accepted client has unrestricted access.';
  if (!(await confirm('Disable dynamic security?', 'Disable', undefined, { lost }))) return;
  await api('dynsec', { method: 'PATCH', body: { on: false } });
  result.show('Dynamic security is off. Users, groups and roles are kept.');
}

/** The form that creates the first administrator. */
function beginning(result, refresh) {
  const user = field('User name', { value: 'admin', required: true });
  const password = field('Password', { type: 'password', required: true, autocomplete: 'new-password' });
  const element = form('Set up dynamic security', [user, password], 'Create MQTT administrator', result, async () => {
    await enable(result, { username: user.input.value, password: password.input.value });
    password.input.value = '';
    await refresh();
  });
  element.hidden = true;
  return element;
}

/** The `ask` of a list that the broker has by name. For another order, or a filter, all of it is read. */
function byName(kind, values, path = KINDS[kind].path) {
  const { title } = KINDS[kind];
  const sorted = inBrowser(async () => {
    const items = [];
    for (let cursor = ''; cursor !== null;) {
      const page = await api(path, { parameters: { limit: 1000, cursor } });
      items.push(...page.items);
      cursor = page.next ?? null;
    }
    return items;
  }, (row) => row[title], values);
  const unsorted = async (wanted) => {
    const page = await api(path, { parameters: wanted });
    return { ...page, total: page.total ?? (await api('dynsec'))[path] };
  };
  return (wanted) => (wanted.match || wanted.sort || wanted.order ? sorted : unsorted)(wanted);
}

const NAME_FILTER = [{ name: 'match', label: 'Name', placeholder: 'partial match' }];

export function users(root, _rest, parameters) {
  const result = listOutcome();
  const inactive = inactiveNotice();
  const all = list(root, {
    ask: byName('user', {
      roles: (row) => held(row.roles, 'role'), groups: (row) => held(row.groups, 'group'),
      disabled: (row) => `${Boolean(row.disabled)} ${row.expires || 'never'}`, connections: (row) => (row.connections || []).length,
    }, 'all-users'),
    title: 'MQTT users', parameters, filters: NAME_FILTER, key: (row) => row.username, empty: 'No users found.',
    note: 'The users with which MQTT clients connect. They cannot log in to the dashboard. Change the users of the password file with nightjar passwd.',
    columns: [
      { title: 'User', sort: 'username', value: (row) => (row.source === 'password_file' ? { name: row.username } : link('user', row.username)) },
      { title: 'Source', sort: 'source', value: (row) => (row.source === 'password_file' ? 'password file' : 'dynamic security') },
      { title: 'Roles', sort: 'roles', value: (row) => ({ name: held(row.roles, 'role') || null }) },
      { title: 'Groups', sort: 'groups', value: (row) => ({ name: held(row.groups, 'group') || null }) },
      { title: 'Enabled', sort: 'disabled', value: (row) => enabled(row, !inactive.element.hidden) },
      { title: 'Connections', sort: 'connections', number: true, value: (row) => count((row.connections || []).length) },
    ],
  });
  const begin = beginning(result, () => refresh());
  const name = field('User name', { required: true });
  const fields = userFields();
  const add = form('Add a user', [name, ...Object.values(fields)], 'Add', result, async () => {
    const effect = await send({ command: 'createClient', username: name.input.value, ...userBody(fields) });
    for (const one of [name, ...Object.values(fields)]) one.input.value = '';
    await refresh();
    report(result, effect, 'Added.');
  });
  const groups = table('Groups', [
    { title: 'Group', value: (row) => link('group', row.groupname) },
    { title: 'Roles', value: (row) => ({ name: held(row.roles, 'role') || null }) },
    { title: 'Users', number: true, value: (row) => count((row.clients || []).length) },
  ], { key: (row) => row.groupname, empty: 'No groups found.' });
  const group = field('Group', { required: true });
  const groupRoles = namesField('Group roles', 'rolename');
  const addGroup = form('Add or edit a group', [group, groupRoles], 'Save', result, async () => {
    const [groupname, wanted] = [group.input.value, groupRoles.value()];
    const existing = await api(item(KINDS.group.path, groupname)).catch((error) => (error.status === 404 ? null : Promise.reject(error)));
    // The form has not shown the group's other roles, so they stay.
    const named = { roles: existing?.roles?.filter((one) => wanted.some((other) => other.rolename === one.rolename)) };
    const effect = await (existing ? save('group', groupname, groupValues, named, { roles: wanted }) : send({ command: 'createGroup', groupname, roles: wanted }));
    group.input.value = groupRoles.input.value = '';
    await refresh();
    report(result, effect, 'Saved.');
  });
  let isOn = false;
  const toggle = h('button', { type: 'button', class: 'needs-administrator', hidden: true });
  toggle.addEventListener('click', () => run(toggle, result, async () => {
    await (isOn ? switchOff(result) : enable(result));
    await refresh();
  }));
  root.querySelector('.filters').before(inactive.element, result.element);
  root.append(begin, add, importPanel(() => refresh()), panel('Groups', groups.element), addGroup, h('div', { class: 'row' }, toggle));

  async function refresh() {
    const [summary, [someRoles, some]] = await Promise.all([api('dynsec'), choices()]);
    inactive.update(summary);
    await all.refresh();
    for (const one of [fields.roles, groupRoles]) one.offer(someRoles);
    fields.groups.offer(some);
    begin.hidden = isOn = summary.on;
    toggle.hidden = !isOn && !summary.users;
    toggle.textContent = `${isOn ? 'Disable' : 'Enable'} dynamic security`;
    groups.update(some.items);
  }
  return { ...all, refresh };
}

export function user(root, name) {
  const result = outcome();
  const shown = facts();
  const place = h('div');
  const disable = h('button', { type: 'button', class: 'needs-administrator' }, 'Disable');
  const gone = h('button', { type: 'button', class: 'danger needs-administrator' }, 'Delete');
  const inactive = inactiveNotice();
  let now = null;
  let fields = null;
  disable.addEventListener('click', () => run(disable, result, async () => {
    const effect = await send({ command: now.disabled ? 'enableClient' : 'disableClient', username: name });
    await refresh();
    report(result, effect, now.disabled ? 'Disabled.' : 'Enabled.');
  }));
  gone.addEventListener('click', async () => { if (await remove('user', name, gone, result)) location.hash = '#/users'; });
  root.append(h('h1', {}, `User ${visibleName(name)}`), inactive.element, panel('Details', shown.element, h('div', { class: 'row' }, disable, gone), result.element), place);

  function change() {
    const [before, own] = [now, userFields(now)];
    fields = own;
    return form('Edit user', Object.values(own), 'Save', result, async () => {
      const effect = await save('user', name, userValues, before, userBody(own));
      fields = null;
      await refresh();
      report(result, effect, 'Saved.');
    });
  }

  async function refresh() {
    const [found, summary, [someRoles, someGroups]] = await Promise.all([api(item(KINDS.user.path, name)), api('dynsec'), choices()]);
    now = found;
    inactive.update(summary);
    disable.textContent = now.disabled ? 'Enable' : 'Disable';
    shown.update([
      ['Enabled', enabled(now, !inactive.element.hidden)],
      ['Roles', { name: held(now.roles, 'role') || null }],
      ['Groups', { name: held(now.groups, 'group') || null }],
      ['Client identifier', { name: now.clientid || 'any' }],
      ['Connected from', { name: (now.connections || []).map((one) => one.address).join(', ') || null }],
    ]);
    // The form is replaced only after it was saved, so that what is being typed stays.
    if (!fields) place.replaceChildren(change());
    fields.roles.offer(someRoles);
    fields.groups.offer(someGroups);
  }
  return { title: visible(name), refresh };
}

export function group(root, name) {
  const result = outcome();
  const shown = facts();
  const gone = h('button', { type: 'button', class: 'danger needs-administrator' }, 'Delete group');
  gone.addEventListener('click', async () => { if (await remove('group', name, gone, result)) location.hash = '#/users'; });
  const place = h('div');
  let roleNames = null;
  async function changeMember(command, username, done) {
    const effect = await send({ command, groupname: name, username });
    await refresh();
    report(result, effect, done);
  }
  async function removeMember({ username }, button) {
    const lost = 'The user loses the roles of this group.';
    if (await confirm('Remove this user from the group?', 'Remove', username, { lost })) run(button, result, () => changeMember('removeGroupClient', username, 'Removed.'));
  }
  const members = table('Members', [{ title: 'User', value: (row) => link('user', row.username) }], {
    key: (row) => row.username, empty: 'This group has no members.',
    actions: [{ title: 'Remove', danger: true, needs: 'administrator', run: removeMember }],
  });
  const more = h('p', { class: 'note' });
  const member = field('User name', { required: true });
  const addMember = form('Add a member', [member], 'Add', result, async () => {
    await changeMember('addGroupClient', member.input.value, 'Added.');
    member.input.value = '';
  });
  root.append(h('h1', {}, `Group ${visibleName(name)}`), panel('Details', shown.element, h('div', { class: 'row' }, gone)), result.element,
    place, panel('Members', members.element, more), addMember);

  function change(before) {
    const [own, description] = [namesField('Roles', 'rolename', before.roles), field('Description', { value: before.textdescription || '' })];
    // A field drops line breaks, which must not count as a change.
    const shownText = description.input.value;
    roleNames = own;
    return form('Edit group', [own, description], 'Save', result, async () => {
      const isEdited = description.input.value !== shownText;
      const effect = await save('group', name, groupValues, before, { roles: own.value(), ...(isEdited && { textdescription: description.input.value }) });
      roleNames = null;
      await refresh();
      report(result, effect, 'Saved.');
    });
  }

  async function refresh() {
    const [now, [someRoles]] = await Promise.all([api(item(KINDS.group.path, name)), choices()]);
    const { clients = [] } = now;
    shown.update([
      ['Description', { name: now.textdescription || null }],
      ['Roles', { name: held(now.roles, 'role') || null }],
      ['Users', count(clients.length)],
    ]);
    members.update(clients.slice(0, LISTED_MEMBERS));
    say(more, clients.length > LISTED_MEMBERS ? `Only the first ${LISTED_MEMBERS} members are shown. The list of users can be sorted by group.` : '');
    if (!roleNames) place.replaceChildren(change(now));
    roleNames.offer(someRoles);
  }
  return { title: visible(name), refresh };
}

export function roles(root, _rest, parameters) {
  const result = listOutcome();
  const all = list(root, {
    ask: byName('role', { acls: (row) => (row.acls || []).length }),
    title: 'MQTT roles', parameters, filters: NAME_FILTER, key: (row) => row.rolename, empty: 'No roles found.',
    note: 'A role is a set of ACLs that allow or deny access to topics. Assign roles to MQTT users and groups.',
    columns: [
      { title: 'Role', sort: 'rolename', value: (row) => link('role', row.rolename) },
      { title: 'ACLs', sort: 'acls', number: true, value: (row) => count((row.acls || []).length) },
    ],
  });
  const name = field('Role', { required: true });
  root.append(form('Add a role', [name], 'Add', result, async () => {
    await send({ command: 'createRole', rolename: name.input.value });
    location.hash = `#/${address('role', name.input.value)}`;
  }), result.element);
  return all;
}

export function role(root, name) {
  const result = outcome();
  let acls = [];
  const words = (type) => (ACTIONS.find(([theirs]) => theirs === type) || [type, type])[1];
  async function change(command, done) {
    const effect = await send({ rolename: name, ...command });
    await refresh();
    report(result, effect, done);
  }
  async function removeAcl({ allow, acltype, topic }, button) {
    const lost = `This ACL ${allow ? 'allows' : 'denies'} ${words(acltype)} access to the topic filter above.`;
    if (await confirm('Remove this ACL from the role?', 'Remove', topic, { lost })) run(button, result, () => change({ command: 'removeRoleACL', acltype, topic }, 'Removed.'));
  }
  const rows = table('ACLs', [
    { title: 'Decision', value: (row) => (row.allow ? { text: '✓ allow', mark: 'is-good' } : { text: '✕ deny', mark: 'is-bad' }) },
    { title: 'Action', value: (row) => words(row.acltype) },
    { title: 'Topic filter', value: (row) => ({ name: row.topic }) },
    { title: 'Priority', number: true, value: (row) => row.priority },
  ], {
    key: (row) => `${row.acltype}\u0001${row.topic}`, empty: 'This role has no ACLs.',
    actions: [{ title: 'Remove', danger: true, needs: 'administrator', run: removeAcl }],
  });
  const decision = field('Decision', {}, ['allow', 'deny']);
  const action = field('Action', {}, ACTIONS);
  const topic = field('Topic filter', { required: true, placeholder: 'plant/%u/#' });
  const priority = field('Priority', { type: 'number', value: 0 });
  const gone = h('button', { type: 'button', class: 'danger needs-administrator' }, 'Delete role');
  gone.addEventListener('click', async () => { if (await remove('role', name, gone, result)) location.hash = '#/roles'; });
  root.append(
    h('h1', {}, `Role ${visibleName(name)}`),
    h('p', { class: 'note' }, 'In a topic filter, %u is the user name and %c is the client identifier. Each placeholder must be a whole topic level.'),
    panel('Permissions', rows.element, h('div', { class: 'row' }, gone)),
    form('Add an ACL', [decision, action, topic, priority], 'Add', result, async () => {
      await change({
        command: 'addRoleACL', acltype: action.input.value, topic: topic.input.value, allow: decision.input.value === 'allow',
        priority: Number(priority.input.value),
      }, 'Added. Connected clients that have this role must reconnect.');
      topic.input.value = '';
    }),
    result.element);

  async function refresh() {
    ({ acls = [] } = await api(item(KINDS.role.path, name)));
    rows.update(acls);
  }
  return { title: visible(name), refresh };
}
