// Uses one application in Chromium: node browser.cjs APPLICATION INGRESS_ADDRESS SCREENSHOT_DIRECTORY

const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const { createHash } = require("node:crypto");
const { setTimeout: pause } = require("node:timers/promises");
const { chromium } = require("playwright-core");

const [application, address, screenshots] = process.argv.slice(2);
const TIMEOUT_MS = 90_000;

const screenshot = (page, name) => page.screenshot({ path: `${screenshots}/${application}-${name}.png` });
const gantry = (...words) => execFileSync(process.env.GANTRY_BIN, words);
const sha256 = (bytes) => createHash("sha256").update(bytes).digest("hex");

/** Opens a URL until it has the status, because a change takes a moment to reach the node. */
async function open(page, url, status = 200) {
  const deadline = Date.now() + TIMEOUT_MS;
  for (;;) {
    const outcome = await page.goto(url).then((response) => response.status(), String);
    if (outcome === status) return;
    assert(Date.now() < deadline, `${url}: expected ${status}, got ${outcome}`);
    await pause(500);
  }
}

function digestOf(page, url) {
  return page.evaluate(async (url) => {
    const digest = await crypto.subtle.digest("SHA-256", await (await fetch(url)).arrayBuffer());
    return Array.from(new Uint8Array(digest), (byte) => byte.toString(16).padStart(2, "0")).join("");
  }, url);
}

/** Uploads a file to DokuWiki with the browser's session and chunked HTTP/1.1, which no browser sends. Returns the status. */
async function uploadInChunks(page, url, input) {
  const cookies = (await page.context().cookies()).map(({ name, value }) => `${name}=${value}`);
  const headers = ["Transfer-Encoding: chunked", "Content-Type: application/octet-stream", `Cookie: ${cookies.join("; ")}`];
  const options = ["-sk", "--http1.1", "--connect-to", `::${address}:`, "--data-binary", "@-", "-o", "/dev/null", "-w", "%{http_code}"];
  return Number(execFileSync("curl", [...options, ...headers.flatMap((header) => ["-H", header]), url], { input }));
}

async function dokuwiki(page) {
  const base = "https://wiki.example.com/dokuwiki";
  await open(page, "http://wiki.example.com/");
  assert(page.url().startsWith(base), page.url());
  await page.goto(`${base}/doku.php?do=login`);
  await page.fill("[name=u]", "ada");
  await page.fill("[name=p]", "secret");
  await page.click("#dw__login [type=submit]");
  await page.getByText("Logged in as").waitFor();
  const session = (await page.context().cookies()).find(({ name }) => name === "DokuWiki");
  assert(session.secure, "DokuWiki does not know that the client uses HTTPS");

  // Above the default limit of the class, and too large for a buffer in memory.
  const numbers = Array.from({ length: 250_000 }, (_, index) => index).join("\n");
  const files = [
    { name: "form.pdf", mimeType: "application/pdf", buffer: Buffer.from(numbers) },
    { name: "picture.png", mimeType: "image/png", buffer: await page.screenshot() },
  ];
  await page.goto(`${base}/doku.php?do=media&tab_files=upload`);
  await page.setInputFiles(".qq-upload-button input", files);
  await page.click("#mediamanager__upload_button");
  await page.locator(".qq-upload-success").nth(1).waitFor();
  await screenshot(page, "upload");

  await page.goto(`${base}/doku.php?id=start&do=edit`);
  const token = await page.inputValue("#dw__editform [name=sectok]");
  await page.fill("#wiki__text", "====== Grüße ======\n{{form.pdf}}\n\n{{picture.png?500}}");
  await page.click("#edbtn__save");
  await page.getByRole("heading", { name: "Grüße" }).waitFor();
  await page.waitForFunction(() => document.querySelector("img.media")?.naturalWidth > 0);
  await screenshot(page, "page");

  const upload = `${base}/lib/exe/ajax.php?call=mediaupload&sectok=${token}&qqfile=`;
  assert.equal(await uploadInChunks(page, `${upload}chunked.pdf`, numbers), 200);
  // A stream has no Content-Length in HTTP/2.
  const stream = async ([url, text]) => (await fetch(url, { method: "POST", body: new Blob([text]).stream(), duplex: "half" })).status;
  assert.equal(await page.evaluate(stream, [`${upload}stream.pdf`, numbers]), 200);
  for (const name of ["form.pdf", "chunked.pdf", "stream.pdf"]) {
    assert.equal(await digestOf(page, `${base}/lib/exe/fetch.php?media=${name}`), sha256(numbers), `${name} has other content`);
  }
  assert.equal(await page.evaluate(stream, [`${upload}large.pdf`, numbers.repeat(3)]), 413);

  // Apache would answer 404.
  assert.equal((await page.goto("https://wiki.example.com/data/pages/start.txt")).status(), 403);
  await screenshot(page, "denied");
}

