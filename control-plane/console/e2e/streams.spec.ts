// Reads the logs of real replicas, and types in their terminals.

import { readFile } from "node:fs/promises";
import type { Page } from "@playwright/test";
import { env, expect, expectAccessible, gantry, open, test } from "./fixtures";

const HOSTILE = "<img src=x onerror=alert(1)><b>bold</b>";
const SERVICE = "/applications/streams/talker";

const script = `echo '${HOSTILE}'; printf '\\033[31mred\\033[0m needle\\n'; echo same; echo same; exec sleep 600`;
const talker = () => ({
  image: env("CONSOLE_IMAGE"),
  command: ["sh", "-c", script],
  stop_grace_period: "0s",
  healthcheck: { test: "true", interval: "500ms" },
  deploy: { replicas: 2, update_config: { monitor: "1ms" } },
});

/** Sends the output of a command to the log of the first replica. */
const print = (command: string) => gantry(["exec", "streams/talker.1", "sh", "-c", `(${command}) >/proc/1/fd/1`]);

function setHidden(page: Page, value: boolean): Promise<void> {
  return page.evaluate((value) => {
    Object.defineProperty(document, "hidden", { value, configurable: true });
    document.dispatchEvent(new Event("visibilitychange"));
  }, value);
}

test.beforeAll(
  () =>
    void gantry(["apply", "--wait", "-f", "-"], JSON.stringify({ name: "streams", services: { talker: talker() } })),
);
test.afterAll(() => void gantry(["delete", "-n", "streams", "--all"]));

test("logs are shown as text, searched, resumed and bounded", async ({ page }) => {
  const [log, panel] = [page.getByRole("log"), page.getByRole("region", { name: "Logs" })];
  await open(page, `${SERVICE}/logs`);
  await expect(log.getByText(HOSTILE)).toHaveCount(2);
  await expect(log.locator("img, b")).toHaveCount(0);
  await expect(log.locator(".ansi-red")).toHaveText(["red", "red"]);
  await expect(log.getByText("talker.2")).toHaveCount(4);

  await page.getByLabel("Search the log").fill("D NEEDLE");
  await expect(log.locator("mark")).toHaveText(["d", " needle", "d", " needle"]);
  await page.reload();
  await expect(panel).toContainText("2 of 8 lines");
  await expectAccessible(page);
  await log.getByRole("button", { name: "Show in context" }).first().click();
  await expect(log.locator(".log-line")).toHaveCount(8);
  await page.getByRole("button", { name: "Follow" }).click();

  // A hidden tab closes its stream, and the next one repeats the last seconds.
  await setHidden(page, true);
  print("echo meanwhile");
  await setHidden(page, false);
  await expect(log.getByText("meanwhile")).toBeVisible();
  await expect(log.locator(".log-line")).toHaveCount(9);

  print("head -c 500000 /dev/zero | tr '\\0' x; seq 10500; echo the end");
  await expect(log.getByText("the end")).toBeInViewport();
  await expect(panel).toContainText("10,000 lines");
  expect(await log.locator(".log-line").count()).toBeLessThan(100);

  const download = page.waitForEvent("download");
  await page.getByRole("button", { name: "Download the log" }).click();
  const file = await readFile(await (await download).path(), "utf8");
  expect(file).toContain(`talker.2 ${HOSTILE}\n`);
  expect(file.includes(`talker.1 ${"x".repeat(500_000)}1\n`), "the long line is whole").toBe(true);
});

test("the terminal runs a shell, follows the window, and reports the exit code", async ({ page }) => {
  const panel = page.getByRole("region", { name: "Terminal" });
  const [screen, input] = [panel.locator(".xterm-rows"), panel.getByLabel("Terminal input")];
  const run = async (command: string) => {
    await input.pressSequentially(command);
    await input.press("Enter");
  };
  await open(page, `${SERVICE}/terminal`);
  await expect(panel.getByRole("status")).toHaveText(["Connected"]);
  await run("printf '\\033[38;2;1;200;3m%s\\033[0m\\n' $((6*7))");
  await expect(screen.getByText("42", { exact: true })).toHaveCSS("color", "rgb(1, 200, 3)");
  await expectAccessible(page);

  const rows = screen.locator("> div");
  const before = await rows.count();
  await page.setViewportSize({ width: 1000, height: 600 });
  await expect(rows).not.toHaveCount(before);
  await run("echo size $(stty size)");
  await expect(screen).toContainText(`size ${await rows.count()} `);

  await run("exit 3");
  await expect(panel.getByRole("status")).toHaveText(["Exited with code 3"]);
  await input.press("Shift+Tab");
  await expect(page.getByRole("button", { name: "New session" })).toBeFocused();
  await page.getByLabel("Shell").selectOption("zsh");
  await expect(screen).toContainText("zsh: not found");
});

test.describe("a viewer", () => {
  test.use({ user: "viewer" });

  test("reads logs, and is offered no terminal", async ({ page }) => {
    await open(page, `${SERVICE}/logs?replica=talker.2`);
    await expect(page.getByRole("log").getByText(HOSTILE)).toHaveCount(1);
    await expect(page.getByRole("link", { name: "Terminal" })).toHaveCount(0);
    await open(page, `${SERVICE}/terminal`);
    await expect(page.getByLabel("Terminal input")).toHaveCount(0);
  });
});
