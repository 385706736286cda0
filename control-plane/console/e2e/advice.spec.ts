// Recommended reservations, and the number of nodes that are needed.

import { expect, expectAccessible, gantry, open, test } from "./fixtures";

const MANIFEST = `
name: sizing
services:
  worker:
    image: ${process.env.CONSOLE_IMAGE}
    command: [sleep, "600"]
    stop_signal: SIGKILL
    mem_reservation: 64m
`;

test.afterAll(() => void gantry(["delete", "-f", "-"], MANIFEST));

test("a measured service gets a recommendation and an override file", async ({ page }, testInfo) => {
  gantry(["apply", "-f", "-", "--wait"], MANIFEST);
  await expect.poll(() => gantry(["advise", "-n", "sizing"]), { timeout: 40_000 }).toContain("few measurements");
  await page.getByRole("navigation", { name: "Main" }).getByRole("link", { name: "Advice" }).click();
  await expect(page.getByRole("row", { name: "sizing/worker" })).toContainText(/0\.\d+ CPU, 64 MiB/);
  await expect(page.getByText("Needed with this advice")).toBeVisible();
  await expectAccessible(page);
  await page.screenshot({ path: testInfo.outputPath("advice.png") });

  await page.setViewportSize({ width: 390, height: 860 });
  const isCut = (cells: Element[]) => cells.some((cell) => cell.scrollWidth > cell.clientWidth);
  await expect
    .poll(() => page.getByRole("table", { name: "Services" }).locator("th, td").evaluateAll(isCut))
    .toBe(false);

  await open(page, "/advice?namespace=sizing");
  await expect(page.getByRole("region", { name: "Compose override file" })).toContainText('memory: "64m"');
  await expect(page.getByText("Needed with this advice")).toHaveCount(0);
});
