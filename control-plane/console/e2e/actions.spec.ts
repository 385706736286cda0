// Acts on an application, its secrets and its volume, and on a user. The CLI confirms each effect.

import type { Locator, Page } from "@playwright/test";
import { env, expect, expectAccessible, gantry, logIn, open, test, usable } from "./fixtures";

const button = (scope: Page | Locator, name: string) => scope.getByRole("button", { name, exact: true });
const dialog = (page: Page) => page.getByRole("dialog").last();
const row = (page: Page, text: string) => page.locator("tbody").getByRole("row").filter({ hasText: text });

/** Submits the open dialog, and waits until it has closed. */
async function submit(page: Page, label: string): Promise<void> {
  await button(dialog(page), label).click();
  await expect(page.getByRole("dialog")).toHaveCount(0);
}

/** Runs a script in a replica, and returns its output or the error. */
function shell(service: string, script: string): string {
  try {
    return gantry(["exec", service, "sh", "-c", script]).trim();
  } catch (error) {
    return String(error);
  }
}

/** Prints when the container's first process started, in clock ticks since the boot. */
const START_TIME = "cut -d ' ' -f 22 /proc/1/stat";

const sleeper = (rest: object) => ({
  image: env("CONSOLE_IMAGE"),
  command: ["sleep", "600"],
  stop_grace_period: "0s",
  deploy: { update_config: { monitor: "0s" }, rollback_config: { monitor: "0s" } },
  ...rest,
});

const apply = (project: object) => gantry(["apply", "--wait", "-f", "-"], JSON.stringify(project));

function applyShop(name: string, version: string): void {
  const environment = { VERSION: version };
  const services = {
    db: sleeper({ volumes: ["data:/data"] }),
    web: sleeper({ environment, depends_on: ["db"] }),
    worker: sleeper({ environment }),
  };
  apply({ name, services, volumes: { data: {} } });
}

test("an application is stopped, started and restarted", async ({ page }) => {
  applyShop("acted", "2");
  const header = page.locator(".page-header");
  await open(page, "/applications/acted");

  await button(header, "Stop").click();
  await expect(dialog(page).getByRole("listitem")).toHaveText(["db", "web", "worker"]);
  await expectAccessible(page);
  await submit(page, "Stop");
  await expect(row(page, "Stopped")).toHaveCount(3);

  await test.step("a service starts with its dependencies", async () => {
    await open(page, "/applications/acted/web");
    await button(header, "Start").click();
    await expect(dialog(page).getByRole("listitem")).toHaveText(["db", "web"]);
    await submit(page, "Start");
    await expect.poll(() => shell("acted/web", `echo $VERSION; ${START_TIME} > /old`)).toBe("2");
  });

  await open(page, "/applications/acted");
  await button(header, "Restart").click();
  await submit(page, "Restart");
  // A restart keeps the container's files.
  await expect.poll(() => shell("acted/web", `[ $(${START_TIME}) -gt $(cat /old) ] && echo new`)).toBe("new");
  await expect.poll(() => shell("acted/worker", "echo started")).toBe("started");
  gantry(["delete", "-n", "acted", "--all", "--volumes"]);
});

test("an application is scaled and rolled back", async ({ page }) => {
  applyShop("undone", "1");
  applyShop("undone", "2");
  await open(page, "/applications/undone");
  await button(page, "Scale").click();
  await dialog(page).getByLabel("worker").fill("2");
  await submit(page, "Scale");
  await expect(row(page, "worker")).toContainText("2/2");

  await button(page, "Roll back to 1").click();
  await expect(dialog(page)).toContainText("VERSION");
  applyShop("undone", "3");
  await button(dialog(page), "Roll back").click();
  await expect(dialog(page).getByRole("alert"), "the preview is out of date").toContainText("release");
  await button(dialog(page), "Cancel").click();
  await button(page, "Roll back to 1").click();
  await submit(page, "Roll back");
  await expect(page.getByRole("region", { name: "Releases" })).toContainText(/Release 4.*Rollback to 1.*alice/);
  for (const service of ["web", "worker"])
    await expect.poll(() => shell(`undone/${service}`, "echo $VERSION")).toBe("1");
  gantry(["delete", "-n", "undone", "--all", "--volumes"]);
});

