// Views and edits Kubernetes objects as YAML.

import type { Page } from "@playwright/test";
import { expect, expectAccessible, gantry, open, test } from "./fixtures";

const properties = { color: { type: "string", enum: ["blue", "green", "red"] }, size: { type: "string" } };
const DEFINITION = {
  apiVersion: "apiextensions.k8s.io/v1",
  kind: "CustomResourceDefinition",
  metadata: { name: "widgets.example.com" },
  spec: {
    group: "example.com",
    scope: "Namespaced",
    names: { kind: "Widget", plural: "widgets" },
    versions: [
      { name: "v1", served: true, storage: true, schema: { openAPIV3Schema: { type: "object", properties } } },
    ],
  },
};

const metadata = { name: "first", namespace: "objects" };
const apply = (object: object) => gantry(["apply", "-f", "-"], JSON.stringify(object));
const applyWidget = (color: string, size: string) =>
  apply({ apiVersion: "example.com/v1", kind: "Widget", metadata, color, size });
const address = (type: string) => `/objects/yaml?type=${type}&namespace=objects&name=first`;

async function setColor(page: Page, color: string): Promise<void> {
  await page.locator(".cm-line", { hasText: /^color: / }).click();
  await page.keyboard.press("End");
  await page.keyboard.press("Shift+Home");
  await page.keyboard.insertText(`color: ${color}`);
  await page.getByRole("button", { name: "Review changes" }).click();
}

test.beforeAll(() => {
  apply(DEFINITION);
  apply({ apiVersion: "v1", kind: "Namespace", metadata: { name: "objects" } });
  apply({ apiVersion: "v1", kind: "ConfigMap", metadata, data: { mode: "plain" } });
  apply({ apiVersion: "v1", kind: "Secret", metadata, stringData: { password: "hunter2" } });
  applyWidget("blue", "small");
});

test("a custom resource is edited, and only a change of the same field conflicts", async ({ page }) => {
  const [yaml, review] = [page.getByRole("region", { name: "YAML" }), page.getByRole("region", { name: "Review" })];
  await open(page, "/objects");
  await page.getByLabel("Kind").selectOption({ label: "Widget" });
  await expectAccessible(page);
  await page.getByRole("link", { name: "first" }).click();
  await page.getByRole("button", { name: "Edit" }).click();
  await setColor(page, "pink");
  await expect(review).toContainText('Unsupported value: "pink"');

  applyWidget("blue", "large");
  await setColor(page, "green");
  await expect(review).toContainText("color: blue → green");
  await expectAccessible(page);
  await page.getByRole("button", { name: "Save" }).click();
  await expect(yaml).toContainText("size: large");
  await expect(yaml).toContainText("color: green");

  await page.getByRole("button", { name: "Edit" }).click();
  applyWidget("red", "large");
  await setColor(page, "blue");
  await expect(review).toContainText("color was changed by someone else");
  await page.getByRole("button", { name: "Discard" }).click();
  await expect(yaml).toContainText("color: red");
});

test.describe("a viewer", () => {
  test.use({ user: "viewer" });

  test("reads objects other than secrets, and cannot edit them", async ({ page }) => {
    await open(page, address("v1/configmaps"));
    await expect(page.getByRole("region", { name: "YAML" })).toContainText("mode: plain");
    await expect(page.getByRole("button", { name: "Edit" })).toHaveCount(0);
    await open(page, address("v1/secrets"));
    await page.getByRole("button", { name: "Show the secret" }).click();
    await expect(page.getByRole("alert")).toContainText("You do not have access");
  });
});
