// Edit forms, webhooks, sessions and the filters of the logs.
import assert from "node:assert/strict";
import { createHmac } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import { text } from "node:stream/consumers";
import { act, adminToken, directory, fill, follow, inspect, json, logIn, press, sees, shell, withBrowser } from "./harness.mjs";

/**
 * Opens a form and checks that it `shows` the current values. Another user then runs the command `meanwhile`.
 * The form's equivalent command must pass a dry run.
 */
async function edit(page, label, { shows = {}, meanwhile, enter, scope = page }) {
  await follow(scope, label);
  for (const [name, value] of Object.entries(shows)) {
    assert.equal(await page.getByLabel(new RegExp(`^${name}`)).inputValue(), value, name);
  }
  if (meanwhile) shell(`storctl ${meanwhile}`);
  await fill(page, enter);
  await page.locator("#preview .steps").waitFor({ state: "attached" });
  shell(`${await page.innerText(".command code")} --dry-run`);
  await press(page, label);
  await page.locator("#accepted").waitFor({ state: "attached" });
}

async function classesAndTenants(page) {
  shell("storctl class create gold --replicas 3 --tag ssd --spread zone --scrub-days 9 && storctl tenant create t --quota 1536Mi --volumes 5");
  await page.goto("/ui/classes");
  await act(page, "Change");
  await sees(page, ".notice", "Nothing was changed");
  await follow(page, "Cancel");
  await edit(page, "Change", {
    shows: { Replicas: "3", "Pool tags": "ssd", Spread: "zone", Days: "9" },
    meanwhile: "class set gold --replicas 2",
    enter: { "Pool tags": "", Spread: "", Days: "", Transport: "socket" },
  });
  await sees(page, "tr", /^gold\s*2\s*socket\s*0/);
  await page.goto("/ui/tenants");
  await edit(page, "Change", {
    shows: { "Total size": "1536Mi", "Number of volumes": "5" },
    meanwhile: "tenant set t --quota 2Gi",
    enter: { "Number of volumes": "", "Number of snapshots": "7" },
  });
  await sees(page, "tr", /of 2.0 GiB\s*0, no limit\s*0 of 7/);
  for (const [path, command] of [["classes", "class set gold"], ["tenants", "tenant set t"]]) {
    await page.goto(`/ui/${path}`);
    await edit(page, "Set ceiling", { meanwhile: `${command} --max-bandwidth 8Mi`, enter: { IOPS: "900" } });
    await sees(page, "td", "900 IOPS 8.0 MiB/s");
    await inspect(page, `edit-${path}`);
    await edit(page, "Set ceiling", { shows: { IOPS: "900", Bandwidth: "8Mi" }, enter: { Bandwidth: "" } });
    await sees(page, "td", /^900 IOPS\s*$/);
  }
}

/** The button waits for the preview of what was typed last. */
async function staleCount(page) {
  shell("storctl volume set db1 --min-in-sync 1");
  await follow(page, "Set replica count");
  await fill(page, { Replicas: "2" });
  await sees(page, "#preview", "only 2 of its 3");
  let release;
  const held = new Promise((resolve) => (release = resolve));
  await page.route("**/actions/volume-replicas", (route) => held.then(() => route.continue()), { times: 1 });
  await fill(page, { Replicas: "1" });
  assert.ok(await page.locator("form.action button.primary").isDisabled());
  release();
  await sees(page, "#preview", "only 1 of its 3");
  await page.locator("form.action button.primary:enabled").waitFor();
  await follow(page, "Cancel");
}

async function volume(page) {
  shell("storctl volume create db1 16Mi --replicas 2 && storctl volume set db1 --property a=1,b=2,c=3");
  await page.goto("/ui/volumes/db1");
  await edit(page, "Resize", { shows: { "New size": "16Mi" }, enter: { "New size": "+8Mi" } });
  await sees(page, "dd", /^24.0 MiB$/);
  await edit(page, "Set properties", {
    shows: { Properties: "a=1\nb=2\nc=3" },
    meanwhile: "volume set db1 --property a=9,d=4",
    enter: { Properties: "a=1\nc=5" },
  });
  assert.deepEqual(json("volume show db1").properties, { a: "9", c: "5", d: "4" });
  await edit(page, "Set limits", { meanwhile: "volume set db1 --bandwidth 1Gi", enter: { IOPS: "5000" } });
  await edit(page, "Set class", { enter: { Class: "gold" } });
  await sees(page, "dl", /gold.*5000 IOPS 1.0 GiB\/s\s*Limit with ceilings\s*900 IOPS/s);
  await edit(page, "Set minimum", { shows: { Minimum: "1" }, enter: { Minimum: "2" } });
  assert.equal(json("volume show db1").min_in_sync, 2);
  await edit(page, "Set replica count", { shows: { Replicas: "2" }, enter: { Replicas: "3" } });
  await sees(page, ".below", /(in sync.*){3}/s);
  await inspect(page, "edit-volume");
  await staleCount(page);
  await edit(page, "Set checksums", { shows: { Checksums: "on" }, enter: { Checksums: "off" } });
  await sees(page, "dl", /Checksums\s*off/);
  shell("storctl snapshot create db1@last");
  await act(page, "Delete volume, keep snapshots", { "To confirm": "db1" });
  await sees(page, "tr", /db1\s*last\s*ready/);
  assert.ok(json("volume show db1").retired);
}

