// Runs checks against the fake broker in one browser. The script's first argument names a folder for screenshots, and
// PARTS selects checks by name. PORT fixes the port of the fake broker.
import { mkdirSync } from 'node:fs';
import { browser, check, counted, visit, watched, wellFormed } from './drive.mjs';
import { fake } from './fake.mjs';

const DESKTOP = { width: 1280, height: 900 };
const PHONE = { width: 360, height: 740 };

/** `expected` lists parts of the console errors that the checks cause on purpose. */
export async function fixture(expected) {
  const pictures = process.argv[2];
  if (pictures) mkdirSync(pictures, { recursive: true });
  const { server, state } = fake();
  await new Promise((listening) => { server.listen(Number(process.env.PORT ?? 0), '127.0.0.1', listening); });
  const base = `http://127.0.0.1:${server.address().port}/`;
  const { context, close } = await browser({ viewport: DESKTOP });
  const { page, wrong } = await watched(context, base, expected);
  const main = page.locator('main');
  const button = (name, within = main) => within.getByRole('button', { name, exact: true });

  return {
    page, context, state, base, main, button,
    row: (text) => main.getByRole('row').filter({ hasText: text }),
    label: (text) => main.getByLabel(text, { exact: true }),
    answer: (name) => button(name, page.getByRole('dialog')).click(),

    /** Goes to a page and waits until it contains `text`. */
    async open(hash, text) {
      await visit(page, hash);
      await main.getByText(text).filter({ visible: true }).first().waitFor();
    },

    /** Fills fields by their labels. */
    async fill(values) {
      for (const [text, value] of Object.entries(values)) {
        const input = main.getByLabel(text, { exact: true });
        if (await input.evaluate((element) => element.tagName === 'SELECT')) await input.selectOption(value);
        else await input.fill(value);
      }
    },

    /** Clicks a button, and returns the request with this method that follows. */
    async sent(name, method) {
      const [request] = await Promise.all([page.waitForRequest((one) => one.method() === method), button(name).click()]);
      return request;
    },

    /** Checks the layout of the current page on a phone and on a desktop. */
    async inspect(name) {
      for (const size of [PHONE, DESKTOP]) {
        await page.setViewportSize(size);
        await wellFormed(page, `${name} at ${size.width}`);
        if (size === DESKTOP) check(`the sections fit into one row on ${name}`, await page.locator('#nav').evaluate((nav) => nav.offsetHeight < 60));
        await page.evaluate(() => window.scrollTo(0, 0));
        if (pictures) await page.screenshot({ path: `${pictures}/${name}-${size.width}.png`, fullPage: true, animations: 'disabled' });
      }
    },

    async run(subject, parts) {
      try {
        for (const part of parts) if (!process.env.PARTS || process.env.PARTS.split(',').includes(part.name)) await part();
        check(`the browser reported no errors:\n${wrong.join('\n')}`, wrong.length === 0);
        console.log(`ok: ${counted()} checks of ${subject}`);
      } catch (error) {
        console.error((await page.locator('body').innerText().catch(() => '')).slice(0, 2000), wrong);
        throw error;
      } finally {
        await close();
        server.closeAllConnections();
        server.close();
      }
    },
  };
}
