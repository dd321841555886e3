// A form that is open while its object's name passes to another one, and a form without a preview.
import assert from "node:assert/strict";
import { adminToken, directory, fill, follow, json, logIn, press, sees, shell, withBrowser } from "./harness.mjs";

const storctl = (...lines) => lines.forEach((line) => shell(`storctl ${line}`));

/** Opens a form, lets another user run the commands `meanwhile`, and submits it. */
async function submitLate(page, path, label, typed, meanwhile, scope = page) {
  await page.goto(path);
  await follow(scope, label);
  await fill(page, typed);
  await page.locator("button:enabled", { hasText: label }).waitFor();
  storctl(...meanwhile);
  await press(page, label);
  await sees(page, "main", "not confirmed");
}

await withBrowser(async (open) => {
  const page = await logIn(await open(), adminToken);
  storctl(`remote create r file://${directory}/remote`, "volume create u1 4Mi", "volume create u2 4Mi");

  // The preview is a refusal.
  storctl("volume attach u1 --node k1 --transport socket");
  const replace = ["volume detach u1", "volume rename u1 old", "volume rename u2 u1"];
  await submitLate(page, "/ui/volumes/u1", "Delete", { "To confirm": "u1" }, replace);
  assert.equal(json("volume list").items.length, 2);

  storctl("backup create u1@b", "snapshot delete u1@b --yes");
  const swap = ["volume rename u1 third", "volume rename old u1", "volume rename third old"];
  await submitLate(page, "/ui/backups/r", "Restore in place", { "To confirm": "overwrite" }, swap);
  assert.equal(json("snapshot list").items.length, 0);

  storctl(...swap);
  const again = ["backup delete u1@b --yes", "backup create u1@b"];
  await submitLate(page, "/ui/backups/r", "Delete", { "To confirm": "b" }, again, page.locator("tbody"));
  assert.equal(json("backup list").items.length, 1);

  await page.goto("/ui/volumes/u1");
  await follow(page, "Set replica count");
  await page.context().setOffline(true);
  await fill(page, { Replicas: "1" });
  await sees(page, "#preview", "No preview");
  assert.ok(await page.getByRole("button", { name: "Set replica count", exact: true }).isDisabled());
  await page.context().setOffline(false);
  await sees(page, "#preview", "only 1 of its 3");
});
