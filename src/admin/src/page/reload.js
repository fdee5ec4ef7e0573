// The panels that preview a reload, reload all nodes, and compare their configurations.

import { api } from './api.js';
import { count, visible, visibleName } from './format.js';
import { h, outcome, panel, run } from './ui.js';

/**
 * @typedef {{ node: string, why: string }} Missing
 * @typedef {{ applied: string[], needs_restart: string[], fixed?: string[], warnings?: string[] }} Changes
 * @typedef {Changes & { others?: { node: string, reloaded: boolean, why?: string | null }[] }} Reloaded
 * @typedef {{ count: number, examples: Record<string, string> }} Affected
 * @typedef {Changes & { node: string | null, errors: string[], protections: Record<string, string>, clients: Affected,
 *   backlogs: Affected }} Preview
 * @typedef {{ setting: string, deliberate: boolean, values: { nodes: string[], value: string | null }[] }} Difference
 * @typedef {{ node: string | null, error: string | null, not_applied: string | null }} NodeState
 */

const RECEIVER = 'The node that received the request';

/**
 * A list item with an optional nested list.
 * @param {string} text
 * @param {'' | 'is-warn' | 'is-bad'} mark
 * @param {HTMLElement[]} details
 * @returns {HTMLElement}
 */
function item(text, mark = '', details = []) {
  return h('li', {}, h('span', { class: mark }, text.split('\n').map(visible).join('\n')), details.length > 0 && h('ul', {}, details));
}

/**
 * Nests items under a node's name. A standalone broker has none.
 * @param {string | null} node
 * @param {HTMLElement[]} items
 */
const underNode = (node, items) => (node && items.length ? [item(`Node ${node}`, '', items)] : items);

/** @param {Missing[]} missing */
const missingItems = (missing) => missing.map(({ node, why }) => item(`Node ${node} ${why}`, 'is-warn'));

/** @param {Changes} changes */
const warningItems = ({ warnings = [] }) => warnings.map((warning) => item(`Warning: ${warning}`, 'is-warn'));

/**
 * @param {Changes} changes
 * @param {string} appliedLabel
 */
function changeItems({ applied, needs_restart, fixed = [] }, appliedLabel) {
  return Object.entries({
    [appliedLabel]: applied,
    'Needs a restart': needs_restart,
    'Ignored (cannot change after the data directory or cluster is created)': fixed,
  }).filter(([, keys]) => keys.length).map(([label, keys]) => item(`${label}: ${keys.join(', ')}`));
}

/**
 * @param {string} label
 * @param {Affected} affected
 */
function affectedItems(label, affected) {
  const examples = Object.entries(affected.examples).map(([name, effect]) => item(`${visibleName(name)} ${visible(effect)}`));
  if (affected.count > examples.length) examples.push(item(`and ${count(affected.count - examples.length)} more`));
  return affected.count ? [item(`${label}: ${count(affected.count)}`, 'is-warn', examples)] : [];
}

/** @param {Preview} preview */
function previewItems(preview) {
  const items = [
    ...preview.errors.map((error) => item(`Error: ${error}`, 'is-bad')),
    ...changeItems(preview, 'Would change'),
    ...Object.entries(preview.protections).map(([key, what]) => item(`Would turn off ${what} (${key})`, 'is-warn')),
    ...affectedItems('Clients that would lose access', preview.clients),
    ...affectedItems('Affected backlogs', preview.backlogs),
  ];
  if (!items.length) items.push(item('Nothing would change'));
  return underNode(preview.node, [...items, ...warningItems(preview)]);
}

