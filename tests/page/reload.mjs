// Checks the preview, the reload and the differences on the fake broker. screens.mjs runs this as `reloadScreen`.
import { equal, visit, wellFormed } from './drive.mjs';
import { ODD } from './fake.mjs';

const NOBODY = { count: 0, examples: {} };
const UNCHANGED = { errors: [], applied: [], needs_restart: [], fixed: [], protections: {}, clients: NOBODY, backlogs: NOBODY, warnings: [] };
const MISSING = [{ node: 'n3', why: 'does not answer' }];

async function expectList(page, name, lines) {
  const shown = await page.getByRole('list', { name }).locator('span').allTextContents();
  equal(name, shown.join('\n'), lines.join('\n'));
  await wellFormed(page, name);
}

async function press(page, name, status, lines) {
  await page.getByRole('button', { name }).click();
  await page.getByRole('status').filter({ hasText: status }).waitFor();
  await expectList(page, 'Results', lines);
}

async function preview(page, state) {
  state.reloadedNodes = undefined;
  state.reloadPreview = { nodes: [{ ...UNCHANGED, node: null }], missing: [] };
  await press(page, 'Preview changes', 'No errors found', ['Nothing would change']);
  state.reloadPreview = {
    nodes: [
      {
        ...UNCHANGED, node: 'n1', applied: ['access.rules'], needs_restart: ['node.workers'], protections: { auth: 'authentication' },
        clients: { count: 3, examples: { [ODD.markup]: 'could not connect' } }, backlogs: { count: 1, examples: { pump: 'would exceed its limit' } },
      },
      { ...UNCHANGED, node: 'n2', errors: [ODD.markup] },
    ],
    missing: MISSING,
  };
  await press(page, 'Preview changes', 'The reload would fail', [
    'Node n1', 'Would change: access.rules', 'Needs a restart: node.workers', 'Would turn off authentication (auth)',
    'Clients that would lose access: 3', `${ODD.markup} could not connect`, 'and 2 more', 'Affected backlogs: 1', 'pump would exceed its limit',
    'Node n2', `Error: ${ODD.markup}`, 'Node n3 does not answer',
  ]);
  equal('a preview reloads nothing', state.reloadedNodes, undefined);
}

async function reload(page, state) {
  const n2 = { node: 'n2', reloaded: true };
  // The request reaches n3, although n1 has answered the others.
  state.reload = { applied: [], needs_restart: [], others: [{ node: 'n1', reloaded: true }, n2] };
  await press(page, 'Reload configuration', 'All nodes reloaded', ['Node n3: reloaded', 'No changes', 'Node n1: reloaded', 'Node n2: reloaded']);
  equal('the reloaded nodes', state.reloadedNodes, 'all');

  state.reload = { applied: ['access.rules'], needs_restart: [], others: [n2, { node: 'n3', reloaded: false, why: ODD.markup }], warnings: ['unused rule'] };
  state.configDiff = {
    differences: [
      { setting: 'access.rules', deliberate: false, values: [{ nodes: ['n1'], value: ODD.markup }, { nodes: ['n2'], value: ODD.markup }] },
      { setting: 'bridges.hub', deliberate: true, values: [{ nodes: ['n1'], value: 'configured' }, { nodes: ['n2'], value: null }] },
    ],
    nodes: [{ node: 'n1', error: null, not_applied: 'auth.password_file' }, { node: 'n2', error: ODD.markup, not_applied: null }],
    missing: MISSING,
  };
  await press(page, 'Reload configuration', 'Failed: 1 of 3 nodes did not reload', [
    'Node n1: reloaded', 'Applied: access.rules', 'Node n2: reloaded', `Node n3: not reloaded: ${ODD.markup}`, 'Warning: unused rule',
  ]);
  await page.getByText('different contents').waitFor();
  await expectList(page, 'Differences', [
    'access.rules', `n1: ${ODD.markup}`, `n2: ${ODD.markup} (different contents)`,
    'bridges.hub (listed in cluster.may_differ)', 'n1: configured', 'n2: not set',
    'Node n1', 'Edited, but not in effect: auth.password_file', 'Node n2', `The last reload failed: ${ODD.markup}`, 'Node n3 does not answer',
  ]);
}

export async function checkReload(page, state, picture) {
  await visit(page, '#/config');
  await page.getByText('No differences').waitFor();
  await page.setViewportSize({ width: 360, height: 740 });
  await preview(page, state);
  await reload(page, state);
  await page.setViewportSize({ width: 1280, height: 900 });
  await picture('config-differences');
  Object.assign(state, { reload: null, reloadPreview: null, configDiff: null });
}