test("an application is deleted with its volume, which is then undeleted", async ({ page }) => {
  applyShop("doomed", "1");
  shell("doomed/db", "echo precious > /data/file");
  await open(page, "/applications/doomed");
  await button(page, "Delete").click();
  await expect(dialog(page)).toContainText("Its volumes are kept");
  await dialog(page).getByLabel("Also delete its volumes").check();
  await expect(dialog(page).getByRole("list", { name: "Deleted volumes" })).toContainText("doomed_data");
  await expect(button(dialog(page), "Delete")).toBeDisabled();
  await dialog(page).getByLabel("Type doomed to confirm").fill("doomed");
  await expectAccessible(page);
  await submit(page, "Delete");
  await expect.poll(() => gantry(["volume", "ls", "--deleted"])).toContain("doomed_data");
  await expect.poll(() => gantry(["volume", "ls"])).not.toContain("doomed_data");

  await open(page, "/volumes?state=deleted");
  await button(row(page, "doomed_data"), "Undelete").click();
  await submit(page, "Undelete");
  await expect(row(page, "doomed_data")).toHaveCount(0);
  applyShop("doomed", "1");
  expect(shell("doomed/db", "cat /data/file")).toBe("precious");
  gantry(["delete", "-n", "doomed", "--all", "--volumes"]);
});

test("a secret is created and rotated, and a config is edited", async ({ page }) => {
  await open(page, "/secrets?namespace=rotated");
  await button(page, "Create a secret").click();
  await dialog(page).getByLabel("Name", { exact: true }).fill("password");
  await dialog(page).getByLabel("Value").fill("first");
  await expectAccessible(page);
  await submit(page, "Create");
  apply({
    name: "rotated",
    services: { web: sleeper({ secrets: ["password"], configs: ["motd"] }) },
    secrets: { password: { external: true } },
    configs: { motd: { content: "hello" } },
  });
  expect(shell("rotated/web", "cat /run/secrets/password")).toBe("first");

  await button(row(page, "password"), "Rotate").click();
  await expect(dialog(page).getByLabel("Value")).toBeEmpty();
  const file = { name: "password", mimeType: "application/octet-stream", buffer: Buffer.from([0xff, 0x0d, 0x0a]) };
  await dialog(page).getByLabel("File").setInputFiles(file);
  await submit(page, "Rotate");
  await expect.poll(() => shell("rotated/web", "od -An -tx1 /run/secrets/password")).toBe("ff 0d 0a");
  await button(row(page, "password"), "Delete").click();
  await button(dialog(page), "Delete").click();
  await expect(dialog(page).getByRole("alert")).toContainText("is in use by");

  await open(page, "/configs?namespace=rotated");
  await button(row(page, "motd"), "Edit").click();
  await expect(dialog(page).getByLabel("Value")).toHaveValue("hello");
  await dialog(page).getByLabel("Value").fill("goodbye");
  await submit(page, "Save");
  await expect.poll(() => shell("rotated/web", "cat /motd")).toBe("goodbye");
  gantry(["delete", "-n", "rotated", "--all"]);
});

test("a volume is backed up and restored, and the restore is undone", async ({ page }) => {
  gantry(["secret", "create", "saved/backup", "-"], "RESTIC_PASSWORD=password");
  apply({
    name: "saved",
    services: { db: sleeper({ volumes: ["data:/data"] }) },
    volumes: { data: { "x-gantry": { backup: { to: "/srv/backups", secret: "backup" } } } },
    secrets: { backup: { external: true } },
  });
  shell("saved/db", "echo before > /data/file");
  await open(page, "/volumes?namespace=saved");
  await button(page, "Back up").click();
  await submit(page, "Back up");
  shell("saved/db", "echo after > /data/file");

  await button(page, "Restore").click();
  await expect(dialog(page).getByLabel("Snapshot")).toContainText("1 file");
  await submit(page, "Replace the data");
  await expect(page.getByText(/^Restored .* on /)).toBeVisible();
  await expect.poll(() => shell("saved/db", "cat /data/file")).toBe("before");

  await expect.poll(() => gantry(["volume", "ls", "--deleted"])).toContain("saved_data");
  await expect(row(page, "saved_data")).toContainText("Bound");
  await open(page, "/volumes?state=deleted");
  await button(row(page, "saved_data"), "Use this copy").click();
  await submit(page, "Replace the data");
  await expect.poll(() => shell("saved/db", "cat /data/file")).toBe("after");
  gantry(["delete", "-n", "saved", "--all", "--volumes", "--now"]);
});

