// The page on a real cluster of three: thousands of clients, a refused publisher, a bridge without a remote, a dead node.
// `node tests/page/cluster.mjs PROGRAM [CLIENTS [NINE PORTS]]`; PROGRAM is the broker's. `NIGHTJAR_PAGE_PICTURES` names a folder
// for pictures.
import { spawn } from 'node:child_process';
import { fileURLToPath } from 'node:url';
import { browser, check, counted, equal, login, visit, watched, wellFormed } from './drive.mjs';
import { TOKEN, client, publish, startCluster, subscribe } from './nodes.mjs';

/** Connects many clients, so many at a time, and holds them. A process of its own has files of its own. */
async function crowd(port, many, prefix) {
  let next = 0;
  const line = async () => {
    while (next < many) {
      const number = next;
      next += 1;
      await client(port, `${prefix}-${String(number).padStart(5, '0')}`);
    }
  };
  await Promise.all(Array.from({ length: 200 }, line));
  console.log('connected');
}

async function main(program, many, ports) {
  const children = [];
  const pictures = process.env.NIGHTJAR_PAGE_PICTURES;
  const cluster = await startCluster(program, ports);
  const { nodes, base, ask } = cluster;
  const { context, close } = await browser();
  let page;
  let failed = true;
  try {
    await cluster.ready();
    const crowds = nodes.slice(0, 2).map((node) => spawn(process.execPath, [fileURLToPath(import.meta.url), '--crowd', node.mqtt, many / 2, node.name], { stdio: ['ignore', 'pipe', 'inherit'] }));
    children.push(...crowds);
    const begun = Date.now();
    await Promise.all(crowds.map((one) => new Promise((done, wrong) => { one.stdout.once('data', done); one.once('exit', () => wrong(new Error('a crowd has left'))); })));
    console.log(`${many} clients connected in ${((Date.now() - begun) / 1000).toFixed(1)} s`);
    await client(nodes[1].mqtt, 'panel', [subscribe('hall/#')]);
    await client(nodes[2].mqtt, 'press-1', [1, 2, 3, 4].map((n) => publish('hall/press/temp', String(n))));

    equal('a node that is named tells of itself', (await ask('nodes?node=n2')).map((node) => `${node.name} ${node.up}`).join(), 'n2 true');
    check('and has charts of its own', Array.isArray((await ask('history?node=n2')).series?.connected));
    let wrong;
    ({ page, wrong } = await watched(context, base, ['401', '404', '502']));
    const picture = async (name) => { if (pictures) await page.screenshot({ path: `${pictures}/cluster-${name}.png` }); };
    const row = (name) => page.getByRole('row').filter({ hasText: name });
    await login(page, base, TOKEN);

    // The headline of one node tells what all of them know.
    const alerts = page.getByRole('list', { name: 'Alerts' });
    await alerts.getByText('The bridge hub is not connected').waitFor();
    await alerts.getByText('press-1 failed to publish 4 times, most recently on hall/press/temp').waitFor();
    await row('n3').getByText('✓ ready').waitFor();

    // The question of the night: the panel gets nothing. It is at another node than this page, the machine at a third.
    await page.getByLabel('Find a client').fill('hall/press/temp');
    await page.keyboard.press('Enter');
    await page.locator('.verdict', { hasText: 'press-1 was refused 4 times' }).waitFor();
    await page.getByText('panel receives this topic.').waitFor();
    await picture('explain');
    await visit(page, '#/clients/panel');
    await page.getByText('Subscribed to hall/# with QoS 1').waitFor();
    await page.getByLabel('Topic', { exact: true }).fill('hall/press/temp');
    await page.getByRole('button', { name: 'Explain' }).click();
    await page.getByText('deliverable with a caveat (publishers): press-1 was refused').waitFor();

    // A list of all clients of all nodes, quick however long it is.
    const took = async (what, act, shown) => {
      const begin = Date.now();
      await act();
      await shown();
      const time = Date.now() - begin;
      console.log(`${what}: ${time} ms`);
      const limit = process.env.NIGHTJAR_CHECK_SPEED ? 2000 : 20000;
      check(`${what} within ${limit} ms, not ${time} ms`, time < limit);
    };
    await visit(page, '#/clients');
    await row('n1-00000').waitFor();
    await took('the next page', () => page.getByRole('button', { name: 'Next' }).click(), () => row('n1-00099').waitFor());
    await took('in another order', () => page.getByRole('button', { name: 'Client', exact: true }).click(), () => row('press-1').waitFor());
    await page.locator('th[aria-sort=descending]').filter({ hasText: 'Client' }).waitFor();
    await took('a filter', () => page.getByLabel('Client, user or address').fill('n2-0012'), () => row('n2-00129').waitFor());
    equal('only those that fit', await page.locator('tbody tr').count(), 10);
    await wellFormed(page, 'the clients of a cluster');
    await picture('clients');

    // Disconnected from here, though it is connected there.
    await visit(page, '#/clients/n2-00120');
    await page.getByRole('link', { name: 'n2', exact: true }).waitFor();
    await page.getByRole('button', { name: 'Disconnect' }).click();
    await page.getByRole('dialog').getByRole('button', { name: 'Disconnect' }).click();
    await page.getByText('has no persistent session').waitFor();

    nodes[2].process.kill('SIGKILL');
    await visit(page, '#/');
    await alerts.getByText('n3 does not answer.').click();
    await page.locator('.headline.bad').waitFor();
    check('what to do about it', (await alerts.innerText()).includes('nightjar ctl cluster replace n3'));
    await row('n3').getByText('✕ does not answer').waitFor();
    await row('n2').getByText('✓ ready').waitFor();
    await wellFormed(page, 'the overview with a dead node');
    await visit(page, '#/clients');
    await page.getByText('Results exclude n3, which does not answer.').waitFor();
    await visit(page, '#/clients/press-1');
    await page.getByText('The client may be connected to an unavailable node: n3 does not answer.').waitFor();
    check(`nothing went wrong beside:\n${wrong.join('\n')}`, wrong.length === 0);
    console.log(`ok: ${counted()} checks of the page on a cluster with ${many} clients`);
    failed = false;
  } catch (error) {
    console.error(await page?.locator('body').innerText().catch(() => ''));
    cluster.printLogs();
    throw error;
  } finally {
    await close();
    for (const child of children) child.kill('SIGKILL');
    cluster.stop(failed && process.env.KEEP);
  }
}

const [first, ...rest] = process.argv.slice(2);
if (first === '--crowd') await crowd(Number(rest[0]), Number(rest[1]), rest[2]);
else {
  await main(first, Number(rest[0] || 20_000), rest.slice(1).map(Number));
  process.exit(0);
}
