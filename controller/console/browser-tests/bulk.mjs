// Actions on several volumes: the selection, the confirmation, and a result for each volume.
import assert from "node:assert/strict";
import { adminToken, directory, fill, follow, inspect, json, logIn, press, sees, shell, withBrowser } from "./harness.mjs";

const BOTH = ["db1", "db2"];
const shown = (read) => BOTH.map((name) => read(json(`volume show ${name}`)));

async function select(page, names) {
  await page.goto("/ui/volumes");
  for (const name of names) await page.locator(`[form=selection][value=${name}]`).check();
}

async function actOnBoth(page, label, values = {}) {
  await select(page, BOTH);
  await press(page, label);
  await sees(page, "h1", "2 volumes");
  await fill(page, values);
  await press(page, label);
  await sees(page, "h1", "2 of 2 accepted");
}

async function selectionFollowsTheNames(page) {
  await select(page, []);
  await page.locator("#selection button:disabled", { hasText: "Back up" }).waitFor();
  await select(page, BOTH);
  // The new volume moves every row down.
  shell("storctl volume create a 1Mi");
  await sees(page, ".pager", "of 4");
  assert.deepEqual(await page.locator("td :checked").evaluateAll((all) => all.map((box) => box.value).sort()), BOTH);
  await sees(page, "tr", /shop\/data db1\s*healthy\s*16.0 MiB\s*[\d.]+ (Ki)?B/);
  await inspect(page, "bulk-selection");
  await page.getByLabel("Select all").check();
  await sees(page, "output", "4 selected");
  await page.getByRole("searchbox").fill("shop/data");
  await sees(page, "output", "1 selected");
}

async function changeBoth(page) {
  shell("storctl volume set db2 --bandwidth 1Gi");
  await actOnBoth(page, "Set limits", { IOPS: "500" });
  assert.deepEqual(shown((volume) => volume.limits), [{ iops: 500 }, { iops: 500, bytes_per_second: 2 ** 30 }]);
  await actOnBoth(page, "Set properties", { Properties: "tier=db" });
  assert.deepEqual(shown((volume) => Object.keys(volume.properties).length), [3, 1]);
  await actOnBoth(page, "Set class", { Class: "gold" });
  assert.deepEqual(shown((volume) => volume.class), ["gold", "gold"]);
  for (const [label, values, state] of [["Attach", { Transport: "socket" }, "k1 attached"], ["Scrub", null, "complete, 0"], ["Detach", {}, "Not attached"]]) {
    await actOnBoth(page, label, values ? { Node: "k1", ...values } : {});
    for (const name of BOTH) {
      await page.goto(`/ui/volumes/${name}`);
      await sees(page, ".card", state);
    }
  }
  await actOnBoth(page, "Take snapshot", { Name: "one" });
  await follow(page, "Snapshots");
  await sees(page, "tbody", /shop\/data db1\s*one\s*ready.*db2\s*one\s*ready.*[\d.]+ (Ki)?B\s*16.0 MiB/s);
  await actOnBoth(page, "Back up", { Name: "one", Remote: "nas" });
  await follow(page, "Backups");
  for (const name of BOTH) await sees(page, "tr", new RegExp(`${name}@one.*done`, "s"));
  await actOnBoth(page, "Protect");
  assert.deepEqual(shown((volume) => volume.protected), [true, true]);
  await actOnBoth(page, "Lift protection");
}

async function deleteDespiteOneRefusal(page) {
  shell("storctl volume set a --protect");
  await select(page, ["a", ...BOTH]);
  await press(page, "Delete");
  await sees(page, "#preview li", /refused.*db1.*snapshot/s);
  await sees(page, "#preview", /In this form, --snapshots is “Also delete/);
  assert.deepEqual(await page.locator("form .chip").allTextContents(), ["a", ...BOTH]);
  await fill(page, { "Also delete": true, "To confirm": "db1" });
  await sees(page, ".command", "storctl volume delete db2 --snapshots");
  await sees(page, "#preview .sum", "2 to delete, 1 refused");
  await inspect(page, "bulk-form");
  await press(page, "Delete");
  await sees(page, ".notice", "Nothing was changed");
  assert.deepEqual(shown((volume) => volume.state), ["healthy", "healthy"]);
  await fill(page, { "To confirm": "3 volumes" });
  await press(page, "Delete");
  await sees(page, "h1", "2 of 3 accepted");
  await sees(page, ".results", /^refused a.*protected.*accepted shop\/data db1\s*accepted db2$/s);
  await inspect(page, "bulk-result");
  await follow(page, "Done");
  await sees(page, ".pager", "of 2");
  assert.equal(shell("storctl volume list -o name"), "a\nother");
}

await withBrowser(async (open) => {
  shell(`set -e; for name in db1 db2 other; do storctl volume create $name 16Mi; done
    storctl volume set db1 --property kubernetes/namespace=shop,kubernetes/claim=data
    storctl class create gold; storctl remote create nas 'file://${directory}/nas'`);
  const page = await logIn(await open(), adminToken);
  await selectionFollowsTheNames(page);
  await changeBoth(page);
  await deleteDespiteOneRefusal(page);
});
