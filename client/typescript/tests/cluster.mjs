// A cluster for the tests of one file, and faults between it and its clients.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import { tmpdir } from "node:os";
import { createInterface } from "node:readline";
import { buffer } from "node:stream/consumers";
import { after } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";

/** The directory of the package. */
export const directory = fileURLToPath(new URL("..", import.meta.url));
export const program = process.env.LOCKRING ?? `${directory}../../target/debug/lockring`;
process.env.LOCKRING_PROGRAM = program;
process.env.LOCKRING_LIFE_DIR = temporaryFolder();

const options = ["dev", "--ephemeral", "--base-port", "0", "--restart", "--json"];
const dev = spawn(program, options, { stdio: ["ignore", "pipe", "ignore"] });
after(async () => {
  dev.kill("SIGINT");
  await once(dev, "exit");
});

const [started] = await once(createInterface({ input: dev.stdout }), "line");
/** The nodes, with the fields `id`, `api` (the address) and `pid`. Killed nodes start again. */
export const { nodes } = JSON.parse(started);
export const endpoints = nodes.map((node) => node.api);
const health = await fetch(`${endpoints[0]}/healthz`);
const identity = { "lockring-cluster": health.headers.get("lockring-cluster") };

/** Sends a request to the first node. */
export async function call(path, body) {
  const method = body ? "POST" : "GET";
  const headers = { "content-type": "application/json" };
  const response = await fetch(endpoints[0] + path, {
    method,
    headers,
    body: JSON.stringify(body),
  });
  return await response.json();
}

/** A TTL that is longer than the tests. */
export const LONG_MS = 3_600_000;

/** Waits for a condition. */
export async function until(isTrue) {
  const signal = AbortSignal.timeout(60_000);
  while (!(await isTrue())) await sleep(10, undefined, { signal });
}

export const isWaitedFor = async (name) => (await call(`/v1/locks/${name}`)).queue_total > 0;

/** Creates a folder that is deleted after the tests. */
export function temporaryFolder() {
  const folder = mkdtempSync(`${tmpdir()}/lockring-test-`);
  process.once("exit", () => rmSync(folder, { recursive: true, force: true }));
  return folder;
}

/** A response that never arrives. */
export const silence = () => new Promise(() => {});

/**
 * Starts a proxy of a node. `respond(request, forward)` returns the response to each request, or
 * `null` to close the connection. `forward()` returns the response of the node. `request.content`
 * is the body. `certificates` are the options for an HTTPS server.
 */
export async function startProxy(node, respond, certificates) {
  const protocol = certificates ? https : http;
  const server = protocol.createServer({ ...certificates }, async (request, response) => {
    const content = (request.content = await buffer(request).catch(silence));
    const forward = async () => {
      const { method, url: path } = request;
      const headers = { ...request.headers, host: new URL(node).host };
      const forwarded = http.request(node, { method, path, headers }).end(content);
      // The wait of a client that is gone can last until the cluster stops.
      const failed = (error) => (request.socket.destroyed ? silence() : Promise.reject(error));
      const [answer] = await once(forwarded, "response").catch(failed);
      return { status: answer.statusCode, headers: answer.headers, body: await buffer(answer) };
    };
    const answer = await respond(request, forward);
    if (answer) response.writeHead(answer.status, answer.headers ?? identity).end(answer.body);
    else request.socket.destroy();
  });
  after(() => server.close().closeAllConnections());
  await once(server.listen(0, "127.0.0.1"), "listening");
  return `${certificates ? "https" : "http"}://127.0.0.1:${server.address().port}`;
}

/** Starts a program with a `client`. */
export function run(code) {
  const start = `import { Client } from "lockring";
    const client = new Client(${JSON.stringify(endpoints)});`;
  return runNode("--input-type=module", "--eval", start + code);
}

/** Starts a program. `line()` returns the next line that it prints. */
export function runNode(...options) {
  const stdio = ["pipe", "pipe", "inherit"];
  const child = spawn(process.execPath, options, { cwd: directory, stdio });
  after(() => child.kill("SIGKILL"));
  const lines = createInterface({ input: child.stdout })[Symbol.asyncIterator]();
  const line = async () => {
    const { done, value } = await lines.next();
    if (done) throw new Error("the program has ended");
    return value;
  };
  return { child, exit: once(child, "exit"), line };
}
