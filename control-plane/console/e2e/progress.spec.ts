// The progress of an image. This spec has a cluster of its own, in which h3 fetches an update over a slow link.

import { expect, open, test } from "./fixtures";

const PROGRESS = /node h3: fetching image \S+ [^,]+ of [^,]+, [^,]+ reused, [^,]+\/s, \S+ left/i;

test("a service shows the bytes, the rate and the time left of a fetch", async ({ page }) => {
  await open(page, "/applications/shop/db");
  await expect(page.getByRole("main")).toContainText(PROGRESS);
});
