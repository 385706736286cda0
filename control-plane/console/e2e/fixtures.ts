// What every spec shares: logging in, the CLI, and the checks for console errors and accessibility.

import { execFileSync } from "node:child_process";
import { AxeBuilder } from "@axe-core/playwright";
import { test as base, expect, type Page } from "@playwright/test";

export { expect };

/** Returns a variable that tests/tests/black_box/console sets. */
export function env(name: string): string {
  const value = process.env[name];
  if (!value) throw new Error(`${name} is not set; run the specs through tests/tests/black_box/console`);
  return value;
}

/** Runs the CLI as an admin, and returns its output. */
export function gantry(args: string[], input?: string): string {
  return execFileSync(env("GANTRY"), args, { input, encoding: "utf8", stdio: "pipe" });
}

interface Options {
  /** Who is logged in at the start. */
  user: "admin" | "viewer" | "anonymous";
  /** Console errors that the test provokes. */
  expectedErrors: RegExp | undefined;
}

/** A test that fails on an uncaught exception or a console error, which includes every CSP violation. */
export const test = base.extend<Options>({
  user: ["admin", { option: true }],
  expectedErrors: [undefined, { option: true }],
  page: async ({ page, user, expectedErrors }, use) => {
    const errors: string[] = [];
    page.on("pageerror", (error) => errors.push(String(error)));
    page.on("console", (message) => message.type() === "error" && errors.push(message.text()));
    if (user !== "anonymous") {
      await page.goto("/ui/");
      await logIn(page, env(user === "admin" ? "CONSOLE_ADMIN_TOKEN" : "CONSOLE_VIEWER_TOKEN"));
      await usable(page);
    }
    await use(page);
    expect(errors.filter((error) => !expectedErrors?.test(error))).toEqual([]);
  },
});

/** Fills in and submits the login form. */
export async function logIn(page: Page, token: string): Promise<void> {
  await page.getByLabel("Token").fill(token);
  await page.getByRole("button", { name: "Log in" }).click();
}

/** Waits until the current view and the navigation show their data. */
export async function usable(page: Page): Promise<void> {
  await expect(page.locator('.frame:has(main h1):not(:has([aria-busy="true"]))')).toBeVisible();
}

/** Opens a view, such as `/nodes`, and waits until it is usable. */
export async function open(page: Page, path: string): Promise<void> {
  await page.goto(`/ui${path}`);
  await usable(page);
}

/** Fails on a serious or critical finding of axe, in either theme. */
export async function expectAccessible(page: Page): Promise<void> {
  for (const colorScheme of ["dark", "light"] as const) {
    await page.emulateMedia({ colorScheme });
    await expect(page.locator("html")).toHaveAttribute("data-theme", colorScheme);
    // The console has no frames, so axe needs no second page. Only colours differ between the themes.
    const axe = new AxeBuilder({ page }).setLegacyMode().options({ resultTypes: ["violations"] });
    const { violations } = await (colorScheme === "dark" ? axe.withRules("color-contrast") : axe).analyze();
    const findings = violations
      .filter(({ impact }) => impact === "serious" || impact === "critical")
      .flatMap(({ id, nodes }) => nodes.map(({ html, failureSummary }) => `${id}: ${html}\n${failureSummary}`));
    expect(findings, `accessibility of ${page.url()} in the ${colorScheme} theme`).toEqual([]);
  }
}
