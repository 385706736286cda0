// Losing the server. It runs last, because the cluster does not get its leader back.

import { execFileSync } from "node:child_process";
import { env, expect, gantry, open, test } from "./fixtures";

// The browser logs every request that fails.
test.use({ expectedErrors: /Failed to load resource/ });

test("a page is marked as stale while the server does not respond", async ({ page }) => {
  await open(page, "/nodes");
  const banner = page.getByRole("status", { name: "Connection" });
  await page.route("**/gantry.api.v1.*/*", (route) => route.abort());
  await expect(banner).toContainText("Stale since");
  await expect(page.getByRole("list", { name: "Nodes" })).toContainText("Ready?");
  await page.unrouteAll();
  await expect(banner).toBeEmpty();
  await expect(page.getByRole("list", { name: "Nodes" })).not.toContainText("Ready?");
});

test("the overview is live again after the leader is killed", async ({ page }) => {
  const servers = page.getByRole("region", { name: "Servers" }).getByRole("listitem");
  const address = await servers.filter({ hasText: "Leader" }).getByText(/:\d+$/).innerText();
  execFileSync(env("CONSOLE_KILL_LEADER"));

  await expect(servers.filter({ hasText: address })).toContainText("Unreachable");
  await expect(servers.filter({ hasText: "Leader" })).toHaveCount(1);
  await expect(page.getByRole("region", { name: "Needs attention" })).toContainText(`Server ${address}`);
  await expect(page.getByRole("status", { name: "Connection" })).toBeEmpty();

  const service = {
    image: env("CONSOLE_IMAGE"),
    deploy: { placement: { constraints: ["node.labels.absent == true"] } },
  };
  gantry(["apply", "-f", "-"], JSON.stringify({ name: "failover", services: { unplaced: service } }));
  await expect(page.getByRole("region", { name: "Needs attention" })).toContainText("failover/unplaced");
});
