// An independent OpenID provider on loopback. As `localhost`, it is another site than the console at 127.0.0.1.
import { generateKeyPairSync, sign } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import Provider from "oidc-provider";

/** Needs escaping in Basic authentication. */
export const clientSecret = "a+secret/with:signs%";

export async function listen() {
  const server = createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  return server;
}

/** Starts a provider with the confidential client `stor` and the public client `public`. `groups` is by user. */
export async function startProvider(groups, redirect_uris) {
  const server = await listen();
  const { privateKey } = generateKeyPairSync("rsa", { modulusLength: 2048 });
  const handle = {
    issuer: `http://localhost:${server.address().port}`,
    /** Claims that replace those of each ID token. Its signature stays valid. */
    overrides: undefined,
    stop() {
      server.close();
      server.closeAllConnections();
    },
  };
  const provider = new Provider(handle.issuer, {
    clients: [
      { client_id: "stor", client_secret: clientSecret, redirect_uris },
      { client_id: "public", token_endpoint_auth_method: "none", redirect_uris },
    ],
    pkce: { methods: ["S256"], required: () => true },
    jwks: { keys: [privateKey.export({ format: "jwk" })] },
    cookies: { keys: ["test"] },
    claims: { email: ["email", "email_verified"], groups: ["groups"] },
    ttl: { AccessToken: 600, AuthorizationCode: 600, Grant: 600, IdToken: 600, Interaction: 600, Session: 600 },
    findAccount: (_, user) => ({
      accountId: user,
      claims: () => ({ sub: user, email: `${user}@example.com`, email_verified: true, groups: groups[user] }),
    }),
  });
  provider.use(async (context, next) => {
    await next();
    if (typeof context.body === "string") {
      // The provider's pages would load a font from the internet.
      context.body = context.body.replace(/@import url\(.*?\);/g, "");
    } else if (context.body?.id_token && handle.overrides) {
      const [header, payload] = context.body.id_token.split(".");
      const claims = { ...JSON.parse(Buffer.from(payload, "base64url")), ...handle.overrides };
      const message = `${header}.${Buffer.from(JSON.stringify(claims)).toString("base64url")}`;
      context.body.id_token = `${message}.${sign("sha256", Buffer.from(message), privateKey).toString("base64url")}`;
    }
  });
  server.on("request", provider.callback());
  return handle;
}

/** Fills in the provider's pages, and returns the response of the redirect URI. */
export async function authorize(page, user) {
  await page.locator("[name=login]").fill(user);
  await page.locator("[name=password]").fill("any");
  await page.getByRole("button", { name: "Sign-in" }).click();
  const [response] = await Promise.all([
    page.waitForResponse(/\/callback\?/),
    page.getByRole("button", { name: "Continue" }).click(),
  ]);
  return response;
}
