// Logging in and out.

import { env, expect, expectAccessible, gantry, logIn, open, test, usable } from "./fixtures";

// The browser logs every response with status 401.
test.use({ user: "anonymous", expectedErrors: /status of 401/ });

test("a link logs in once and leaves no code in the address", async ({ page }) => {
  await page.goto(env("CONSOLE_LINK"));
  await usable(page);
  await expect(page).toHaveURL(`${env("CONSOLE_URL")}/ui/`);
  await expect(page).toHaveTitle("Overview · Gantry");
  await expect(page.getByRole("region", { name: "Doctor" }).getByText("Quorum", { exact: true })).toBeVisible();
  await expectAccessible(page);

  await Promise.all([page.waitForEvent("load"), page.getByRole("button", { name: "Log out" }).click()]);
  await page.goto(env("CONSOLE_LINK"));
  await expect(page.getByRole("alert")).toBeVisible();
  await expect(page.getByRole("heading", { level: 1 })).toHaveText("Log in to your cluster");
  await expectAccessible(page);
});

test.describe("on a server", () => {
  test.use({ baseURL: process.env.CONSOLE_SERVER_URL, ignoreHTTPSErrors: true });

  test("a token opens the requested view until it is revoked", async ({ page }) => {
    gantry(["user", "add", "temporary", "--role", "view"]);
    await page.goto("/ui/events?q=node");
    await logIn(page, "GNTRYUSR-wrong");
    await expect(page.getByRole("alert")).toBeVisible();

    await logIn(page, gantry(["user", "token", "temporary"]).trim());
    await expect(page.getByRole("searchbox")).toHaveValue("node");
    await expect(page.getByRole("table", { name: "Events" })).toBeVisible();
    await open(page, "/nodes");

    gantry(["user", "rm", "temporary"]);
    await expect(page.getByRole("alert").filter({ hasText: "session has ended" })).toBeVisible();
  });
});
