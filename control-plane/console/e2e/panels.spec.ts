// What panels show of a broken application: its problems, its graph, its logs and its variables.

import { env, expect, gantry, open, test } from "./fixtures";

const apply = (manifest: object, ...flags: string[]) =>
  gantry(["apply", ...flags, "-f", "-"], JSON.stringify(manifest));
const remove = (namespace: string) => void gantry(["delete", "-n", namespace, "--all"]);

test("a route that leads nowhere needs attention", async ({ page }) => {
  const backend = { service: { name: "gone", port: { number: 80 } } };
  const rules = [{ host: "gone.test", http: { paths: [{ path: "/", pathType: "Prefix", backend }] } }];
  const ingress = { apiVersion: "networking.k8s.io/v1", kind: "Ingress", metadata: { name: "site" }, spec: { rules } };
  apply(ingress);
  const problems = page.getByRole("region", { name: "Needs attention" });
  await expect(problems).toContainText("gone.test/: frontend default/gone does not exist");
  await problems.getByRole("link", { name: "Route default/site" }).click();
  await expect(page.getByRole("row", { name: /gone\.test/ })).toContainText("Broken");
  gantry(["delete", "-f", "-"], JSON.stringify(ingress));
});

test("a long chain of dependencies fits its panel at every width", async ({ page }) => {
  const link = (index: number) => ({
    image: env("CONSOLE_IMAGE"),
    scale: 0,
    depends_on: index > 0 ? [`s${index - 1}`] : [],
  });
  apply({
    name: "chain",
    services: Object.fromEntries(Array.from({ length: 8 }, (_, index) => [`s${index}`, link(index)])),
  });
  await open(page, "/applications/chain");
  const panel = page.getByRole("region", { name: "Dependencies" });
  const countInside = (element: Element) => {
    const outer = element.getBoundingClientRect();
    const boxes = [...element.querySelectorAll("a")].map((one) => one.getBoundingClientRect());
    return boxes.filter(
      ({ left, right, bottom }) => left >= outer.left && right <= outer.right && bottom <= outer.bottom,
    ).length;
  };
  for (const width of [1900, 1360, 800, 360]) {
    await page.setViewportSize({ width, height: 860 });
    await expect.poll(() => panel.evaluate(countInside)).toBe(8);
  }
  remove("chain");
});

test.describe("a viewer", () => {
  test.use({ user: "viewer" });

  test("distinguishes a failed replica from its predecessor, and sees no value of a variable", async ({ page }) => {
    const release = (script: string) => ({
      image: env("CONSOLE_IMAGE"),
      command: ["sh", "-c", script],
      environment: { PASSWORD: "${PANELS_PASSWORD}", MODE: "public" },
      restart: "unless-stopped",
      stop_grace_period: "0s",
      healthcheck: { test: "test -e /tmp/ready", interval: "500ms" },
      deploy: { update_config: { order: "start-first", monitor: "1ms" } },
    });
    process.env.PANELS_PASSWORD = "hunter2";
    apply({ name: "release", services: { web: release("echo serving; touch /tmp/ready; exec sleep 600") } }, "--wait");
    apply({ name: "release", services: { web: release("echo KeyError; sleep 1; exit 3") } });

    await open(page, "/applications/release/web/logs");
    const writer = (text: string) => page.locator(".log-line", { hasText: text }).first().locator(".log-replica");
    await expect(writer("KeyError")).toContainText("web.1 rev 2");
    await expect(writer("serving")).toHaveText("web.1 rev 1");
    expect(await writer("KeyError").getAttribute("style")).not.toBe(await writer("serving").getAttribute("style"));
    await page.getByRole("button", { name: "Show only its log" }).click();
    await expect(page.getByRole("log")).not.toContainText("serving");
    await expect(page.getByRole("log")).toContainText("KeyError");

    await open(page, "/applications/release/web/history?to=1");
    await expect(page.getByRole("main")).toContainText(/MODE: public.*PASSWORD: .?<hidden>/s);
    await expect(page.getByRole("main")).not.toContainText("hunter2");
    remove("release");
  });
});
