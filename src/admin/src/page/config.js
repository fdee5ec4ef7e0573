// The configuration in effect, reload, log level.

import { api } from './api.js';
import { visible } from './format.js';
import { localNode } from './local-node.js';
import { may } from './login.js';
import { differencesPanel, reloadPanel } from './reload.js';
import { field, h, outcome, panel, run, say } from './ui.js';

const LEVELS = ['error', 'warn', 'info', 'debug', 'trace'];

/** Omits the settings that have their default value, and the tables that this leaves empty. */
function withoutDefaults(toml) {
  const tables = toml.split(/\n+(?=\[)/).map((table) => table.split('\n').filter((line) => line && !line.endsWith(' # default')));
  return tables.filter((lines) => lines.some((line) => !line.startsWith('['))).map((lines) => lines.join('\n')).join('\n\n');
}

export function config(root, _rest, parameters) {
  const text = h('pre', { class: 'toml', tabindex: '0', 'aria-label': 'Configuration as TOML' });
  const differences = differencesPanel();
  const level = field('Log level', { hint: 'Applies until the next restart or reload.' }, LEVELS);
  const set = outcome();
  level.input.disabled = !may('operator');
  const heading = h('h1', {}, 'Configuration');
  const nodes = field('Node', {}, []);
  nodes.element.hidden = true;
  const defaults = field('Show defaults', { type: 'checkbox' });
  let chosenNode = parameters.get('node');
  let shownNode;
  let toml = '';
  const showText = () => say(text, defaults.input.checked ? toml : withoutDefaults(toml) || '# All settings have their default values.');
  defaults.input.addEventListener('change', showText);
  root.append(
    h('div', { class: 'heading range' }, heading, nodes.element),
    h('div', { class: 'columns' }, reloadPanel(refresh), differences.element),
    panel('Logging', h('div', { class: 'filters' }, level.element), set.element),
    panel('Effective configuration', h('p', { class: 'note' }, 'The current settings, and where each value comes from. Secrets are masked.'), defaults.element, text));

  // An answer asked for before a choice does not undo it.
  let choices = 0;
  level.input.addEventListener('change', () => run(level.element, set, async () => {
    choices += 1;
    const wanted = level.input.value;
    const node = shownNode ?? chosenNode ?? await localNode();
    await api('log', { method: 'PUT', parameters: { node }, body: { level: wanted } });
    return `Log level set to ${wanted}${node ? ` on ${visible(node)}` : ''}.`;
  }));
  nodes.input.addEventListener('change', () => {
    chosenNode = nodes.input.value;
    history.replaceState(null, '', `#/config?${new URLSearchParams({ node: chosenNode })}`);
    set.show('');
    read().catch((error) => set.show(error.message, true));
  });

  function showNode(node) {
    if (node === shownNode) return;
    shownNode = node;
    toml = '';
    say(text, '');
    say(heading, node ? `Configuration of ${visible(node)}` : 'Configuration');
  }

  async function listNodes() {
    if (nodes.input.options.length) return;
    const names = (await api('nodes')).map((node) => node.name).sort();
    nodes.input.replaceChildren(...names.map((value) => h('option', { value }, visible(value))));
    nodes.element.hidden = names.length < 2;
  }

  async function read() {
    const before = choices;
    const [local] = await Promise.all([localNode(), listNodes()]);
    const node = chosenNode ?? local;
    nodes.input.value = node;
    showNode(node);
    const [effective, log] = await Promise.all(['config', 'log'].map((path) => api(path, { parameters: { node } })));
    if (node !== shownNode) return;
    ({ toml } = effective);
    showText();
    const now = String(log.level).toLowerCase();
    if (!LEVELS.includes(now) && ![...level.input.options].some((o) => o.value === now)) level.input.append(h('option', { value: now }, now));
    if (before === choices && document.activeElement !== level.input) level.input.value = now;
  }

  async function refresh() {
    await Promise.all([read(), differences.refresh()]);
  }

  return { title: 'Configuration', refresh };
}
