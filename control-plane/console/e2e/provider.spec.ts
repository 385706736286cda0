// Signing in through the provider of tests/oidc.

import type { Page } from "@playwright/test";
import { expect, expectAccessible, gantry, test, usable } from "./fixtures";

test.use({
  user: "anonymous",
  baseURL: process.env.CONSOLE_SERVER_URL,
  ignoreHTTPSErrors: true,
  expectedErrors: /status of 40[0134]/,
});

const USER = "corp:carol@example.com";

async function openProvider(page: Page): Promise<void> {
  await page.getByRole("button", { name: "Sign in with corp" }).click();
  await page.locator("[name=login]").fill("carol");
}

test("a sign-in opens the requested view, and the logout ends its session", async ({ page, context }) => {
  await page.goto("/ui/events?q=node");
  await expect(page.getByRole("button", { name: "Sign in with corp" })).toBeVisible();
  await expectAccessible(page);
  await openProvider(page);
  await page.locator("[name=password]").fill("any");
  await page.getByRole("button", { name: "Sign-in" }).click();
  await page.getByRole("button", { name: "Continue" }).click();
  await usable(page);
  await expect(page).toHaveURL("/ui/events?q=node");
  expect(await context.cookies(page.url())).toMatchObject([{ httpOnly: true, secure: true, sameSite: "Strict" }]);
  expect(await page.evaluate(() => sessionStorage.getItem("gantry.sign-in"))).toBeNull();
  expect(gantry(["sso", "sessions"])).toContain(USER);

  await Promise.all([page.waitForEvent("load"), page.getByRole("button", { name: "Log out" }).click()]);
  expect(gantry(["sso", "sessions"])).not.toContain(USER);
});

test("a callback from elsewhere and a cancelled sign-in are explained", async ({ page }) => {
  await page.goto("/ui/sign-in/callback?code=foreign&state=foreign");
  await expect(page.getByRole("alert")).toContainText("not started in this tab");
  await expect(page).toHaveURL("/ui/");

  await openProvider(page);
  await page.getByRole("link", { name: "Cancel" }).click();
  await expect(page.getByRole("alert")).toContainText("access_denied");
});
