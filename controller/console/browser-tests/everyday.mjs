// An administrator takes a volume through its life; a viewer and a tenant are confined to their roles.
import assert from "node:assert/strict";
import { act, adminToken, fill, logIn, sees, shell, withBrowser } from "./harness.mjs";

const SCRIPT = `<script>alert(1)</script><img src=x onerror="alert(2)">`;

async function createAttachAndSnapshot(page) {
  await page.getByRole("link", { name: "Create volume" }).click();
  await fill(page, { Name: "db1", Size: "16 MiB", Replicas: "4" });
  await sees(page, "#preview .notice", "4 replicas");
  await fill(page, { Replicas: "2" });
  await sees(page, "#preview .command", "storctl volume create db1 '16 MiB' --replicas 2");
  assert.equal(await page.locator("#preview .badge", { hasText: "yes" }).count(), 2);
  assert.equal(shell("storctl volume list -o name"), "", "a preview must not create the volume");
  await page.getByRole("button", { name: "Create volume" }).click();
  await sees(page, "h1", "db1 healthy");

  await act(page, "Attach", { Node: "k1", Transport: "socket" });
  await sees(page, ".diagram .above", "k1 attached");
  await act(page, "Take snapshot", { Name: "first" });
  await sees(page, "tr", /first\s*ready/);
  await act(page, "Set properties", { Properties: `note=${SCRIPT}` });
  await sees(page, "dd .chip", `note=${SCRIPT}`);
  assert.equal(await page.locator("main :is(script, img)").count(), 0);
}

/** Posts a form as the page's own script could, and returns the status. */
async function post(page, action, values) {
  const csrf = await page.locator("[name=csrf]").first().inputValue();
  const send = async ([url, body]) => (await fetch(url, { method: "POST", body: new URLSearchParams(body) })).status;
  return page.evaluate(send, [`/ui/actions/${action}`, { csrf, ...values }]);
}

async function viewerChangesNothing(page) {
  await page.goto("/ui/volumes/db1");
  await sees(page, "h1", "db1");
  assert.equal(await page.locator("a[href^='/ui/actions']").count(), 0);
  assert.equal(await post(page, "volume-detach", { volume: "db1", node: "k1" }), 403);
  assert.equal((await page.goto("/ui/tokens")).status(), 403);
}

async function tenantSeesOnlyItsOwn(page) {
  await page.goto("/ui/volumes");
  assert.deepEqual(await page.locator("tbody tr td:first-child").allInnerTexts(), ["a.mine"]);
  for (const volume of ["b.theirs", "db1"]) {
    assert.equal((await page.goto(`/ui/volumes/${volume}`)).status(), 404);
    assert.equal(await post(page, "volume-delete", { volume, confirm: volume }), 404);
  }
  assert.equal((await page.goto("/ui/events")).status(), 403);
  assert.equal((await page.goto("/ui/volumes/a.mine")).status(), 200);
  // Revoking the token ends the session that is open.
  shell("storctl token delete a --yes");
  await page.getByLabel("API token").waitFor();
}

async function detachAndDelete(page) {
  await page.goto("/ui/volumes");
  await page.getByRole("searchbox").fill("note=<script>");
  await sees(page, ".pager", "1–1 of 1");
  await page.getByRole("link", { name: "db1" }).click();
  await act(page, "Detach");
  await sees(page, ".diagram", "Not attached");
  await act(page, "Delete", { "To confirm": "first" }, page.locator("tbody"));
  await sees(page, ".empty", "No snapshots");
  await act(page, "Delete", { "To confirm": "db2" });
  await sees(page, ".notice", "Nothing was changed");
  await fill(page, { "To confirm": "db1" });
  await page.keyboard.press("Enter");
  await sees(page, ".pager", "1–2 of 2");
  assert.equal(shell("storctl volume list -o name"), "a.mine\nb.theirs");
  await page.getByRole("link", { name: "Audit log" }).click();
  await sees(page, "tr", /127\.0\.0\.1\s*trash-volume db1\s*done/);
}

await withBrowser(async (open) => {
  const admin = await logIn(await open(), adminToken);
  const [cookie] = await admin.context().cookies();
  assert.ok(cookie.httpOnly && cookie.secure && cookie.sameSite === "Strict");
  await createAttachAndSnapshot(admin);

  shell("for t in a b; do storctl tenant create $t; done");
  shell("storctl volume create a.mine 1Mi --tenant a && storctl volume create b.theirs 1Mi --tenant b");
  await viewerChangesNothing(await logIn(await open(), shell("storctl token create v --role viewer")));
  await tenantSeesOnlyItsOwn(await logIn(await open(), shell("storctl tenant token a")));

  await detachAndDelete(admin);
  await admin.getByRole("button", { name: "Log out" }).click();
  await admin.getByLabel("API token").waitFor();
  assert.deepEqual(await admin.context().cookies(), []);

  // The link that quickstart printed logs in once.
  await admin.goto(process.env.STOR_TEST_LOGIN_LINK);
  await sees(admin, "h1", "Overview");
  assert.equal((await (await open()).goto(process.env.STOR_TEST_LOGIN_LINK)).status(), 403);
});
