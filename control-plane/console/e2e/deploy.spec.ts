// Deploys manifests from the editor, and compares the result with what the CLI reports.

import type { Page } from "@playwright/test";
import { env, expect, expectAccessible, gantry, open, test } from "./fixtures";

const SLEEPER = `{ image: "\${IMAGE}", command: [sleep, "600"], stop_grace_period: 0s }`;

const services = (namespace: string) => gantry(["service", "ls", "-n", namespace]);
const button = (page: Page, name: string) => page.getByRole("button", { name, exact: true });
const editor = (page: Page) => page.getByRole("textbox", { name: "Manifest", exact: true });
const review = (page: Page) => page.getByRole("region", { name: "Review" });

async function write(page: Page, text: string): Promise<void> {
  await editor(page).press("ControlOrMeta+a");
  await page.keyboard.insertText(text);
}

async function plan(page: Page, summary: string): Promise<void> {
  await button(page, "Plan").click();
  await expect(review(page).locator(".verdict")).toContainText(summary);
}

test("a Compose file is corrected, planned, applied and pruned", async ({ page }) => {
  const manifest = (...names: string[]) =>
    `name: typed\nservices:\n${names.map((name) => `  ${name}: ${SLEEPER}\n`).join("")}`;
  await open(page, "/deploy");
  await write(page, "name: typed\nservices:\n  one:\n    image: busybox\n    restrat: always\n");
  await review(page).getByRole("button", { name: "Line 5:5" }).click();
  await expect(editor(page)).toBeFocused();
  await expect(page.locator(".cm-lintRange-error")).toContainText("restrat");
  await expect(button(page, "Apply")).toBeDisabled();
  await expectAccessible(page);

  await write(page, manifest("one"));
  await expect(review(page)).toContainText("Set it under Compose options");
  await button(page, "Compose options").click();
  await page.getByLabel("Variables").fill(`IMAGE=${env("CONSOLE_IMAGE")}`);
  await write(page, manifest("one"));
  await plan(page, "1 to create");
  await write(page, manifest("one", "two"));
  await expect(button(page, "Apply"), "an edit discards the plan").toBeDisabled();
  await plan(page, "2 to create");
  expect(services("typed")).not.toContain("one");
  await button(page, "Apply").click();
  await expect(review(page)).toContainText("Applied: 2 created");

  await write(page, manifest("one"));
  await page.getByLabel("Delete services not in the manifest").check();
  await plan(page, "1 to delete");
  await expectAccessible(page);
  // The plan does not cover this service, so it must not be pruned.
  gantry(["apply", "-f", "-"], manifest("late").replace("${IMAGE}", env("CONSOLE_IMAGE")));
  await button(page, "Apply").click();
  await expect(page.getByRole("dialog")).toContainText("typed/two");
  await button(page, "Delete and apply").click();
  await expect(review(page)).toContainText("The cluster has changed since the plan");
  expect(services("typed")).toContain("late");
  await button(page, "Apply").click();
  await button(page, "Delete and apply").click();
  await expect(review(page)).toContainText("Applied: 2 deleted");
  await expect.poll(() => services("typed")).not.toMatch(/two|late/);

  expect(await page.evaluate(() => JSON.stringify([localStorage, sessionStorage]))).not.toContain("typed");
  gantry(["delete", "-n", "typed", "--all"]);
});

test("Kubernetes objects are opened from a file and applied", async ({ page }) => {
  const text = (replicas: string) => `apiVersion: v1
kind: Namespace
metadata: { name: opened }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: sleeper, namespace: opened }
spec:
  replicas: ${replicas}
  selector: { matchLabels: { app: sleeper } }
  template:
    metadata: { labels: { app: sleeper } }
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{ name: main, image: "${env("CONSOLE_IMAGE")}", command: [sleep, "600"] }]
`;
  const choose = (content: string) =>
    page
      .locator("input[type=file]")
      .setInputFiles({ name: "app.yaml", mimeType: "text/yaml", buffer: Buffer.from(content) });
  await open(page, "/deploy");
  await choose(text("many"));
  await expect(review(page).getByRole("button", { name: /^Line 9:/ })).toBeVisible();
  await choose(text("1"));
  await expect(review(page)).toContainText("No problems found");
  await plan(page, "2 to create");
  await button(page, "Apply").click();
  await review(page).getByRole("link", { name: "Open", exact: true }).click();
  await expect(page.getByRole("heading", { level: 1 })).toHaveText("sleeper");
  expect(services("opened")).toContain("sleeper");
  gantry(["delete", "-f", "-"], text("1"));
});

test.describe("an apply whose response is lost", () => {
  test.use({ expectedErrors: /ERR_CONNECTION_RESET/ });

  test("is reported as uncertain, and a new plan shows its effect", async ({ page }) => {
    await page.route("**/*.Manifests/Apply", async (route) => {
      await route.fetch();
      await route.abort("connectionreset");
    });
    await open(page, "/deploy");
    await write(page, `name: lost\nservices:\n  one: ${SLEEPER.replace("${IMAGE}", env("CONSOLE_IMAGE"))}\n`);
    await plan(page, "1 to create");
    await button(page, "Apply").click();
    await expect(review(page)).toContainText("The apply was interrupted");
    await plan(page, "Nothing would change");
    gantry(["delete", "-n", "lost", "--all"]);
  });
});

test.describe("a viewer", () => {
  test.use({ user: "viewer" });

  test("is not offered to deploy", async ({ page }) => {
    await open(page, "/deploy");
    await expect(page.getByText("You do not have access")).toBeVisible();
    await expect(page.getByRole("link", { name: "Deploy" })).toHaveCount(0);
    await expect(button(page, "Apply")).toHaveCount(0);
  });
});
