// The client beside libraries that wrap `node:http`.

import assert from "node:assert/strict";
import { execSync } from "node:child_process";
import { readFileSync } from "node:fs";
import { it } from "node:test";

import { endpoints, LONG_MS, runNode, startProxy, temporaryFolder } from "./cluster.mjs";

const CREATE = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=test -keyout key -out cert";
const WRAPPERS = {
  // msw uses the same interceptors.
  nock: `require("nock").default("https://pay.example").get("/").reply(200);`,
  // No request may go to this proxy.
  "global-agent": `require("global-agent").bootstrap();
    GLOBAL_AGENT.HTTP_PROXY = "http://127.0.0.1:1";`,
};

const cwd = temporaryFolder();
execSync(`${CREATE} -addext subjectAltName=IP:127.0.0.1`, { cwd, stdio: "pipe" });
const cert = readFileSync(`${cwd}/cert`, "utf8");
const key = readFileSync(`${cwd}/key`, "utf8");
const secure = await startProxy(endpoints[0], (_, forward) => forward(), { cert, key });
const tls = JSON.stringify({ ca: cert });

const takeLock = (endpoint, options) => `
  const { Client } = require("lockring");
  new Client("${endpoint}", ${options})
    .lock("a/b", { ttlMs: ${LONG_MS} })
    .then((lock) => lock.release());`;

const PROGRAMS = {
  "takes a lock": takeLock(endpoints[0], "{}"),
  "takes a lock with TLS": takeLock(secure, tls),
  "forwards to a ring member with TLS": `
    const { Forwarder } = require("./dist/ring/forward.js");
    const forwarder = new Forwarder(${LONG_MS}, ${tls});
    const member = { session: "1", addresses: { http: "${secure}" } };
    const server = require("node:http").createServer(async (_, response) => {
      // On a busy machine, connecting can time out.
      for (let left = 10; left > 0; left--) {
        if (await forwarder.forward(response, new Promise(() => {}), Buffer.of(), member)) return;
      }
      process.exit(1);
    });
    server.listen(0, "127.0.0.1", async () => {
      const { ok } = await fetch("http://127.0.0.1:" + server.address().port + "/healthz");
      process.exit(ok ? 0 : 1);
    });`,
};

for (const [library, wrap] of Object.entries(WRAPPERS)) {
  for (const [action, code] of Object.entries(PROGRAMS)) {
    it(`${action} beside ${library}`, async () => {
      assert.deepEqual(await runNode("--eval", wrap + code).exit, [0, null]);
    });
  }
}
