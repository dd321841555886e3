// Volumes with the names that Kubernetes gives, the trash, the keyboard, and a form that outlives its login.
import assert from "node:assert/strict";
import { act, adminToken, directory, fill, follow, inspect, json, logIn, press, sees, shell, withBrowser } from "./harness.mjs";

const CLAIMS = ["monitoring/prometheus-data-prometheus-0", "payments-production/redis-data-redis-master-0", "shop/old"];
const NAMES = CLAIMS.map((_, index) => `kc1.pvc-${9 - index}0e58d19-145a-444a-ab28-6b4e221c1d8f`);
const SNAPSHOT = "snapshot-6cb05422-7316-4415-938f-afc3a5d29ca1";

function populate() {
  shell(`storctl cluster rename berlin && storctl tenant create kc1 --quota 1Gi
    storctl remote create nas 'file://${directory}/nas' --tenant kc1 && storctl volume create plain 4Mi`);
  for (const [index, name] of NAMES.entries()) {
    const [namespace, claim] = CLAIMS[index].split("/");
    shell(`set -e; storctl volume create ${name} 4Mi --tenant kc1
      storctl volume set ${name} --property kubernetes/namespace=${namespace},kubernetes/claim=${claim}
      storctl backup create ${name}@${SNAPSHOT}`);
  }
  shell(`storctl volume delete ${NAMES[2]} --snapshots --yes`);
}

function claimsLeadInStorctl() {
  for (const list of ["volume list", "snapshot list", "replica list", "backup list", "backup jobs"]) {
    assert.match(shell(`storctl ${list}`), new RegExp(`^CLAIM.*^${CLAIMS[0]} `, "ms"), list);
  }
  for (const command of ["event list", `volume delete ${NAMES[1]} --snapshots --dry-run`]) {
    assert.ok(shell(`storctl ${command}`).includes(`${CLAIMS[1]} (`), command);
  }
  assert.ok(shell("storctl event list").includes(`${CLAIMS[2]} (`), "the trash keeps the claim");
  assert.ok(shell("storctl tenant describe kc1").includes(`${CLAIMS[0]} (`));
  assert.match(shell("storctl volume list --no-headers"), /^kc1.pvc/);
  assert.match(shell(`storctl volume attach ${NAMES[0]} --node k1 --transport socket`), new RegExp(`^volume ${CLAIMS[0]} \\(kc1`));
  assert.ok(shell("storctl node ok-to-stop k1 2>&1 || true").includes(`${CLAIMS[0]} (`));
  assert.ok(shell("storctl node drain s1 --dry-run").includes(`${CLAIMS[0]} (`));
  assert.match(shell("storctl node drain s1 --no-wait && storctl node undrain s1 && storctl audit list"), / drain-node s1 .* undrain-node s1 /s);
}

function anEarlierVolumeLendsNoClaim() {
  shell(`set -e; storctl volume create kc1.reused 4Mi --tenant kc1; storctl volume delete kc1.reused --yes
    storctl volume create kc1.reused 4Mi --tenant kc1
    storctl volume set kc1.reused --property kubernetes/namespace=shop,kubernetes/claim=new`);
  const created = json("event list --limit 0").items.filter((event) => event.object === "volume/kc1.reused" && event.kind === "volume-created");
  assert.deepEqual(created.map((event) => event.claim), [undefined, "shop/new"]);
  assert.equal(shell("storctl volume delete kc1.reused --yes"), "volume shop/new (kc1.reused) deleted");
}

/** At every width, a row shows what tells it from the others. */
async function claimsLeadInLists(page) {
  const kept = {
    volumes: [CLAIMS[0], "healthy"],
    snapshots: [CLAIMS[0], SNAPSHOT, /\d\d:\d\dZ/],
    backups: [CLAIMS[0], "done", /\d\d:\d\dZ/],
    "backups/nas": [CLAIMS[0], /\d\d:\d\dZ/],
    maintenance: [CLAIMS[0]],
    trash: [CLAIMS[2], "ago"],
    tenants: ["kc1", "of 1.0 GiB"],
  };
  for (const [path, texts] of Object.entries(kept)) {
    await page.goto(`/ui/${path}`);
    await inspect(page, `claims-${path.replace("/", "-")}`);
    for (const width of [390, 1024, 1366]) {
      await page.setViewportSize({ width, height: 800 });
      const row = page.locator("tbody tr", { hasText: texts[0] }).first();
      for (const text of texts) await row.getByText(text).first().waitFor();
    }
  }
  await page.goto("/ui/snapshots");
  await page.getByRole("searchbox").fill("REDIS snapshot-6");
  await page.locator("tr", { hasText: CLAIMS[0] }).waitFor({ state: "detached" });
  await sees(page, "tr", CLAIMS[1]);
  // The volume of the last one is in the trash.
  for (const [search, found] of [["redis", CLAIMS[1]], ["kc1.pvc", "3 volumes match"], ["shop/old", CLAIMS[2]], [CLAIMS[0], SNAPSHOT]]) {
    await page.goto(`/ui/backups/nas?volume=${search}`);
    await sees(page, "main", found);
    assert.ok((await page.locator("tbody tr").count()) <= 1);
    assert.doesNotMatch(await page.innerText("main"), /invalid/i);
  }
  await page.goto(`/ui/events?text=${CLAIMS[1]}`);
  await sees(page, "tr", CLAIMS[1]);
  assert.equal(await page.locator("tbody tr", { hasText: CLAIMS[0] }).count(), 0);
}

