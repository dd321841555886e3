// Visits every page and the form of every action, empty and full, and checks that it renders, fits a narrow screen
// and shows a command that storctl accepts. With STOR_SCREENSHOTS=DIR, it saves each page in both themes.
import assert from "node:assert/strict";
import { spawn, spawnSync } from "node:child_process";
import { act, adminToken, directory, follow, inspect, kill, logIn, sees, shell, start, withBrowser } from "./harness.mjs";

const LISTS = ["", "/volumes", "/snapshots", "/trash", "/nodes", "/nodes/s1", "/pools", "/maintenance", "/targets", "/classes", "/backups", "/schedules", "/mirrors", "/tenants", "/tokens", "/sessions", "/webhooks", "/controllers", "/events", "/audit"];
/** Valid values for the placeholders that storctl would reject. */
const SAMPLES = { SIZE: "1Gi", MAX_BYTES_PER_SECOND: "1Gi", PROPERTIES: "a=b", ROLE: "viewer", CHECKSUMS: "on", PROTOCOL: "iscsi" };
const forms = new Map();

async function visit(page, stage, paths) {
  for (const path of paths) {
    assert.equal((await page.goto(`/ui${path}`)).status(), 200, path);
    await inspect(page, `${stage}${path.replaceAll("/", "-") || "-overview"}`);
    for (const link of await page.locator("a[href^='/ui/actions']").evaluateAll((all) => all.map((a) => a.href))) {
      forms.set(new URL(link).pathname.split("/").pop(), link);
    }
  }
}

/** Backs the volume `scratch` up to a directory, and restores it. */
async function backUp(page) {
  await page.goto("/ui/backups");
  const secrets = { Passphrase: "correct horse", Repeat: "correct horse" };
  await act(page, "Add remote", { Name: "nas", URL: `file://${directory}/nas`, ...secrets });
  await act(page, "Create schedule", { Name: "offsite", Cron: "0 3 1 1 *", Class: "gold", Remote: "nas", Newest: "3" });
  await page.goto("/ui/volumes/scratch");
  await act(page, "Back up", { Name: "monday", Remote: "nas" });
  await sees(page, "tr", /scratch@monday\s*backup.*done/s);
  await page.goto("/ui/backups/nas");
  await act(page, "Grant", { Tenant: "kc1" });
  await act(page, "Restore", { "Name of the new": "scratch-3" });
  await sees(page, "tr", /as scratch-3.*done/s);
  await page.goto("/ui/backups/nas");
  await sees(page, "tr", /scratch@monday.*this/s);
  await act(page, "Restore in place", { "To confirm": "overwrite" });
  await sees(page, "tr", /into scratch.*before-restore.*done.*downloaded/s);
}

/** Changes and runs a schedule, which takes the volume `shop` off the list of those without a backup. */
async function protect(page) {
  shell("storctl volume create shop 16Mi && storctl volume set shop --property kubernetes/claim=shop");
  await page.goto("/ui/schedules/offsite");
  const confirmed = { "To confirm": "offsite" };
  await act(page, "Change", { "Time zone": "Europe/Vienna", Capture: "yes", Verify: "2", "Volume \\(": "shop", ...confirmed });
  await sees(page, "dl", /Europe\/Vienna.*shop at one instant.*last 3.*every 2 runs/s);
  await act(page, "Pause", confirmed);
  await sees(page, "h1", "offsite paused");
  await visit(page, "paused", ["/schedules/offsite"]);
  await act(page, "Resume");
  await act(page, "Run now");
  await page.goto("/ui/volumes");
  await sees(page, "tr", /shop.*ago\s*offsite/s);
  await page.getByLabel("Last backup").selectOption("24h");
  await page.getByRole("link", { name: "shop" }).waitFor({ state: "detached" });
  await sees(page, "tr", /orders-db.*none/s);
}

