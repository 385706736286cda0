// The packing of nodes, and draining one.

import { expect, expectAccessible, gantry, open, test } from "./fixtures";

const MANIFEST = `
name: packing
services:
  worker:
    image: ${process.env.CONSOLE_IMAGE}
    command: [sleep, "600"]
    stop_signal: SIGKILL
    deploy: { replicas: 2, resources: { reservations: { memory: 64M } } }
`;

test("a drain is previewed, and moves the replicas", async ({ page }) => {
  gantry(["apply", "-f", "-", "--wait"], MANIFEST);
  await open(page, "/nodes");
  const segment = page.getByTitle(/^packing\/worker: .* reserved$/);
  const rows = page.getByRole("list", { name: "Nodes" }).getByRole("listitem");
  await expect(rows.filter({ has: segment })).toHaveCount(2);
  await expectAccessible(page);

  await rows.first().getByRole("link").click();
  await expect(page.getByRole("table", { name: "Services" })).toContainText("packing/worker");
  const name = await page.getByRole("heading", { level: 1 }).innerText();
  await page.getByRole("button", { name: "Cordon", exact: true }).click();
  await expect(page.getByText("Cordoned", { exact: true })).toBeVisible();
  await expectAccessible(page);

  await page.getByRole("button", { name: "Drain" }).click();
  const dialog = page.getByRole("dialog", { name: `Drain ${name}?` });
  await expect(dialog.getByRole("listitem").filter({ hasText: "packing/worker" })).toContainText("1 to move");
  await expectAccessible(page);
  await dialog.getByRole("button", { name: "Drain" }).click();

  await page.getByRole("navigation", { name: "Main" }).getByRole("link", { name: "Nodes" }).click();
  const drained = page.getByRole("listitem", { name, exact: true });
  await expect(page.getByTitle("packing/worker: 128 MiB reserved")).toBeVisible();
  await expect(drained.getByTitle(/^packing\/worker: .* reserved$/)).toHaveCount(0);
  await drained.getByRole("button", { name: "Uncordon" }).click();
  await expect(drained.getByText("Ready", { exact: true })).toBeVisible();
});

test.describe("a viewer", () => {
  test.use({ user: "viewer", viewport: { width: 390, height: 800 } });

  test("is offered only what the role allows, on a narrow screen too", async ({ page }) => {
    await expect(page.getByRole("region", { name: "Servers" })).toContainText("Leader");
    await expect(page.getByRole("region", { name: "Doctor" })).toHaveCount(0);

    await page.getByRole("button", { name: "Menu" }).click();
    const navigation = page.getByRole("navigation", { name: "Main" });
    await expect(navigation.getByRole("link", { name: "Applications" })).toBeVisible();
    await expect(navigation.getByRole("link", { name: /Deploy|Secrets|Users|Audit/ })).toHaveCount(0);

    await navigation.getByRole("link", { name: "Nodes" }).click();
    await expect(page.getByRole("img", { name: /^Memory used: \d/ })).toHaveCount(2);
    await expect(page.getByRole("button", { name: /Drain|Cordon/ })).toHaveCount(0);
    expect(await page.evaluate(() => document.documentElement.scrollWidth)).toBe(390);

    await open(page, "/users");
    await expect(page.getByRole("alert")).toContainText(["You do not have access"]);
  });
});
