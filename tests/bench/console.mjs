// The browser of tests/bench/console. Responds to each line `COMMAND ARGUMENT` on stdin with one line of JSON.

import { createRequire } from "node:module";
import { createInterface } from "node:readline";

const { chromium } = createRequire(new URL("../../control-plane/console/", import.meta.url))("@playwright/test");

// As in control-plane/console/e2e/fixtures.ts.
const USABLE = '.frame:has(main h1):not(:has([aria-busy="true"]))';
// A view that fails is not usable, however soon it appears.
const FAILED = 'main [role="alert"]';

const executablePath = process.env.CHROMIUM ?? "/usr/bin/chromium";
const browser = await chromium.launch({ executablePath, args: ["--no-sandbox"], handleSIGTERM: false });
process.on("SIGTERM", () => browser.close().finally(() => process.exit()));
const context = await browser.newContext({ viewport: { width: 1440, height: 900 } });

// The page takes the time itself, because Playwright only polls.
await context.addInitScript((selector) => {
  window.usable = new Promise((resolve) => {
    const observer = new MutationObserver(() => {
      if (!document.querySelector(selector)) return;
      observer.disconnect();
      requestAnimationFrame(() => resolve(performance.now()));
    });
    observer.observe(document, { subtree: true, childList: true, attributes: true });
  });
}, USABLE);
let page = await context.newPage();

/** Loads a page, and returns the milliseconds until it is usable. */
async function load(url) {
  await page.goto(url, { waitUntil: "commit" });
  const ms = await (await page.waitForFunction(() => window.usable, null, { timeout: 60_000 })).jsonValue();
  const failures = await page.locator(FAILED).allInnerTexts();
  if (failures.length > 0) throw new Error(`${url}: ${failures.join("; ")}`);
  return ms;
}

let origin;
const commands = {
  /** Follows a one-time link with an empty cache. Returns the time, and the transferred size of the console's files. */
  async logIn(link) {
    origin = new URL(link).origin;
    const ms = await load(link);
    const bytes = await page.evaluate(() =>
      performance
        .getEntries()
        .filter(({ name }) => name.startsWith(`${location.origin}/ui/`))
        .reduce((sum, { transferSize = 0 }) => sum + transferSize, 0),
    );
    return { ms, bytes };
  },
  open: (path) => load(`${origin}/ui${path}`),
  /** Changes the view without a page load, as a link does. */
  async visit(path) {
    await page.evaluate(async (url) => {
      history.pushState(null, "", url);
      await new Promise((resolve) => requestAnimationFrame(() => requestAnimationFrame(resolve)));
    }, `/ui${path}`);
    await page.locator(USABLE).waitFor();
    return null;
  },
  /** Replaces the tab with an empty one. */
  async leave() {
    await page.close();
    page = await context.newPage();
    return null;
  },
  async renderers() {
    const session = await browser.newBrowserCDPSession();
    const { processInfo } = await session.send("SystemInfo.getProcessInfo");
    await session.detach();
    return processInfo.filter(({ type }) => type === "renderer").map(({ id }) => id);
  },
};

try {
  for await (const line of createInterface({ input: process.stdin })) {
    const [command, argument] = line.split(" ");
    console.log(JSON.stringify(await commands[command](argument)));
  }
} finally {
  await browser.close();
}
