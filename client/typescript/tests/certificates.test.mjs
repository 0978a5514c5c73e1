// The files for TLS, without a cluster.

import assert from "node:assert/strict";
import { execSync } from "node:child_process";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { it } from "node:test";

import { certificateSource } from "../dist/certificates.js";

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
