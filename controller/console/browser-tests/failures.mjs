// Open pages follow a node failure and its recovery, and say so when they lose the controller.
import { adminToken, kill, logIn, sees, shell, start, withBrowser } from "./harness.mjs";

await withBrowser(async (open) => {
  shell("storctl volume create db1 16Mi --replicas 3 && storctl volume attach db1 --node k1 --transport socket");
  const overview = await logIn(await open(), adminToken);
  const volume = await logIn(await open(), adminToken);
  await volume.goto("/ui/volumes/db1");
  await sees(volume, "h1", "db1 healthy");

  kill("s1");
  await sees(volume, "h1", "db1 degraded");
  await sees(volume, ".box.bad", "s1 offline");
  await sees(overview, ".health .check", /NODE_OFFLINE.*start stor-satellite/s);

  start("s1");
  await sees(volume, "h1", "db1 healthy");
  await overview.locator(".check", { hasText: /NODE_OFFLINE|VOLUME_DEGRADED/ }).first().waitFor({ state: "detached" });

  kill("c1");
  await sees(volume, "#connection", "connection to the controller is lost");
  start("c1");
  await volume.locator("#connection").waitFor({ state: "hidden" });
  await sees(volume, "h1", "db1 healthy");
});
