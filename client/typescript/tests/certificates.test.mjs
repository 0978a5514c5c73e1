// The files for TLS, without a cluster.

import assert from "node:assert/strict";
import { execSync } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { it } from "node:test";
import { connect, createServer } from "node:tls";

import { certificateSource } from "../dist/certificates.js";
import { readEnvironment } from "../dist/environment.js";
import { tokenSource } from "../dist/token.js";

const CREATE = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=test -keyout key -out cert";

it("reloads a certificate after a change of directory", (test) => {
  const folder = mkdtempSync(`${tmpdir()}/lockring-test-`);
  test.after(() => rmSync(folder, { recursive: true }));
  process.chdir(folder);
  execSync(CREATE, { stdio: "pipe" });
  const context = certificateSource({ certFile: "cert", keyFile: "key" });
  const first = context();

  execSync(CREATE, { stdio: "pipe" });
  process.chdir("/");
  assert.notEqual(context(), first);
});

it("accepts files and variables as they are pasted", async (test) => {
  const folder = mkdtempSync(`${tmpdir()}/lockring-test-`);
  test.after(() => rmSync(folder, { recursive: true }));
  process.chdir(folder);
  execSync(`${CREATE} && echo secret >token`, { stdio: "pipe" });
  const identity = { cert: readFileSync("cert"), key: readFileSync("key") };
  const server = createServer(identity, (socket) => socket.end()).listen(0, "127.0.0.1");
  test.after(() => server.close());
  await once(server, "listening");

  const pasted = (text) => `\ufeff${text.replaceAll("\n", " \r\n  ")} \r\n`;
  for (const file of ["cert", "key", "token"]) {
    writeFileSync(file, pasted(readFileSync(file, "utf8")));
  }
  const files = { TOKEN_FILE: "token", CACERT: "cert", CERT: "cert", KEY: "key" };
  for (const [name, value] of Object.entries({ ...files, ENDPOINTS: "127.0.0.1:1", TOKEN: "" })) {
    process.env[`LOCKRING_${name}`] = pasted(value);
  }
  const { endpoints, options } = readEnvironment();
  assert.equal(endpoints, "127.0.0.1:1");
  assert.equal(tokenSource(options.token, options.tokenFile)(), "secret");

  const secureContext = certificateSource(options)();
  const socket = connect(server.address().port, "127.0.0.1", { secureContext, servername: "test" });
  await once(socket, "secureConnect");
  assert.ok(socket.authorized);
  socket.end();
});

it("refuses a CA that contains no certificate", () => {
  for (const ca of [Buffer.alloc(0), " \n", "some text"]) {
    assert.throws(() => certificateSource({ ca }), /contains no certificate/);
  }
});
