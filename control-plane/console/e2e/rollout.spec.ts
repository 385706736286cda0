// An application, and a canary rollout: from its start to its rollback, as an admin and as a viewer.

import type { Page } from "@playwright/test";
import { env, expect, expectAccessible, gantry, open, test } from "./fixtures";

const NAMESPACE = "canary";
const SERVICE = `/applications/${NAMESPACE}/web`;

function apply(version: string, ...options: string[]): void {
  const common = { image: env("CONSOLE_IMAGE"), stop_grace_period: "0s" };
  const web = {
    ...common,
    command: ["sh", "-c", "echo $$VERSION > /tmp/index.html; exec httpd -f -p 8080 -h /tmp"],
    environment: { VERSION: version },
    depends_on: ["store"],
    healthcheck: { test: "wget -qO- 127.0.0.1:8080", interval: "200ms" },
    deploy: { replicas: 2, update_config: { monitor: "200ms" }, rollback_config: { parallelism: 0, monitor: "200ms" } },
    "x-gantry": { ingress: [{ host: "canary.test", port: 8080 }], rollout: { canary: [{ percent: 50 }] } },
  };
  const store = { ...common, command: ["sleep", "3600"], healthcheck: { test: "true", interval: "200ms" } };
  gantry(["apply", "-f", "-", ...options], JSON.stringify({ name: NAMESPACE, services: { web, store } }));
}

async function sendRequests(page: Page, count: number): Promise<void> {
  const [node] = JSON.parse(gantry(["node", "ls", "-o", "json"])) as { address: string }[];
  const url = `http://${node?.address.replace(/:\d+$/, "")}/`;
  for (let sent = 0; sent < count; sent++) {
    await expect(await page.request.get(url, { headers: { host: "canary.test" } })).toBeOK();
  }
}

const actions = (page: Page) => page.getByRole("group", { name: "Rollout actions" }).getByRole("button");
const act = (page: Page, name: string) => page.getByRole("button", { name, exact: true }).click();
const bars = (page: Page, revision: number, state: string) =>
  page.getByRole("list", { name: "Slots" }).getByRole("link", { name: RegExp(`revision ${revision} .*: ${state}`) });

test.describe.configure({ mode: "serial" });
test.beforeAll(() => apply("one", "--wait"));
test.afterAll(() => void gantry(["delete", "-n", NAMESPACE, "web", "store"]));

test("the graph leads to a service, whose rollout appears live and can be paused", async ({ page }) => {
  await open(page, `/applications/${NAMESPACE}`);
  const graph = page.getByRole("region", { name: "Dependencies" });
  await expect(graph).toContainText("canary.test");
  await expectAccessible(page);
  await graph.getByRole("link", { name: /^web.*Depends on store/ }).press("Enter");
  await page.getByRole("link", { name: "Rollout", exact: true }).click();
  await expect(bars(page, 1, "ready")).toHaveCount(2);

  apply("two");
  await expect(actions(page)).toHaveText(["Pause", "Abort", "Promote all", "Promote"]);
  await expect(bars(page, 2, "ready")).toHaveCount(1);
  await expect(bars(page, 1, "ready")).toHaveCount(1);
  await sendRequests(page, 25);
  await expect(page.getByRole("region", { name: "Time line" })).toContainText("25 requests, 0 server errors");

  await act(page, "Pause");
  await expect(actions(page)).toHaveText(["Abort", "Resume"]);
  await expect(page.getByRole("list", { name: "Milestones" })).toContainText("Paused");
  await expectAccessible(page);
});

test.describe("a viewer", () => {
  test.use({ user: "viewer" });

  test("sees the rollout and is offered no action", async ({ page }) => {
    await open(page, `${SERVICE}/rollout`);
    await expect(bars(page, 2, "ready")).toHaveCount(1);
    await expect(page.getByRole("button", { name: /Resume|Abort|Scale|Restart/ })).toHaveCount(0);
    await expect(page.getByRole("link", { name: "Terminal" })).toHaveCount(0);
    await open(page, `${SERVICE}/history?to=1`);
    await expect(page.getByRole("region", { name: "Revision 1" })).toContainText("VERSION: one");
    await expect(page.getByRole("button", { name: /Roll back/ })).toHaveCount(0);
  });
});

test("a promoted rollout completes, shows its changes, and is rolled back after a confirmation", async ({ page }) => {
  await open(page, `${SERVICE}/rollout`);
  await act(page, "Resume");
  await act(page, "Promote");
  await expect(bars(page, 2, "ready")).toHaveCount(2);
  await expect(actions(page)).toHaveText(["Roll back to 1"]);

  await page.getByRole("link", { name: "What changed" }).click();
  await expect(page.getByRole("deletion")).toHaveText([/VERSION: one/]);
  await expect(page.getByRole("insertion")).toHaveText([/VERSION: two/]);
  await expectAccessible(page);

  await page.goBack();
  await act(page, "Roll back to 1");
  await expect(page.getByRole("dialog").getByRole("insertion")).toHaveText([/VERSION: one/]);
  await expect(bars(page, 2, "ready")).toHaveCount(2);
  await act(page, "Roll back");
  await expect(page.getByRole("heading", { name: /^Rollback to revision/ })).toBeVisible();
  await expect(bars(page, 2, "stopped")).toHaveCount(2);
  expect(gantry(["exec", "-n", NAMESPACE, "web", "--", "cat", "/tmp/index.html"])).toBe("one\n");
});
