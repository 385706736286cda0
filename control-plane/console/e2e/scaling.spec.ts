// A service that sleeps, is woken, and scales out under load.

import type { Page } from "@playwright/test";
import { env, expect, expectAccessible, gantry, open, test } from "./fixtures";

const SERVICE = "/applications/elastic/web";

function apply(sleepAfter: string): void {
  const web = {
    image: env("CONSOLE_IMAGE"),
    command: ["sh", "-c", "echo served > /tmp/index.html; exec httpd -f -p 8080 -h /tmp"],
    stop_grace_period: "0s",
    deploy: { update_config: { monitor: "0s" } },
    "x-gantry": {
      ingress: { host: "elastic.test", port: 8080 },
      autoscale: { max: 3, requests_per_second: 1 },
      sleep_after: sleepAfter,
    },
  };
  gantry(["apply", "-f", "-", "--wait"], JSON.stringify({ name: "elastic", services: { web } }));
}

async function sendRequests(page: Page, count: number): Promise<void> {
  const [node] = JSON.parse(gantry(["node", "ls", "-o", "json"])) as { address: string }[];
  const url = `http://${node?.address.replace(/:\d+$/, "")}/`;
  const send = () => page.request.get(url, { headers: { host: "elastic.test" } });
  for (const response of await Promise.all(Array.from({ length: count }, send))) await expect(response).toBeOK();
}

const wakeButton = (page: Page) => page.getByRole("button", { name: "Wake", exact: true });
const decisions = (page: Page, text: string | RegExp) =>
  page.getByRole("table", { name: "Decisions" }).getByRole("row", { name: text });

test.describe.configure({ mode: "serial" });
test.beforeAll(() => apply("2s"));
test.afterAll(() => void gantry(["delete", "-n", "elastic", "--all"]));

test.describe("a viewer", () => {
  test.use({ user: "viewer" });

  test("sees a sleeping service as asleep everywhere, and not as a problem", async ({ page }) => {
    for (const [path, row] of [
      ["/applications/elastic", "web"],
      ["/applications", "elastic"],
      ["/routes", "elastic.test"],
    ] as const) {
      await open(page, path);
      await expect(page.getByRole("row", { name: row }).first()).toContainText("Asleep");
    }
    await open(page, "/applications?show=problems");
    await expect(page.getByRole("row", { name: "elastic" })).toHaveCount(0);
    await open(page, SERVICE);
    await expect(page.getByRole("main")).toContainText("The next request or connection wakes it");
    await expect(wakeButton(page)).toHaveCount(0);
  });
});

test("the button wakes a service, which then sleeps again", async ({ page }) => {
  await open(page, `${SERVICE}/scaling`);
  await expect(page.getByRole("region", { name: "Rules" })).toContainText(/1 to 3.*1 requests\/s.*Sleeps after2s/);
  await expect(decisions(page, "Asleep")).toHaveCount(1);
  await wakeButton(page).click();
  await expect(decisions(page, "Asleep")).toHaveCount(2);
});

test("the charts show a surge, the replicas that it added, and the reason", async ({ page }) => {
  apply("10m");
  await open(page, `${SERVICE}/scaling`);
  await sendRequests(page, 40);
  await expect(decisions(page, /3 replicas: request rate is at \d+ % of the target/)).toHaveCount(1);
  const plot = (name: string) => page.getByRole("figure", { name }).getByRole("img");
  await expect(plot("Requests")).toHaveAccessibleName(/Requests: [^:]*peak [1-9].*Target: latest 3\/s/);
  await expect(plot("Replicas")).toHaveAccessibleName(/latest 3,/);
  await expectAccessible(page);

  // The cursor selects the decision that applied at its time.
  const replicas = page.getByRole("figure", { name: "Replicas" });
  await expect(replicas).toContainText("3 replicas: request rate");
  for (let step = 0; step < 6; step++) await plot("Replicas").press("ArrowLeft");
  await expect(replicas).not.toContainText("3 replicas: request rate");
});
