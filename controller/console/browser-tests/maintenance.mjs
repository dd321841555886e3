// Rebalancing, scrubs, engine upgrades, a failed disk and a lost node.
import assert from "node:assert/strict";
import { act, adminToken, directory, follow, inspect, json, kill, logIn, sees, shell, start, withBrowser } from "./harness.mjs";

const VOLUMES = ["v1", "v2", "v3"];
const replicasOn = (node) => VOLUMES.flatMap((name) => json(`volume show ${name}`).replicas).filter((one) => one.node === node);

async function waitUntilHealthy(page) {
  await page.goto("/ui/volumes");
  await sees(page, "tbody", /(healthy.*?2 of 2.*?){3}/s);
}

async function rebalance(page) {
  // So many volumes that one move at a time leaves time to stop.
  const extra = Array.from({ length: 21 }, (_, index) => `x${index}`);
  shell("storctl node cordon s3");
  for (const name of extra) shell(`storctl volume create ${name} 2Gi --replicas 2`);
  shell("storctl node uncordon s3");
  await follow(page, "Maintenance");
  await sees(page, ".card p", /^0 moving, \d\d planned/);
  await act(page, "Rebalance", { Moves: "1" });
  await sees(page, ".card", "running 1 moving");
  await inspect(page, "maintenance-rebalance");
  await act(page, "Stop rebalance");
  await sees(page, ".card p", /^0 moving, [1-9]\d* planned/);
  await act(page, "Rebalance", { Moves: "16" });
  await sees(page, ".empty", "No move would improve");
  shell(`storctl volume delete ${extra.join(" ")} --yes`);
  shell("storctl rebalance");
  await waitUntilHealthy(page);
}

async function scrub(page) {
  const { nbd_uri: uri } = json("volume attach v1 --node k1 --transport socket");
  shell(`fio --name=fill --ioengine=nbd --thread --rw=write --bs=1m --size=64m --uri='${uri}'`);
  await page.goto("/ui/volumes/v1");
  await act(page, "Scrub", { "Read rate": "1Mi", "Only report": true });
  await sees(page, ".card:has(progress)", /%\s*running, 0 mismatches/);
  await inspect(page, "maintenance-scrub");
  await act(page, "Stop scrub");
  await sees(page, ".card", "cancelled, 0 mismatches");
}

async function upgradeEngines(page) {
  kill("k1");
  await page.goto("/ui/nodes/k1");
  await sees(page, "h1", "offline");
  start("k1", "STOR_TEST_BUILD_ID=new");
  await follow(page, "Maintenance");
  await sees(page, ".card", "1 of 1 engines are outdated");
  await act(page, "Upgrade engines", { Time: "1h" });
  await sees(page, "p:has(progress)", "1 of 1 engines upgraded, watching the canaries");
  await inspect(page, "maintenance-engines");
  await act(page, "Roll back");
  await sees(page, ".card", /rolled back 1 of 1.*1 of 1 engines are outdated/s);
  await act(page, "Upgrade engines", { Volumes: "v1", Canaries: "0", Time: "0s" });
  await sees(page, ".card", /upgraded 1 of 1.*0 of 1 engines are outdated/s);
}

async function replaceDisk(page) {
  const [{ pool }] = replicasOn("s1");
  shell(`cd '${directory}/s1' && mv pool dead && mkdir pool new`);
  await page.goto("/ui/nodes/s1");
  await sees(page, "td .badge", "failed");
  await inspect(page, "maintenance-disk");
  await act(page, "Replace disk", { Directory: `${directory}/s1/new`, "To confirm": pool });
  await sees(page, "h1", "Maintenance");
  await page.goto("/ui/nodes/s1");
  await sees(page, "tr", /s1\/new\s*s1\s*ready/);
  await waitUntilHealthy(page);
}

/** A drain has nowhere to go while the other nodes are cordoned. */
async function drain(page) {
  const { node } = json("volume show v2").replicas.find((one) => one.node !== "s2");
  const others = (verb) => shell(`storctl node ${verb} s2 && storctl node ${verb} ${node === "s1" ? "s3" : "s1"}`);
  others("cordon");
  shell(`storctl node drain ${node} --no-wait --yes`);
  await page.goto(`/ui/nodes/${node}`);
  await sees(page, "h1", "drain blocked");
  await follow(page, "Maintenance");
  await sees(page, ".steps", /node s\d: replicas left to move: \d+, blocked: \d/);
  others("uncordon");
  await follow(page, "Nodes");
  await sees(page, "tr", "online drained");
  assert.match(shell("storctl node list"), /online, drained/);
  shell(`storctl node undrain ${node}`);
  await waitUntilHealthy(page);
}

async function loseNode(page) {
  await page.goto("/ui/nodes/s2");
  assert.equal(await page.getByRole("link", { name: "Declare lost" }).count(), 0);
  assert.notDeepEqual(replicasOn("s2"), []);
  kill("s2");
  await follow(page, "Overview");
  await sees(page, ".steps", /node s2: unless it returns, the rebuild of its replicas starts at \d{4}-/);
  await page.goto("/ui/nodes/s2");
  await act(page, "Declare lost", { "To confirm": "s2" });
  await sees(page, "h1", "Maintenance");
  await waitUntilHealthy(page);
  assert.deepEqual(replicasOn("s2"), []);
}

await withBrowser(async (open) => {
  for (const name of VOLUMES) shell(`storctl volume create ${name} 2Gi --replicas 2`);
  const page = await logIn(await open(), adminToken);
  await rebalance(page);
  await scrub(page);
  await upgradeEngines(page);
  await replaceDisk(page);
  await drain(page);
  await loseNode(page);
});
