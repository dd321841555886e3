// A target, and pools on disks. The nodes g1 and g2 are virtual machines, and only the last disk of g2 has data.
import assert from "node:assert/strict";
import { act, adminToken, fill, follow, inspect, json, logIn, press, sees, shell, withBrowser } from "./harness.mjs";

const INITIATOR = "iqn.2026-01.com.example:h1";
const row = (page, text) => page.locator("tbody tr", { hasText: text }).first();

async function createTarget(page) {
  shell("storctl volume set iscsi --property kubernetes/namespace=vms,kubernetes/claim=windows");
  await follow(page, "Targets");
  await follow(page, "Create target");
  await fill(page, { Name: "vm1", Volume: "iscsi", Protocol: "iscsi", Address: "10.0.0.300/24", Initiators: INITIATOR, Nodes: "g1, g2" });
  await press(page, "Create target");
  await sees(page, ".notice", "10.0.0.300");
  await fill(page, { Address: `${process.env.STOR_TEST_SPARE_ADDRESS}/24` });
  await press(page, "Create target");
  await sees(page, "h1", "vm1 serving");
  await inspect(page, "machines-target");
  await follow(page, "Targets");
  await sees(page, "tr", /vm1\s*serving\s*vms\/windows.*g1/s);
  await inspect(page, "machines-targets");
}

async function changeTarget(page) {
  await page.goto("/ui/targets/vm1");
  await act(page, "Change", { "Add initiators": `${INITIATOR}2`, Nodes: "g1" });
  await sees(page, "dd .chip", `${INITIATOR}2`);
  const { secrets } = json("target describe vm1 --show-secrets");
  assert.ok(!(await page.content()).includes(secrets[INITIATOR]));
  await act(page, "Show secrets");
  await sees(page, "main", secrets[INITIATOR]);
}

/** A gateway without replicas is not drained while it serves. */
async function drainGateway(page) {
  await page.goto("/ui/nodes/g1");
  await act(page, "Drain");
  await page.goto("/ui/nodes/g1");
  await sees(page, "h1", /drain.blocked/);
  shell("storctl target set vm1 --node g1 --node g2");
  await sees(page, "h1", "drained");
  assert.equal(json("target describe vm1").gateway, "g2");
  shell("storctl node undrain g1");
}

async function moveAndDeleteTarget(page) {
  await page.goto("/ui/targets/vm1");
  await act(page, "Move", { "New gateway": "g1", "To confirm": "vm1" });
  await sees(page, "main", /vm1 serving.*Gateway\s*g1/s);
  await act(page, "Delete", { "To confirm": "vm1" });
  await sees(page, "main", "No targets yet");
}

async function poolsOnDisks(page) {
  await page.goto("/ui/nodes/g2");
  await sees(page, "tr", /ubdd.*ext4/s);
  await inspect(page, "machines-disks");
  assert.equal(await row(page, "/dev/ubda").getByRole("link").count(), 0, "a mounted disk is offered");
  await act(page, "Create pool", { "Pool name": "thin" }, row(page, "/dev/ubdb"));
  await sees(page, "tr", /thin.*g2\s*ready/s);
  await sees(page, "tr", /ubdb.*holds pool thin/s);
  const capacity = () => json("pool describe thin --node g2").capacity_bytes;
  const before = capacity();
  await act(page, "Extend", { "Disks to add": "/dev/ubdc" }, row(page, "thin"));
  await sees(page, "tr", /ubdc.*holds pool thin/s);
  await page.getByText("is being extended").waitFor({ state: "detached" });
  assert.ok(capacity() > before * 1.5, `${capacity()} after ${before}`);

  await follow(row(page, "/dev/ubdd"), "Wipe and create pool");
  await fill(page, { "Pool name": "wiped" });
  await sees(page, "#preview", "All data on /dev/ubdd of node g2");
  await inspect(page, "machines-wipe");
  await fill(page, { "To confirm": "/dev/ubdd" });
  await press(page, "Wipe and create pool");
  await sees(page, "tr", /wiped.*g2\s*ready/s);
  await inspect(page, "machines-pools");
  await act(page, "Delete", { "To confirm": "wiped" }, row(page, "wiped"));
  await sees(page, "tr", /ubdd.*free/s);
  // storctl reports a pool as ready only when it can be extended.
  shell("storctl pool delete thin --node g2 --yes && storctl pool create again --node g2 --device /dev/ubdd && storctl pool extend again --node g2 --device /dev/ubdb");
}

await withBrowser(async (open) => {
  const page = await logIn(await open(), adminToken);
  await poolsOnDisks(page);
  await createTarget(page);
  await changeTarget(page);
  await drainGateway(page);
  await moveAndDeleteTarget(page);
});
