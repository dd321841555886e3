// Users log in through Debian's Glewlwyd, with its own login pages and the manual's commands.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { generateKeyPairSync } from "node:crypto";
import { once } from "node:events";
import { cpSync, readFileSync, realpathSync, writeFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { directory, follow, json, origin, sees, shell, withBrowser } from "./harness.mjs";
import { clientSecret, listen } from "./login-provider.mjs";

const PASSWORD = "a long password";
const usr = realpathSync(shell("command -v glewlwyd")).replace(/\/bin\/glewlwyd$/, "");
const reserved = [await listen(), await listen()];
const [port, callbackPort] = reserved.map((server) => server.address().port);
const site = `http://localhost:${port}`;
const issuer = `${site}/api/oidc`;

/** Starts Glewlwyd on loopback with the settings of its package. */
async function start() {
  const [database, pages] = [`${directory}/glewlwyd.db`, `${directory}/glewlwyd`];
  shell(`sqlite3 '${database}' <'${usr}/share/dbconfig-common/data/glewlwyd/install/sqlite3'`);
  shell(`mkdir '${pages}' && tar -chC /usr/share/glewlwyd/webapp --exclude config.json --exclude '*.map' . | tar -xC '${pages}'`);
  cpSync("/usr/share/glewlwyd/templates/config.json", `${pages}/config.json`);
  const own = `bind_address="127.0.0.1"
    static_files_path="${pages}/"
    database={ type="sqlite3"; path="${database}"; }`;
  const settings = readFileSync(`${usr}/share/glewlwyd/templates/glewlwyd-debian.conf.properties`, "utf8")
    .replace(/^port=.*/m, `port=${port}`)
    .replace(/^log_mode=.*/m, 'log_mode="console"')
    .replace(/^@include.*/m, own)
    .replace("_G_EXTRNAL_URL_", site)
    .replaceAll('"/usr/lib/', `"${usr}/lib/`);
  writeFileSync(`${directory}/glewlwyd.conf`, settings);
  reserved.forEach((server) => server.close());
  const server = spawn("stdbuf", ["-oL", "glewlwyd", "--config-file", `${directory}/glewlwyd.conf`], { stdio: ["ignore", "pipe", "inherit"] });
  process.on("exit", () => server.kill());
  await lineOf(server, server.stdout, (line) => line.includes("Glewlwyd started"));
  return server;
}

/** The first matching line of a process, unless that exits before. */
function lineOf(child, stream, matches) {
  const lines = [];
  return new Promise((resolve, reject) => {
    createInterface({ input: stream }).on("line", (line) => (matches(line) ? resolve(line) : lines.push(line)));
    child.on("close", () => reject(new Error(lines.join("\n"))));
  });
}

/** Adds the OpenID plugin, the client and three users through Glewlwyd's API. */
async function configure() {
  let cookie = "";
  const send = async (method, path, body) => {
    const headers = { "content-type": "application/json", cookie };
    const response = await fetch(`http://127.0.0.1:${port}/api/${path}`, { method, headers, body: JSON.stringify(body) });
    assert.ok(response.ok, `${path}: ${response.status} ${await response.text()}`);
    cookie ||= response.headers.get("set-cookie").split(";")[0];
  };
  await send("POST", "auth/", { username: "admin", password: "password" });
  const format = { groups: { multiple: true, read: true, write: true, "profile-read": true } };
  const storage = { "use-glewlwyd-connection": true, "data-format": format };
  await send("PUT", "mod/user/database", { module: "database", display_name: "users", order_rank: 0, parameters: storage });
  await send("PUT", "mod/user/database/reset", {});
  const pem = { format: "pem" };
  const keys = generateKeyPairSync("ec", { namedCurve: "P-256" });
  const parameters = {
    iss: issuer,
    "jwt-type": "ecdsa",
    "jwt-key-size": "256",
    key: keys.privateKey.export({ ...pem, type: "sec1" }),
    cert: keys.publicKey.export({ ...pem, type: "spki" }),
    "jwks-show": true,
    "access-token-duration": 3600,
    "refresh-token-duration": 3600,
    "code-duration": 600,
    "auth-type-code-enabled": true,
    "pkce-allowed": true,
    "pkce-required": true,
    "email-claim": "mandatory",
    "allowed-scope": ["openid"],
    claims: [{ name: "groups", "user-property": "groups", type: "string", mandatory: true }],
  };
  await send("POST", "mod/plugin/", { module: "oidc", name: "oidc", display_name: "OpenID", parameters });
  await send("POST", "client/", {
    client_id: "stor",
    name: "Stor",
    confidential: true,
    password: clientSecret,
    token_endpoint_auth_method: ["client_secret_basic"],
    authorization_type: ["code"],
    redirect_uri: [`${origin}/ui/login/callback`, `http://127.0.0.1:${callbackPort}/callback`],
    scope: [],
  });
  for (const [username, groups] of Object.entries({ ada: ["staff", "storage"], otto: ["on-call"], sam: ["sales"] })) {
    await send("POST", "user/", { username, password: PASSWORD, email: `${username}@example.com`, scope: ["openid"], groups });
  }
}

async function authorize(page, user) {
  await page.locator("#username").fill(user);
  await page.locator("#password").fill(PASSWORD);
  await page.locator("#loginbut").click();
  await page.getByRole("button", { name: "Grant access" }).click();
  await page.getByRole("button", { name: "Continue" }).click();
}

async function logInToConsole(page, user) {
  await page.goto("/ui/volumes");
  await follow(page, "Log in with your account");
  await authorize(page, user);
  return page;
}

const server = await start();
await configure();
writeFileSync(`${directory}/secret`, clientSecret);
shell(`storctl oidc set --issuer ${issuer} --client-id stor --client-secret-file '${directory}/secret' --map storage=admin`);
shell("storctl oidc map on-call=operator");

await withBrowser(async (open) => {
  const admin = await logInToConsole(await open(), "ada");
  await sees(admin, "h1", "Volumes");
  await sees(await logInToConsole(await open(), "sam"), ".notice", "sam@example.com is in no group");

  writeFileSync(`${directory}/ca.pem`, await admin.evaluate(async () => (await fetch("/ca.pem")).text()));
  const options = ["login", origin, "--oidc", "--ca-file", "ca.pem", "--callback-port", `${callbackPort}`];
  const login = spawn("storctl", options, { cwd: directory, env: { PATH: process.env.PATH, HOME: `${directory}/home` } });
  process.on("exit", () => login.kill());
  const [exit, page] = [once(login, "exit"), await open()];
  await page.goto(await lineOf(login, login.stderr, (line) => line.startsWith(site)));
  await authorize(page, "otto");
  assert.equal((await exit)[0], 0);
  shell(`env -i PATH="$PATH" HOME='${directory}/home' storctl volume create db 1Mi`);
  const sessions = json("session list").items.map(({ user, role }) => `${user} ${role}`);
  assert.deepEqual(sessions.sort(), ["ada@example.com admin", "otto@example.com operator"]);
});
server.kill();
