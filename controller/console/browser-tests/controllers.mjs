// When its controller dies, a page links to the same page on the others.
import assert from "node:assert/strict";
import { adminToken, follow, inspect, kill, logIn, sees, shell, start, withBrowser } from "./harness.mjs";

await withBrowser(async (open) => {
  const page = await logIn(await open(), adminToken);
  shell("storctl controller transfer-leader c2");
  await page.goto("/ui/nodes", { waitUntil: "networkidle" });
  kill("c1");
  await sees(page, "#connection", "open another controller");
  assert.deepEqual(await page.locator("#connection a").allInnerTexts(), ["c2", "c3"]);
  await inspect(page, "controller-lost");
  await follow(page, "c2");
  await page.getByLabel("API token").fill(adminToken);
  await page.keyboard.press("Enter");
  await sees(page, "h1", "Nodes");
  start("c1");
});