test("the next step of a paused rollout is a button", async ({ page }) => {
  const project = (command: string[]) => ({
    name: "stuck",
    services: { web: sleeper({ command, deploy: { update_config: { failure_action: "pause" } } }) },
  });
  apply(project(["sleep", "600"]));
  expect(() => apply(project(["false"]))).toThrow();
  await open(page, "/");
  await page
    .getByRole("region", { name: "Needs attention" })
    .getByRole("button", { name: /^(Abort|Roll back)/ })
    .first()
    .click();
  await dialog(page)
    .getByRole("button", { name: /^(Abort|Roll back)$/ })
    .click();
  await expect.poll(() => shell("stuck/web", "echo serving")).toBe("serving");
  await expect.poll(() => gantry(["service", "inspect", "stuck/web", "-o", "json"])).toContain('"600"');
  gantry(["delete", "-n", "stuck", "--all"]);
});

test("a user is added, gets a token and another role, and is deleted", async ({ page }) => {
  await open(page, "/users");
  await button(page, "Add a user").click();
  await dialog(page).getByLabel("Name", { exact: true }).fill("nora");
  await dialog(page).getByLabel("Role").fill("eddit");
  await dialog(page).getByLabel("In the namespace").fill("team");
  await button(dialog(page), "Add").click();
  await expect(dialog(page).getByRole("alert")).toContainText("does not exist");
  await dialog(page).getByLabel("Role").fill("edit");
  await button(dialog(page), "Add").click();
  await button(dialog(page), "Create").click();
  const token = await dialog(page).locator(".token").innerText();
  await submit(page, "Close");
  const whoAmI = async () =>
    (
      await page.request.post("/gantry.api.v1.Access/WhoAmI", {
        headers: { authorization: `Bearer ${token}`, "content-type": "application/grpc-web" },
        data: Buffer.alloc(5),
      })
    ).text();
  expect(await whoAmI()).toContain("nora");

  await button(row(page, "nora"), "Roles").click();
  await dialog(page).getByLabel("edit in team").uncheck();
  await dialog(page).getByLabel("Add a role").fill("view");
  await expectAccessible(page);
  await submit(page, "Save");
  expect(gantry(["user", "ls"])).toMatch(/nora +view /);

  await button(row(page, "nora"), "Tokens").click();
  await button(dialog(page), "Revoke").click();
  await button(dialog(page), "Revoke").click();
  await expect(page.getByText("This user has no bearer tokens")).toBeVisible();
  await submit(page, "Close");
  await expect.poll(whoAmI).not.toContain("nora");

  await button(row(page, "nora"), "Delete").click();
  await submit(page, "Delete");
  await expect(row(page, "nora")).toHaveCount(0);
});

test.describe("a viewer", () => {
  test.use({ user: "viewer" });

  test("sees releases, and is offered no action", async ({ page }) => {
    applyShop("watched", "1");
    applyShop("watched", "2");
    const actions = page.getByRole("button", {
      name: /^(Start|Stop|Restart|Scale|Roll back|Delete|Create|Edit|Back up|Restore)/,
    });
    for (const path of ["/configs", "/volumes", "/applications/watched/web", "/applications/watched"]) {
      await open(page, path);
      await expect(actions).toHaveCount(0);
    }
    await expect(page.getByRole("region", { name: "Releases" })).toContainText("Release 2");
    await expect(actions).toHaveCount(0);
    gantry(["delete", "-n", "watched", "--all", "--volumes"]);
  });
});

test.describe("an editor of one namespace", () => {
  test.use({ user: "anonymous" });

  test("deletes the application, but is not offered its volumes", async ({ page }) => {
    applyShop("owned", "1");
    gantry(["user", "add", "olga", "--role", "edit", "-n", "owned"]);
    await page.goto("/ui/");
    await logIn(page, gantry(["user", "token", "olga"]).trim());
    await usable(page);
    await open(page, "/volumes");
    await expect(row(page, "owned_data")).toBeVisible();
    await expect(button(page, "Deleted")).toHaveCount(0);
    await open(page, "/secrets");
    await button(page, "Create a secret").click();
    await expect(dialog(page).getByLabel("Namespace")).toHaveValue("owned");
    await open(page, "/applications/owned");
    await button(page, "Delete").click();
    await expect(dialog(page)).toContainText("Its volumes are kept");
    await expect(dialog(page).getByRole("checkbox")).toHaveCount(0);
    await submit(page, "Delete");
    await expect.poll(() => gantry(["volume", "ls", "-n", "owned"])).toContain("retained");
    gantry(["user", "rm", "olga"]);
  });
});
