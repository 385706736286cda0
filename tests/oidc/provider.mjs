// An OpenID Connect provider for tests: oidc-provider behind HTTPS. See README.md.

import { execFileSync } from "node:child_process";
import { generateKeyPairSync, randomUUID } from "node:crypto";
import { existsSync, mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { createServer } from "node:https";

const library = `${process.env.GANTRY_CACHE}/oidc-provider/node_modules/oidc-provider/lib`;
const { default: Provider } = await import(`${library}/index.js`);

const [directory, issuer, ...consoleRedirects] = process.argv.slice(2);
const { hostname, port } = new URL(issuer);
const read = (name) => (existsSync(name) ? readFileSync(name, "utf8") : undefined);

function createCertificates() {
  const common = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30";
  const openssl = (options) => execFileSync("openssl", `${common} ${options}`.split(" "), { stdio: "pipe" });
  openssl("-subj /CN=provider-ca -keyout ca.key -out ca.pem");
  const extensions = `-addext subjectAltName=IP:${hostname} -addext basicConstraints=CA:FALSE`;
  openssl(`-subj /CN=provider -CA ca.pem -CAkey ca.key -keyout tls.key -out tls.pem ${extensions}`);
}

function findAccount(_context, name) {
  const groups = read(`users/${name}`)?.split(/\s+/).filter(Boolean);
  const claims = { sub: name, email: `${name}@example.com`, email_verified: true, groups };
  return groups && { accountId: name, claims: () => claims };
}

const records = new Map();

/** Storage that outlives a key rotation, which replaces the provider. */
function adapter(model) {
  const key = (id) => `${model}:${id}`;
  const having = (field, value) =>
    [...records].filter(([id, record]) => id.startsWith(key("")) && record[field] === value);
  return {
    upsert: async (id, record) => void records.set(key(id), record),
    find: async (id) => records.get(key(id)),
    findByUid: async (uid) => having("uid", uid)[0]?.[1],
    findByUserCode: async (code) => having("userCode", code)[0]?.[1],
    consume: async (id) => void (records.get(key(id)).consumed = Math.floor(Date.now() / 1000)),
    destroy: async (id) => void records.delete(key(id)),
    revokeByGrantId: async (grant) => having("grantId", grant).forEach(([id]) => records.delete(id)),
  };
}

function createProvider() {
  const { privateKey } = generateKeyPairSync("rsa", { modulusLength: 2048 });
  const client = {
    // The loopback redirect of a native client may have any port (RFC 8252, section 7.3).
    application_type: "native",
    token_endpoint_auth_method: "none",
    grant_types: ["authorization_code", "refresh_token", "urn:ietf:params:oauth:grant-type:device_code"],
    redirect_uris: ["http://localhost:8000", ...consoleRedirects],
  };
  const provider = new Provider(issuer, {
    adapter: (model) => adapter(model),
    clients: [
      { ...client, client_id: "gantry" },
      { ...client, client_id: "other" },
      {
        ...client,
        client_id: "confidential",
        client_secret: "secret",
        token_endpoint_auth_method: "client_secret_basic",
      },
    ],
    claims: { email: ["email", "email_verified"], groups: ["groups"], profile: ["name"] },
    conformIdTokenClaims: !existsSync("claims-in-id-token"),
    cookies: { keys: ["test"] },
    features: { deviceFlow: { enabled: true }, revocation: { enabled: true } },
    findAccount,
    jwks: { keys: [{ ...privateKey.export({ format: "jwk" }), kid: randomUUID() }] },
    ttl: { IdToken: () => Number(read("id-token-seconds") ?? 3600) },
  });
  provider.on("grant.success", ({ oidc }) =>
    console.log(`granted ${oidc.params.grant_type} ${oidc.account.accountId}`),
  );
  provider.on("grant.error", (_context, error) => console.log(`refused: ${error.error_detail ?? error.message}`));
  provider.on("server_error", (_context, error) => console.log(error));
  // The built-in pages import a font from the internet.
  provider.use(async (context, next) => {
    await next();
    if (typeof context.body === "string") context.body = context.body.replace(/@import url\(.*?\);/g, "");
  });
  return provider.callback();
}

mkdirSync(`${directory}/users`, { recursive: true });
process.chdir(directory);
if (!existsSync("tls.pem")) createCertificates();
let current = { key: read("key"), handle: createProvider() };

function serve(request, response) {
  if (existsSync("down")) {
    console.log(`dropped ${request.url}`);
    return request.socket.destroy();
  }
  if (read("key") !== current.key) current = { key: read("key"), handle: createProvider() };
  return current.handle(request, response);
}

const tls = { key: read("tls.key"), cert: read("tls.pem") };
createServer(tls, serve).listen(port, hostname, () => writeFileSync("ready", ""));
