// Controls a cron job, and follows a run to its result.

import { env, expect, gantry, open, test } from "./fixtures";

test("a cron job shows its schedule, runs on request, and is suspended", async ({ page }) => {
  const button = (name: string) => page.getByRole("button", { name, exact: true });
  const report = {
    image: env("CONSOLE_IMAGE"),
    command: ["sleep", "0"],
    deploy: { mode: "replicated-job" },
    "x-gantry": { cron: "0 3 29 2 *" },
  };
  gantry(["apply", "-f", "-"], JSON.stringify({ name: "timed", services: { report } }));
  await open(page, "/applications/timed/report");
  await expect(page.getByRole("main")).toContainText("0 3 29 2 *");
  await button("Run now").click();
  await button("Run").click();
  await button("Suspend").click();
  await expect(button("Resume")).toBeVisible();
  expect(gantry(["cron", "ls", "-n", "timed"])).toContain("suspended");
  await page.getByRole("link", { name: /^report-\d+$/ }).click();
  await expect(page.getByRole("main")).toContainText("1 of 1 completed");
  gantry(["delete", "-n", "timed", "--all"]);
});
