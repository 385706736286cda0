// Runs e2e/ in the system's Chromium, against the cluster that tests/tests/black_box/console starts.

import { execFileSync } from "node:child_process";
import { defineConfig } from "@playwright/test";

const chromium = process.env.CHROMIUM ?? execFileSync("which", ["chromium"], { encoding: "utf8" }).trim();

export default defineConfig({
  testDir: "e2e",
  // The specs share one cluster.
  workers: 1,
  forbidOnly: true,
  reporter: "list",
  timeout: 90_000,
  expect: { timeout: 20_000 },
  use: {
    baseURL: process.env.CONSOLE_URL,
    viewport: { width: 1360, height: 860 },
    contextOptions: { reducedMotion: "reduce" },
    screenshot: "only-on-failure",
    launchOptions: { executablePath: chromium },
  },
  // Projects run in this order. The cluster does not get its leader back.
  projects: [
    { name: "views", testIgnore: "leader.spec.ts" },
    { name: "failover", testMatch: "leader.spec.ts" },
  ],
});