async function nodeRed(page) {
  const encodings = new Map();
  const sockets = [];
  page.on("response", (response) => encodings.set(new URL(response.url()).pathname, response.headers()["content-encoding"]));
  page.on("websocket", (socket) => sockets.push(socket.url()));
  await open(page, "https://flows.example.com/red/");
  await page.locator("#red-ui-workspace-tabs li").first().waitFor();
  await page.locator("#red-ui-loading-progress").waitFor({ state: "hidden" });
  const flow = [
    { id: "in", type: "inject", payload: "over a WebSocket", payloadType: "str", repeat: "", x: 200, y: 100, wires: [["out"]] },
    { id: "out", type: "debug", active: true, tosidebar: true, x: 450, y: 100, wires: [] },
  ];
  await page.evaluate((nodes) => void RED.view.importNodes(nodes), flow);
  // The imported nodes follow the mouse until a click places them.
  await page.mouse.move(400, 250, { steps: 10 });
  await page.mouse.click(400, 250);
  await page.click("#red-ui-header-button-deploy");
  await page.getByText("Successfully deployed").waitFor();
  await page.click("#red-ui-tab-debug-link-button");
  await page.click("#in .red-ui-flow-node-button-button");
  await page.locator(".red-ui-debug-msg-payload", { hasText: "over a WebSocket" }).waitFor();
  await screenshot(page, "flow");
  assert.deepEqual(sockets, ["wss://flows.example.com/red/comms"], "the editor had to reconnect");
  assert.match(encodings.get("/red/red/red.min.js") ?? "identity", /^(zstd|br|gzip)$/);
}

async function addGroup(page, name) {
  await page.fill("#id_name", name);
  await page.click("[name=_addanother]");
  await page.locator(".messagelist .success", { hasText: name }).waitFor();
}

async function django(page) {
  const host = "office.example.com";
  const form = `https://${host}/admin/auth/group/add/`;
  await open(page, `https://${host}/static/admin/css/base.css`);
  await open(page, form.replace("https", "http"));
  await page.fill("#id_username", "ada");
  await page.fill("#id_password", "secret");
  await page.click("[type=submit]");
  await page.waitForURL(form);
  // These requests arrive around the time at which Gunicorn closes an idle connection.
  for (const idleMs of [0, 1800, 2000, 2800]) {
    await pause(idleMs);
    await addGroup(page, `Idle for ${idleMs} ms`);
  }
  await screenshot(page, "admin");

  const visitor = await page.context().newPage();
  gantry("ingress", "maintenance", "on", host, "--namespace", "office");
  await open(visitor, form, 503);
  await visitor.getByText(/maintenance/i).first().waitFor();
  await screenshot(visitor, "maintenance");
  gantry("ingress", "maintenance", "off", host, "--namespace", "office");
  await open(visitor, form);
  await visitor.close();
  await addGroup(page, "Form from before the maintenance");
  await screenshot(page, "resumed");
}

async function main() {
  const browser = await chromium.launch({
    executablePath: process.env.CHROMIUM ?? "/usr/bin/chromium",
    args: [`--host-resolver-rules=MAP *.example.com ${address}, MAP * ~NOTFOUND`, "--no-proxy-server", "--ignore-certificate-errors"],
  });
  const context = await browser.newContext({ locale: "en-US" });
  context.setDefaultTimeout(TIMEOUT_MS);
  const page = await context.newPage();
  try {
    await { dokuwiki, django, "node-red": nodeRed }[application](page);
  } catch (error) {
    console.error(error);
    process.exitCode = 1;
    await screenshot(page, "failure");
  } finally {
    await browser.close();
  }
}

main();
