// Finds the objects of one application in every list.

import type { Page } from "@playwright/test";
import { env, expect, expectAccessible, gantry, open, test, usable } from "./fixtures";

const [SECRET, CONFIG] = ["value-of-the-secret", "value-of-the-config"];

test.beforeAll(() => {
  gantry(["secret", "create", "listed/password", "-"], SECRET);
  const keeper = {
    image: env("CONSOLE_IMAGE"),
    command: ["sleep", "600"],
    stop_grace_period: "0s",
    volumes: ["ledger:/data"],
    configs: ["settings"],
    secrets: ["password"],
    "x-gantry": { ingress: { host: "listed.example.com", port: 80, tls: { secret: "password" } } },
  };
  const objects = {
    volumes: { ledger: {} },
    configs: { settings: { content: CONFIG } },
    secrets: { password: { external: true } },
  };
  gantry(["apply", "-f", "-"], JSON.stringify({ name: "listed", services: { keeper }, ...objects }));
  gantry(["user", "add", "lena", "--role", "edit", "--group", "auditors", "-n", "listed"]);
});

test.afterAll(() => {
  gantry(["user", "rm", "lena"]);
  gantry(["delete", "-n", "listed", "--all"]);
});

/** Collects the text of every response, including streams that never end. */
async function recordResponses(page: Page): Promise<() => string> {
  let received = "";
  await page.exposeFunction("record", (text: string) => void (received += text));
  await page.addInitScript(() => {
    const { fetch, record } = window as typeof window & { record: (text: string) => Promise<void> };
    window.fetch = async (...request) => {
      const response = await fetch(...request);
      const copy = response.clone().body?.pipeThrough(new TextDecoderStream());
      copy?.pipeTo(new WritableStream({ write: record })).catch(() => {});
      return response;
    };
  });
  return () => received;
}

test("every list is searched, and no value of a secret or config is sent", async ({ page }) => {
  const received = await recordResponses(page);
  const rows = page.locator("tbody").getByRole("row");
  await open(page, "/");
  for (const [view, search, expected] of [
    ["Images", env("CONSOLE_IMAGE"), /linux\/\w+.*\d node/],
    ["Volumes", "ledger", /listed_ledger.*keeper/],
    ["Routes", "listed.example", /listed\.example\.com.*keeper:80.*Invalid/],
    ["Configs", "listed/settings", /settings.*content.*keeper/],
    ["Secrets", "listed/password", /password.*content.*keeper/],
    ["Users", "auditors", /lena.*edit in listed.*auditors/],
    ["Audit log", "create secrets listed password", /create secrets.*Allowed/],
  ] as const) {
    await test.step(view, async () => {
      await page.getByRole("navigation", { name: "Main" }).getByRole("link", { name: view }).click();
      await expect(page.getByRole("heading", { level: 1 })).toHaveText(view);
      await page.getByRole("searchbox").fill(search);
      await usable(page);
      await expect(rows.first()).toHaveText(expected);
      await expect(rows.filter({ hasNotText: expected })).toHaveCount(0);
      // The other lists have no elements that these lack, and axe takes most of the time.
      if (["Routes", "Secrets", "Users", "Audit log"].includes(view)) await expectAccessible(page);
      if (view !== "Routes") return;
      await page.getByRole("button", { name: "Explain a URL" }).click();
      const dialog = page.getByRole("dialog");
      await dialog.getByLabel("URL", { exact: true }).fill("http://listed.example.com/a/../b");
      await dialog.getByRole("button", { name: "Explain" }).click();
      await expect(dialog).toContainText(/GET http:\/\/listed\.example\.com\/b.*service listed\/keeper, rule 1/);
      await dialog.getByRole("button", { name: "Close" }).click();
    });
  }
  await page.getByRole("button", { name: "Denied" }).click();
  await expect(page.getByText("No records match")).toBeVisible();
  expect(received()).toContain("password");
  expect(received()).not.toMatch(new RegExp(`${SECRET}|${CONFIG}`));
});

test.describe("a viewer", () => {
  test.use({ user: "viewer" });

  test("is offered no secrets, users or audit log", async ({ page }) => {
    const navigation = page.getByRole("navigation", { name: "Main" });
    await expect(navigation.getByRole("link", { name: "Configs" })).toBeVisible();
    await expect(navigation.getByRole("link", { name: /Secrets|Users|Audit/ })).toHaveCount(0);
    await open(page, "/secrets?namespace=listed");
    await expect(page.getByText("You do not have access")).toBeVisible();
  });
});
