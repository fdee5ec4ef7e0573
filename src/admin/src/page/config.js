// The configuration in effect, reload, log level.

import { api, ownNode } from './api.js';
import { visible } from './format.js';
import { may } from './login.js';
import { differencesPanel, reloadPanel } from './reload.js';
import { field, h, outcome, panel, run, say } from './ui.js';

const LEVELS = ['error', 'warn', 'info', 'debug', 'trace'];

export function config(root) {
  const text = h('pre', { class: 'toml', tabindex: '0', 'aria-label': 'Configuration as TOML' });
  const differences = differencesPanel();
  const level = field('Log level', { hint: 'Applies until the next restart or reload.' }, LEVELS);
  const set = outcome();
  level.input.disabled = !may('operator');
  const heading = h('h1', {}, 'Configuration');
  root.append(
    heading,
    h('div', { class: 'columns' }, reloadPanel(refresh), differences.element),
    panel('Logging', level.element, set.element),
    panel('Effective configuration', h('p', { class: 'note' }, 'All settings and their current values. Secrets are masked.'), text));

  // An answer asked for before a choice does not undo it.
  let choices = 0;
  level.input.addEventListener('change', () => run(level.element, set, async () => {
    choices += 1;
    const wanted = level.input.value;
    await api('log', { method: 'PUT', body: { level: wanted } });
    return `Log level set to ${wanted}.`;
  }));

  async function read() {
    const before = choices;
    const [effective, log] = await Promise.all([api('config'), api('log')]);
    say(text, effective.toml);
    ownNode().then((node) => node && say(heading, `Configuration of ${visible(node)}`), () => {});
    const now = String(log.level).toLowerCase();
    if (!LEVELS.includes(now) && ![...level.input.options].some((o) => o.value === now)) level.input.append(h('option', { value: now }, now));
    if (before === choices && document.activeElement !== level.input) level.input.value = now;
  }

  async function refresh() {
    await Promise.all([read(), differences.refresh()]);
  }

  return { title: 'Configuration', refresh };
}