/** @param {() => Promise<void>} refresh Updates the rest of the page after a reload. */
export function reloadPanel(refresh) {
  const result = outcome();
  const report = h('ul', { class: 'report', 'aria-label': 'Results' });

  async function preview() {
    /** @type {{ nodes: Preview[], missing: Missing[] }} */
    const { nodes, missing } = await api('reload/preview', { method: 'POST', body: {} });
    report.replaceChildren(...nodes.flatMap(previewItems), ...missingItems(missing));
    if (nodes.some((node) => node.errors.length)) result.warn('The reload would fail.');
    else if (missing.length) result.warn('The preview does not cover all nodes.');
    else result.show('No errors found. Nothing has been applied yet.');
  }

  async function reload() {
    /** @type {{ name: string | null }[]} */
    const nodes = await api('nodes');
    /** @type {Reloaded} */
    const done = await api('reload', { method: 'POST', parameters: { nodes: 'all' }, body: {} }).catch((error) => {
      /** @type {string[]} */
      const errors = error.body?.mistakes ?? [];
      const items = errors.map((text) => item(text, 'is-bad'));
      report.replaceChildren(...(nodes.length > 1 && items.length ? [item(RECEIVER, '', items)] : items));
      throw error;
    });
    const { others = [] } = done;
    // Behind a load balancer, any node may have received the request. It is the one that is not among the others.
    const rest = nodes.filter(({ name }) => !others.some(({ node }) => node === name));
    const own = rest.length === 1 ? rest[0].name && `Node ${rest[0].name}` : RECEIVER;
    const changes = changeItems(done, 'Applied');
    if (!changes.length) changes.push(item('No changes'));
    report.replaceChildren(
      ...(own ? [item(`${own}: reloaded`, '', changes)] : changes),
      ...others.map(({ node, reloaded, why }) => (reloaded ? item(`Node ${node}: reloaded`) : item(`Node ${node}: not reloaded: ${why}`, 'is-bad'))),
      ...warningItems(done));
    const failed = others.filter((node) => !node.reloaded).length;
    if (failed) result.show(`${failed} of ${others.length + 1} nodes did not reload.`, true);
    else result.show(others.length ? 'All nodes reloaded.' : 'Reloaded.');
    // The periodic refresh reports its own failures, which must not replace this result.
    refresh().catch(() => {});
  }

  let isBusy = false;
  const buttons = Object.entries({ 'Preview changes': preview, 'Reload configuration': reload }).map(([label, action]) => {
    const button = h('button', { type: 'button' }, label);
    button.addEventListener('click', async () => {
      if (isBusy) return;
      isBusy = true;
      result.show('');
      report.replaceChildren();
      await run(button, result, action);
      isBusy = false;
    });
    return button;
  });
  const element = panel('Reload',
    h('p', { class: 'note' }, 'Reloads the configuration and the files that it references, first on one node and then on all others. A node that finds an error keeps its settings.'),
    h('div', { class: 'row' }, buttons), result.element, report);
  element.classList.add('needs-operator');
  return element;
}

/** @param {Difference} difference */
function differenceItem({ setting, deliberate, values }) {
  const variants = values.map(({ nodes, value }, index) => {
    const looksAlike = values.slice(0, index).some((other) => other.value === value);
    return item(`${nodes.join(', ')}: ${value ?? 'not set'}${looksAlike ? ' (different contents)' : ''}`);
  });
  return deliberate ? item(`${setting} (listed in cluster.may_differ)`, '', variants) : item(setting, 'is-warn', variants);
}

/** @param {NodeState} state */
function stateItems({ node, error, not_applied }) {
  if (error) return underNode(node, [item(`The last reload failed: ${error}`, 'is-bad')]);
  return not_applied ? underNode(node, [item(`Edited, but not in effect: ${not_applied}`, 'is-warn')]) : [];
}

export function differencesPanel() {
  const report = h('ul', { class: 'report', 'aria-label': 'Differences' });
  let shown = '';
  return {
    element: panel('Differences', h('p', { class: 'note' }, 'Settings that differ between nodes, failed reloads, and edits that are not in effect.'), report),
    async refresh() {
      /** @type {{ differences: Difference[], nodes: NodeState[], missing: Missing[] }} */
      const diff = await api('config/diff');
      // Replacing an unchanged list would clear the user's selection.
      const json = JSON.stringify(diff);
      if (json === shown) return;
      shown = json;
      const items = [...diff.differences.map(differenceItem), ...diff.nodes.flatMap(stateItems), ...missingItems(diff.missing)];
      report.replaceChildren(...(items.length ? items : [item('No differences')]));
    },
  };
}