/** Demotes, drills, promotes and deletes `shop`. A standby with its volume ID then takes over, as another cluster's would. */
async function mirror(page) {
  await page.goto("/ui/mirrors");
  await act(page, "Demote", { "Group or schedule": "offsite", "To confirm": "yes" });
  await sees(page, "main", "no other cluster reports a standby");
  await follow(page, "Done");
  await sees(page, "tr", /shop\s*standby.*ago/s);
  await visit(page, "standby", ["/mirrors", "/volumes/shop", "/mirrors/shop"]);
  const group = page.locator("tr", { hasText: /offsite\s*berlin/ });
  await page.goto("/ui/mirrors");
  await act(page, "Drill", {}, group);
  await sees(page, "main", /after the drill: shop-drill/);
  await inspect(page, "drill");
  shell("storctl wait volume shop-drill --for state=healthy && storctl volume delete shop-drill --yes");
  await page.goto("/ui/mirrors");
  await act(page, "Promote", {}, group);
  await sees(page, ".command", "kind: PersistentVolumeClaim");
  await page.goto("/ui/mirrors/shop");
  await sees(page, "h1", "shop primary");
  await act(page, "Delete", { "To confirm": "shop" });
  await sees(page, ".empty", "No mirrors");
  shell("storctl volume delete shop --snapshots --yes");
  await act(page, "Create mirror", { Name: "shop", Remote: "nas", Source: "shop", Warn: "1h" });
  await sees(page, "h1", "shop standby");
  const again = "/ui/actions/mirror-create?name=shop&remote=nas&source=shop&max_age_seconds=";
  for (const [age, preview] of [["2h", "set the age limit of the existing mirror shop to 2h"], ["1h", "already exists"]]) {
    await page.goto(again + age);
    await sees(page, "#preview", preview);
  }
  await page.goto("/ui/actions/mirror-force?names=shop");
  await sees(page, "#preview .steps", /shop.*(old|ago)/);
  await inspect(page, "standby-force");
  await page.goto("/ui/mirrors/shop");
  await act(page, "Force promotion", { "To confirm": "force" });
  await sees(page, "main", "the remote has no newer data");
  await follow(page, "Done");
  await sees(page, "tr", /shop\s*primary/);
}

/** Renames a volume, deletes it and brings it back. Another stays in the trash. */
async function undelete(page) {
  shell(`storctl class create kept --keep-deleted 1d && storctl volume create draft 4Mi --class kept
    storctl volume create waste 4Mi --class kept && storctl volume delete waste --yes`);
  await page.goto("/ui/volumes/draft");
  await act(page, "Rename", { "New name": "letters" });
  await sees(page, "h1", "letters healthy");
  await act(page, "Delete", { "To confirm": "letters" });
  await sees(page, "h1", "Volumes");
  await page.goto("/ui/trash");
  await act(page, "Undelete", {}, page.locator("tr", { hasText: "letters" }));
  await sees(page, "h1", "letters healthy");
}

/** Fills the cluster through the console, and starts I/O. Returns the process that does it. */
async function populate(page) {
  await page.goto("/ui");
  await act(page, "Rename cluster", { "New name": "berlin" });
  await sees(page, ".brand", "berlin");
  assert.equal(await page.title(), "berlin · Overview · Stor");
  await page.goto("/ui/classes");
  await act(page, "Create class", { Name: "gold", Replicas: "3", Spread: "zone" });
  await page.goto("/ui/schedules");
  await act(page, "Create schedule", { Name: "yearly", Cron: "0 2 1 1 *", "Volume properties": "tier=db", Newest: "3" });
  await page.goto("/ui/tenants");
  await act(page, "Create tenant", { Name: "kc1", "Total size": "12Gi", "Number of volumes": "20" });
  await act(page, "Create token", { "Token name": "kc1" });
  await inspect(page, "secret");
  const tenantToken = await page.innerText(".command code");
  await page.goto("/ui/nodes/s1");
  shell(`mkdir '${directory}/extra'`);
  await act(page, "Create pool in a directory", { "Pool name": "extra", Directory: `${directory}/extra` });
  await sees(page, "tr", /extra.*ready/s);
  await act(page, "Delete", { "To confirm": "extra" }, page.locator("tr", { hasText: "extra" }));
  await page.goto("/ui/nodes");
  await act(page, "Add diskless node", { Name: "k2", "Host name": "127.0.0.22" });
  await sees(page, ".command", /storctl join https:.* --role client --name k2 --address 127.0.0.22/);
  await sees(page, ".command", "stor-satellite run --node k2");
  await inspect(page, "join");
  await page.goto("/ui/nodes/k2");
  await act(page, "Delete", { "To confirm": "k2" });
  await sees(page, "h1", "Nodes");
  shell(`for n in 1 2 3; do storctl node set s$n --property zone=z$n; done
    storctl volume create orders-db 20Gi --class gold && storctl volume set orders-db --property app=orders,tier=db
    storctl volume create kc1.logs 10Gi --tenant kc1 --replicas 3 && storctl volume create scratch 1Gi --replicas 1`);
  await page.goto("/ui/volumes/scratch");
  await act(page, "Resize", { "New size": "2Gi" });
  await sees(page, "dl", "2.0 GiB");
  await act(page, "Take snapshot", { Name: "empty" });
  await sees(page, "tr", /empty\s*ready/);
  await act(page, "Roll back", { "To confirm": "scratch@empty" });
  await sees(page, "h1", "scratch healthy");
  await act(page, "Clone", { "Name of the new": "scratch-2" });
  await sees(page, "tr", /scratch-2\s*healthy/);
  await page.getByRole("link", { name: "scratch-2" }).click();
  await act(page, "Move");
  await sees(page, "tr", /replica.*(removed|leav)/i);
  await backUp(page);
  await protect(page);
  await mirror(page);
  await undelete(page);
  shell("storctl snapshot create orders-db@nightly");
  const { nbd_uri: uri } = JSON.parse(shell("storctl volume attach orders-db --node k1 --transport socket -o json"));
  const options = "--name=load --ioengine=nbd --rw=randrw --rwmixread=70 --bs=16k --size=32m --time_based --runtime=600";
  const load = spawn("fio", [...options.split(" "), "--thread", "--rate_iops=140,60", `--uri=${uri}`], { stdio: "ignore" });
  return { load, tenantToken };
}