async function volumePages(page) {
  await page.goto(`/ui/volumes/${NAMES[0]}`);
  await sees(page, "h1", `${CLAIMS[0]} healthy`);
  assert.deepEqual(await page.locator("main > .heading .button:visible").allInnerTexts(), ["Attach", "Take snapshot", "Back up", "Resize", "More"]);
  await inspect(page, "claims-volume");
  await page.goto("/ui/trash");
  const allocated = await page.innerText("td[data-title=Allocated]");
  assert.ok(shell("storctl volume list --deleted").includes(allocated), allocated);
  await page.getByRole("link", { name: CLAIMS[2] }).click();
  await sees(page, "h1", `${CLAIMS[2]} in trash`);
  assert.deepEqual(await page.locator("main a[href^='/ui/actions']").allTextContents(), ["Undelete", "Purge"]);
  await follow(page, "Purge");
  await sees(page, "h1", CLAIMS[2]);
}

/** Presses Tab until the focus is on the control with this text or label. */
async function tabTo(page, name) {
  for (let presses = 0; presses < 60; presses += 1) {
    await page.keyboard.press("Tab");
    const focused = await page.evaluate(() => document.activeElement.ariaLabel ?? document.activeElement.textContent);
    if (focused === name) return;
  }
  assert.fail(`the keyboard does not reach ${name}`);
}

async function keyboardAlone(page) {
  await page.goto("/ui/volumes");
  await tabTo(page, "Skip to content");
  await page.keyboard.press("Enter");
  await tabTo(page, "Search");
  await page.keyboard.type("plain");
  await sees(page, ".pager", "of 1");
  await tabTo(page, "plain");
  await page.keyboard.press("Enter");
  await sees(page, "h1", "plain healthy");
  await tabTo(page, "More");
  await page.keyboard.press("Enter");
  await tabTo(page, "Rename");
  // The menu and the focus outlast a refresh that changes the page.
  shell("storctl volume set plain --property a=b");
  await sees(page, "dd .chip", "a=b");
  await page.keyboard.press("Enter");
  await sees(page, "h1", "Rename plain");
  await page.keyboard.type("simple");
  await sees(page, "#preview .steps", "simple");
  await page.keyboard.press("Enter");
  await sees(page, "h1", "simple healthy");
}

async function cancelKeepsTheFilter(page) {
  await page.goto("/ui/volumes?search=kc1");
  await page.getByLabel("Select all").check();
  await press(page, "Delete");
  await sees(page, "#preview .sum", "0 to delete, 2 refused");
  await inspect(page, "claims-bulk");
  await follow(page, "Cancel");
  assert.equal(await page.getByRole("searchbox").inputValue(), "kc1");
}

async function formOutlivesItsLogin(page) {
  await page.goto("/ui/actions/volume-resize?volume=simple");
  await page.context().clearCookies();
  await logIn(await page.context().newPage(), adminToken);
  await fill(page, { "New size": "8Mi" });
  await sees(page, "#preview .steps", "8.0 MiB");
  await press(page, "Resize");
  await sees(page, "dd", /^8.0 MiB$/);
}

async function previewsNameTheChange(page) {
  await page.goto("/ui/tenants");
  await follow(page, "Change");
  await fill(page, { "Total size": "10B", Pools: "nosuch" });
  await sees(page, "#preview", /has a pool nosuch, so tenant kc1 cannot.*neither create nor grow.*from 1.0 GiB to 10 B/s);
  await page.goto("/ui/backups/nas");
  await follow(page, "Set limit");
  await fill(page, { Bandwidth: "5Mi" });
  await sees(page, "#preview", "from unset to 5.0 MiB in remote nas");
  await page.goto("/ui/tokens");
  await act(page, "Create token", { Name: "t", Role: "viewer", Days: "99999999999" });
  await sees(page, ".notice", "Days until it expires");
  assert.equal(json("backup list").items[0].cluster_name, "berlin");
}

await withBrowser(async (open) => {
  populate();
  claimsLeadInStorctl();
  const page = await logIn(await open(), adminToken);
  await claimsLeadInLists(page);
  await volumePages(page);
  await keyboardAlone(page);
  await cancelKeepsTheFilter(page);
  await formOutlivesItsLogin(page);
  await previewsNameTheChange(page);
  anEarlierVolumeLendsNoClaim();
  const tenant = await logIn(await open(), shell("storctl tenant token kc1"));
  await follow(tenant, "Pools");
  await sees(tenant, "th", "Used");
  assert.doesNotMatch(await tenant.locator("thead").textContent(), /Provisioned|Replicas|Checksum/);
});
