// Users log in to the console and to storctl through an OpenID provider.
import assert from "node:assert/strict";
import { exec } from "node:child_process";
import { writeFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { promisify } from "node:util";
import { act, adminToken, directory, fill, follow, json, kill, logIn, origin, press, sees, shell, start, withBrowser } from "./harness.mjs";
import { authorize, clientSecret, listen, startProvider } from "./login-provider.mjs";

/** Unlike `shell`, this lets the provider answer in the meantime. */
const run = (line, env) => promisify(exec)(`exec ${line}`, { env, cwd: directory, timeout: 180_000 });
/** Runs storctl without the administrator's token. */
const ownStorctl = (line) => run(`storctl ${line}`, { PATH: process.env.PATH, HOME: `${directory}/home` });
const NOT_AUTHORIZED = { code: 5 };

const reserved = await listen();
const callbackPort = reserved.address().port;
const groups = { ada: ["staff", "storage"], otto: ["ops"], vera: ["staff"], tina: ["team-a"], sam: ["sales"] };
const callbacks = ["127.0.0.1", "localhost"].map((host) => `http://${host}:${callbackPort}/callback`);
const provider = await startProvider(groups, [`${origin}/ui/login/callback`, ...callbacks]);
const MAPPINGS = "--map staff=viewer --map storage=admin --map ops=operator --map team-a=tenant:a";
const configure = (flags) => run(`storctl oidc set --issuer ${provider.issuer} --scope email,groups ${MAPPINGS} ${flags}`);

const sessions = () => JSON.parse(shell("storctl session list -o json")).items;
const sessionsOf = (user) => sessions().filter((session) => session.user === `${user}@example.com`);
const status = async (page, path) => (await page.goto(path)).status();

async function begin(page) {
  await page.goto("/ui/volumes");
  const [response] = await Promise.all([
    page.waitForResponse(/\/ui\/login\/start/),
    page.getByRole("link", { name: "Log in with your account" }).click(),
  ]);
  return response;
}

async function logInAs(page, user) {
  await begin(page);
  await authorize(page, user);
  await sees(page, "h1", "Volumes");
  return page;
}

async function isLoggedOut(page) {
  await page.goto("/ui/volumes");
  assert.equal(new URL(page.url()).pathname, "/ui/login");
  await page.close();
}

async function isRefused(page, response, expectedStatus, reason) {
  assert.equal(response.status(), expectedStatus, reason);
  await sees(page, ".notice", reason);
  await isLoggedOut(page);
}

async function groupsGiveRoles(open, admin) {
  await act(admin, "Create volume", { Name: "db1", Size: "1Mi" });
  await sees(admin, "h1", "db1");
  assert.match(shell("storctl audit list"), /user ada@example\.com.*create-volume db1/);

  const viewer = await logInAs(await open(), "vera");
  await sees(viewer, "tr", "db1");
  assert.equal(await viewer.getByRole("link", { name: "Create volume" }).count(), 0);
  assert.equal(await status(viewer, "/ui/sessions"), 403);

  const tenant = await logInAs(await open(), "tina");
  await sees(tenant, "tr", "a.mine");
  assert.equal(await tenant.locator("tbody tr").count(), 1);
  assert.equal(await status(tenant, "/ui/volumes/db1"), 404);
  const granted = ["ada", "vera", "tina"].flatMap(sessionsOf).map((session) => session.tenant ?? session.role);
  assert.deepEqual(granted, ["admin", "viewer", "a"]);
  return { viewer, tenant };
}

async function revocationEndsSessions(admin, { viewer, tenant }) {
  await viewer.goto("/ui/volumes");
  await admin.goto("/ui/sessions");
  await act(admin, "Revoke", {}, admin.locator("tr", { hasText: "vera@" }));
  // The open page notices without a reload.
  await viewer.getByLabel("API token").waitFor();
  await isLoggedOut(viewer);
  await tenant.goto("about:blank");
  assert.equal(sessionsOf("tina").length, 1);
  shell("storctl session delete --user tina@example.com");
  await isLoggedOut(tenant);
}

async function invalidLoginsAreRefused(open) {
  const before = sessions();
  for (const [user, overrides, ...refusal] of [
    ["otto", { aud: "another-client" }, 401, "wrong audience"],
    ["otto", { exp: 1_000_000_000 }, 401, "has expired"],
    ["sam", undefined, 403, "sam@example.com is in no group"],
  ]) {
    provider.overrides = overrides;
    const page = await open();
    await begin(page);
    await isRefused(page, await authorize(page, user), ...refusal);
  }
  assert.deepEqual(sessions(), before);
}

async function codeWorksOnceAndLogoutRevokes(open) {
  const page = await open();
  const request = new URL(await (await begin(page)).headerValue("location"));
  assert.equal(request.searchParams.get("code_challenge_method"), "S256");
  const loginCookies = await page.context().cookies(`${origin}/ui/login/callback`);
  const callback = (await authorize(page, "otto")).url();
  await sees(page, "h1", "Volumes");
  for (const [prepare, reason] of [
    [() => {}, "already completed"],
    [(other) => other.context().addCookies(loginCookies), "rejected the code: invalid_grant"],
    [begin, "started in another browser"],
  ]) {
    const other = await open();
    await prepare(other);
    await isRefused(other, await other.goto(callback), 401, reason);
  }
  assert.equal(sessionsOf("otto").length, 1);

  const cookies = await page.context().cookies();
  await page.getByRole("button", { name: "Log out" }).click();
  await page.getByLabel("API token").waitFor();
  await page.context().addCookies(cookies);
  await isLoggedOut(page);
}

async function changeOfOneSettingKeepsTheSecret() {
  const { stdout, stderr } = await configure("--client-id stor --scope unheard-of --dry-run");
  assert.match(stdout + stderr, /does not list the scope unheard-of/);
  assert.match((await configure("--client-id stor --map extra=viewer")).stdout, /Client secret +stored/);
  shell("storctl oidc map extra=admin more=viewer && storctl oidc unmap more");
  assert.deepEqual(json("oidc show").mappings.slice(4), [{ group: "extra", role: "admin" }]);
  await assert.rejects(run("storctl oidc unmap more"), { stderr: /not found/ });
}

async function loginEndsSessionsWithMoreAccess(open) {
  groups.dora = ["storage"];
  const asAdmin = await logInAs(await open(), "dora");
  await asAdmin.goto("/ui/tokens");
  await act(asAdmin, "Create token", { Name: "kept", Role: "admin" });
  await sees(asAdmin, "main", "storapi1-");
  assert.equal(json("token list").items.find(({ name }) => name === "kept").creator, "user dora@example.com");
  assert.match(shell("storctl session delete --user dora@example.com --dry-run 2>&1"), /storctl token delete kept/);

  groups.dora = ["staff"];
  const asViewer = await logInAs(await open(), "dora");
  await asViewer.goto("about:blank");
  await isLoggedOut(asAdmin);
  groups.dora = [];
  const refused = await open();
  await begin(refused);
  await isRefused(refused, await authorize(refused, "dora"), 403, "is in no group");
  await isLoggedOut(asViewer);
}

async function unverifiedAddressFindsItsSessions(open) {
  provider.overrides = { email: "someone@example.com", email_verified: false };
  const page = await logInAs(await open(), "vera");
  provider.overrides = undefined;
  await page.goto("about:blank");
  assert.match(shell("storctl session list"), /vera \(unverified: someone@example\.com\)/);
  assert.match(shell("storctl audit list"), /user vera .*unverified: someone@example\.com/);
  shell("storctl session delete --user someone@example.com");
  await isLoggedOut(page);
}

async function openInTab(page, click) {
  const [tab] = await Promise.all([page.context().waitForEvent("page"), click()]);
  return tab;
}

async function tabsLinksAndFormsKeepTheirLogin(open) {
  const page = await open();
  await begin(page);
  const other = await openInTab(page, () => page.evaluate((url) => void window.open(url), `${origin}/ui/login/start`));
  await other.locator("[name=login]").waitFor();
  await other.close();
  await authorize(page, "otto");
  await sees(page, "h1", "Volumes");

  // A link on another site, as in an alert.
  await page.goto(`${provider.issuer}/nothing`);
  await page.evaluate((url) => location.assign(url), `${origin}/ui/volumes`);
  await follow(page, "Create volume");

  await fill(page, { Name: "patient" });
  shell("storctl session delete --user otto@example.com");
  await fill(page, { Size: "1Mi" });
  await sees(page, "#connection", "Your session has ended");
  const tab = await openInTab(page, () => follow(page, "Log in"));
  await tab.getByLabel("API token").fill(adminToken);
  await tab.keyboard.press("Enter");
  await sees(tab, "h1", "Overview");
  await tab.close();
  await fill(page, { Size: "2Mi" });
  await page.locator("#connection").waitFor({ state: "hidden" });
  await press(page, "Create volume");
  await sees(page, "h1", "patient");
  await page.close();
}

async function cookieIsNoBearerToken(page) {
  const [cookie] = await page.context().cookies(`${origin}/ui`);
  assert.ok(cookie.httpOnly && cookie.secure && cookie.sameSite === "Strict");
  const get = async (token) => (await fetch("/api/v1/volumes", { headers: { authorization: `Bearer ${token}` } })).status;
  assert.equal(await page.evaluate(get, adminToken), 200);
  assert.equal(await page.evaluate(get, cookie.value), 401);
}

async function storctlLogsIn(page, user, host = "127.0.0.1") {
  const login = ownStorctl(`login ${origin} --oidc --ca-file ca.pem --callback-port ${callbackPort} --callback-host ${host}`);
  const lines = createInterface({ input: login.child.stderr });
  const printed = new Promise((resolve) => lines.on("line", (line) => line.startsWith(provider.issuer) && resolve(line)));
  try {
    await page.goto(await Promise.race([printed, login]));
    await authorize(page, user);
    await login;
  } finally {
    login.child.kill();
  }
}

async function sessionOfPublicClientExpires(page) {
  await configure("--client-id public --session-lifetime 2s");
  await begin(page);
  assert.equal((await authorize(page, "vera")).status(), 200);
  await page.getByLabel("API token").waitFor();
  await isLoggedOut(page);
}

async function onlyNewLoginsNeedTheProvider(open, admin) {
  provider.stop();
  const page = await open();
  await begin(page);
  await sees(page, ".notice", "cannot use the OpenID provider");
  await cookieIsNoBearerToken(await logIn(page, adminToken));
  shell("storctl volume create db2 1Mi");
  await ownStorctl("volume create db3 1Mi");
  await admin.goto("/ui/audit");
  await sees(admin, "tr", /user otto@example\.com.*create-volume db3/);
}

async function storctlLogsOut() {
  shell(`cd '${directory}' && cp -a home saved`);
  kill("c1");
  await assert.rejects(ownStorctl("logout --timeout 2s"), { stderr: /the session was not revoked/ });
  start("c1");
  await ownStorctl("logout");
  assert.deepEqual(sessionsOf("otto"), []);
  shell(`cd '${directory}' && cp -aT saved home`);
  await assert.rejects(ownStorctl("volume list"), NOT_AUTHORIZED);
}

await withBrowser(async (open) => {
  shell("storctl tenant create a && storctl volume create a.mine 1Mi --tenant a");
  await sessionOfPublicClientExpires(await open());

  writeFileSync(`${directory}/client.secret`, `${clientSecret}\n`);
  await configure("--client-id stor --client-secret-file client.secret");
  assert.ok(!shell("storctl oidc show -o json && storctl audit list -o json").includes(clientSecret));
  await changeOfOneSettingKeepsTheSecret();
  const admin = await logInAs(await open(), "ada");
  await cookieIsNoBearerToken(admin);
  await revocationEndsSessions(admin, await groupsGiveRoles(open, admin));
  await invalidLoginsAreRefused(open);
  await codeWorksOnceAndLogoutRevokes(open);
  await loginEndsSessionsWithMoreAccess(open);
  await unverifiedAddressFindsItsSessions(open);
  await tabsLinksAndFormsKeepTheirLogin(open);

  writeFileSync(`${directory}/ca.pem`, await admin.evaluate(async () => (await fetch("/ca.pem")).text()));
  reserved.close();
  await assert.rejects(storctlLogsIn(await open(), "sam"), { ...NOT_AUTHORIZED, stderr: /is in no group/ });
  await storctlLogsIn(await open(), "otto", "localhost");
  await assert.rejects(ownStorctl("token list"), { ...NOT_AUTHORIZED, stderr: /for a group with the role admin/ });
  await onlyNewLoginsNeedTheProvider(open, admin);
  await storctlLogsOut();

  await admin.goto("about:blank");
  shell("storctl oidc delete --yes");
  await isLoggedOut(admin);
});