async function readCharts(page) {
  await sees(page, ".axis.times", /\d\d:\d\d:\d\dZ/);
  await page.getByRole("img", { name: "Chart: Throughput" }).hover();
  await sees(page, "#reading span", /\d\dZ\sRead .*B\/s\sWrite .*B\/s/);
  await follow(page, "24 hours");
  await sees(page, "[aria-current=true]", "24 hours");
  await sees(page, ".chart", "Latency");
  await inspect(page, "day");
}

await withBrowser(async (open) => {
  const page = await open();
  await page.goto("/ui");
  await inspect(page, "login");
  await logIn(page, adminToken);
  await visit(page, "empty", LISTS);

  const { load, tenantToken } = await populate(page);
  try {
    await page.goto("/ui");
    await sees(page, ".card:has(h2:text('Busiest')) tr", "orders-db");
    await visit(page, "full", [...LISTS, "/backups/nas", "/schedules/offsite", "/mirrors/shop", "/nodes/k1", "/volumes/kc1.logs", "/volumes/orders-db"]);
    // Only a bucket has a link to this form.
    forms.set("remote-connection", "/ui/actions/remote-connection?remote=nas&no_proxy=on&no_ca_certificates=on&virtual_hosted=no");
    // These have links only during a failure or other work.
    for (const id of ["node-lost", "pool-replace", "scrub-cancel", "rebalance-cancel", "engine-rollback", "volume-detach-from"]) {
      forms.set(id, `/ui/actions/${id}?node=s1&pool=main&volume=scratch`);
    }
    for (const [id, link] of forms) {
      assert.equal((await page.goto(link)).status(), 200, link);
      await inspect(page, `action-${id}`);
      // Help is printed only if every flag before it is known.
      const shown = await page.innerText(".command code");
      const command = shown.replace(/\b[A-Z_]+\b/g, (placeholder) => SAMPLES[placeholder] ?? placeholder);
      const { status, stderr } = spawnSync("sh", ["-c", `${command.toLowerCase()} --help`]);
      assert.equal(status, 0, `${command}: ${stderr}`);
    }
    assert.ok(forms.size >= 25, `only ${forms.size} actions were found`);
    await visit(page, "busy", [""]);
    await readCharts(page);
    const tenant = await logIn(await open(), tenantToken);
    await sees(tenant, ".health", "Your storage is healthy");
    await visit(tenant, "tenant", ["", "/volumes", "/snapshots", "/nodes", "/backups", "/backups/nas", "/volumes/kc1.logs"]);
    kill("s1");
    await page.goto("/ui/volumes/orders-db");
    await sees(page, "h1", "degraded");
    await visit(page, "degraded", ["", "/nodes/s1", "/volumes/orders-db"]);
    await tenant.goto("/ui");
    await sees(tenant, ".health .check", /VOLUME_DEGRADED.*kc1.logs/s);
    assert.doesNotMatch(await tenant.innerText("main"), /orders-db|NODE_OFFLINE/);
    await inspect(tenant, "tenant-degraded");
    start("s1");
  } finally {
    load.kill("SIGKILL");
  }
});