async function nodesAndBackups(page) {
  await page.goto("/ui/nodes/s1");
  await edit(page, "Change", { shows: { Host: json("node show s1").address }, enter: { Properties: "rack=r1" } });
  await sees(page, "dd .chip", "rack=r1");
  const scope = page.locator("tbody");
  await edit(page, "Change", { scope, enter: { Tags: "fast, ssd", Overprovisioning: "2.5" } });
  await edit(page, "Change", { scope, shows: { Tags: "fast,ssd", Overprovisioning: "2.5" }, enter: { Tags: "" } });
  assert.equal(await page.locator("td .chip").count(), 0);
  shell(`storctl remote create nas 'file://${directory}/nas' --bandwidth-limit 5Mi &&
    storctl schedule create yearly --cron '0 2 1 1 *' --class gold --keep 3`);
  await page.goto("/ui/backups/nas");
  await edit(page, "Set limit", { shows: { Bandwidth: "5Mi" }, enter: { Bandwidth: "" } });
  assert.ok(!json("remote show nas").max_bytes_per_second);
  await page.goto("/ui/schedules/yearly");
  await edit(page, "Change", {
    shows: { Cron: "0 2 1 1 *", Class: "gold", Newest: "3", Freeze: "no" },
    meanwhile: "schedule set yearly --keep 8",
    enter: { "Volume properties": "tier=db", Class: "" },
  });
  await sees(page, "dl", /tier=db.*last 8/s);
}

async function webhook(page) {
  let [status, received] = [500, null];
  const receiver = createServer(async (request, response) => {
    received = { headers: request.headers, body: await text(request) };
    response.writeHead(status, { connection: "close" }).end();
  });
  await once(receiver.listen(0, "127.0.0.1").unref(), "listening");
  await follow(page, "Webhooks");
  await act(page, "Create webhook", { Name: "chat", URL: `http://127.0.0.1:${receiver.address().port}/private`, Lowest: "error" });
  await sees(page, "h1", "Signing secret of chat");
  const key = Buffer.from((await page.innerText(".command code")).replace("whsec_", ""), "base64");
  await follow(page, "Done");
  await act(page, "Test");
  await sees(page, ".notice", /not delivered.*500/);
  status = 204;
  await press(page, "Test");
  await sees(page, "tr", /chat\s*http:..127.0.0.1:\d+\s*standard\s*error\s*delivered/);
  const { headers, body } = received;
  const signed = `${headers["webhook-id"]}.${headers["webhook-timestamp"]}.${body}`;
  assert.equal(headers["webhook-signature"], `v1,${createHmac("sha256", key).update(signed).digest("base64")}`);
  await inspect(page, "edit-webhooks");
  await act(page, "Delete", { "To confirm": "chat" });
  await sees(page, ".empty", "No webhooks");
}

async function revokeSession(page, other) {
  const token = shell("storctl token create bob --role viewer");
  await logIn(other, token);
  await follow(other, "Volumes");
  await sees(other, "tr", "db1");
  assert.equal(await other.locator("#selection, [type=checkbox]").count(), 0);
  await follow(page, "Sessions");
  await inspect(page, "edit-sessions");
  await act(page, "Revoke", {}, page.locator("tr", { hasText: "bob" }));
  await other.getByLabel("API token").waitFor();
  await sees(page, "h1", "Sessions");
  assert.equal(await page.locator("tr", { hasText: "bob" }).count(), 0);
  await logIn(other, token);
}

async function filterLogs(page) {
  for (const path of ["audit", "events"]) {
    await page.goto(`/ui/${path}`);
    const others = page.locator("tbody tr", { hasNotText: "db1" }).first();
    await others.waitFor();
    await fill(page, { Search: "DB1" });
    await others.waitFor({ state: "detached" });
    for (const [label, excluding, including] of [["From", "2999", "2001"], ["Until", "2002", "2999"]]) {
      await fill(page, { [label]: `${excluding}-01-01T00:00` });
      await sees(page, ".empty", "match");
      await fill(page, { [label]: `${including}-01-01T00:00` });
      await sees(page, "tr", "db1");
    }
    await inspect(page, `filtered-${path}`);
  }
  await fill(page, { Severity: "error" });
  await sees(page, ".empty", "No events match");
}

await withBrowser(async (open) => {
  const page = await logIn(await open(), adminToken);
  await classesAndTenants(page);
  await volume(page);
  await nodesAndBackups(page);
  await webhook(page);
  await revokeSession(page, await open());
  await filterLogs(page);
});
