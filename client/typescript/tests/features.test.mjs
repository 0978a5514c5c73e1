// Settings of locks and clients, elections, liveness files, and the cluster for tests.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import fs from "node:fs";
import os from "node:os";
import { describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Client, ClientClosedError, LockLostError, LockTimeoutError } from "lockring";
import { TestCluster } from "lockring/testing";

import {
  call,
  endpoints,
  isWaitedFor,
  LONG_MS,
  program,
  run,
  runNode,
  silence,
  startProxy,
  temporaryFolder,
  until,
} from "./cluster.mjs";

const client = new Client(endpoints, { onWarning: () => {} });
const long = { ttlMs: LONG_MS };

describe("features", { concurrency: true }, () => {
  it("takes several locks, and waits for them in the order of their bytes", async () => {
    // JavaScript's own order is the opposite.
    const first = "all-\uff21";
    const second = "all-\u{1f512}";
    const held = await client.lockAll([second, "all-other"], long);
    assert.equal(held.fence, (await client.holders(second))[0].fence);
    await assert.rejects(client.lockAll([second, first], { waitMs: 0 }), LockTimeoutError);
    const wait = client.lockAll([second, first, second], long);
    await until(() => isWaitedFor(second));
    const [{ fence }] = await client.holders(first);
    await held.release();
    const lock = await wait;
    assert.deepEqual(Object.fromEntries(lock.fences), { [first]: fence, [second]: lock.fence });
    await call(`/v1/locks/${first}/break`, { reason: "test" });
    await assert.rejects(lock.release(), LockLostError);
    assert.deepEqual(await client.holders(second), []);
  });

  it("keeps the lock delay after a loss, but not after a release", async () => {
    const options = { ...long, lockDelayMs: 60_000 };
    await (await client.lock("delayed", options)).release();
    const respond = ({ url }, forward) => (url.endsWith("/renew") ? silence() : forward());
    const own = new Client(await startProxy(endpoints[0], respond), { onWarning: () => {} });
    const lock = await own.lock("delayed", { ...options, ttlMs: 8_000, waitMs: 0 });
    await until(() => lock.signal.aborted);
    await assert.rejects(lock.release(), LockLostError);
    await own.close();
    await until(async () => (await client.holders("delayed")).length === 0);
    await assert.rejects(client.lock("delayed", { waitMs: 0 }), LockTimeoutError);
  });

  it("counts the maximum hold time from the grant, not from the start of the wait", async () => {
    const held = await client.lock("limited", long);
    const wait = client.lock("limited", { ...long, maxHoldMs: 4_000 });
    await until(() => isWaitedFor("limited"));
    await sleep(4_000);
    await held.release();
    const lock = await wait;
    const next = await client.lock("limited");
    assert.match(lock.signal.reason.message, /maximum hold time/);
    await next.release();
  });

  it("runs a job once per period", async () => {
    await (await client.lockAll(["daily-1", "daily-2"], long)).release({ oncePerMs: LONG_MS });
    for (const name of ["daily-1", "daily-2"]) {
      await assert.rejects(client.lock(name, { waitMs: 0 }), LockTimeoutError);
    }
  });

  it("observes the leader, also without an event stream", async () => {
    const respond = ({ url }, forward) => (url.startsWith("/v1/events") ? silence() : forward());
    const observers = [new Client(endpoints), new Client(await startProxy(endpoints[0], respond))];
    const loops = observers.map((observer) => observer.observe("observed"));
    const next = () => Promise.all(loops.map(async (loop) => (await loop.next()).value?.value));
    assert.deepEqual(await next(), [undefined, undefined]);
    const leadership = await client.campaign("observed", "here", long);
    assert.deepEqual(await next(), ["here", "here"]);
    await Promise.all(observers.map((observer) => observer.close()));
    for (const loop of loops) await assert.rejects(loop.next(), ClientClosedError);
    await leadership.release();
  });

  it("reads a token file again, and keeps the token while the file is replaced", async () => {
    const tokenFile = `${temporaryFolder()}/token`;
    fs.writeFileSync(tokenFile, "one\n");
    const tokens = [];
    const node = await startProxy(endpoints[0], ({ headers }) => {
      tokens.push(headers.authorization);
      return { status: 200, body: '{"holders": []}' };
    });
    const own = new Client(node, { tokenFile });
    for (const text of ["one\n", "", "two\n"]) {
      fs.writeFileSync(tokenFile, text);
      await own.holders("token");
      assert.equal(tokens.at(-1), `Bearer ${text.trim() || "one"}`);
    }
    assert.throws(() => new Client(node, { tokenFile: `${tokenFile}-missing` }), /ENOENT/);
  });

  it("uses a client certificate and the path of an endpoint", async () => {
    const folder = temporaryFolder();
    execFileSync(program, ["cert", "--dir", folder, "127.0.0.1", "client"], { stdio: "ignore" });
    const read = (name) => fs.readFileSync(`${folder}/${name}`);
    const identity = (name) => ({ cert: read(`${name}.pem`), key: read(`${name}.key`) });
    const ca = read("ca.pem");
    const respond = (request, forward) => {
      assert.match(request.url, /^\/lockring\/(v1\/|healthz)/);
      request.url = request.url.slice("/lockring".length);
      return forward();
    };
    const server = { ...identity("127.0.0.1"), ca, requestCert: true };
    const gateway = await startProxy(endpoints[0], respond, server);
    const own = new Client(`${gateway}/lockring/`, { ...identity("client"), ca });
    const lock = await own.lock("certified", long);
    assert.equal((await own.holders("certified"))[0].owner, `${os.hostname()}/${process.pid}`);
    await lock.release();
    assert.throws(() => new Client(endpoints, { ca }), /is not encrypted/);
  });

  it("frees the locks of a dead worker of a cluster, but not of a live thread", async () => {
    const folder = temporaryFolder();
    fs.writeFileSync(
      `${folder}/program.mjs`,
      `import cluster from "node:cluster";
      import { once } from "node:events";
      import { isMainThread, parentPort, Worker } from "node:worker_threads";
      import { Client } from "${new URL("../dist/index.js", import.meta.url)}";
      process.env.LOCKRING_LIFE_DIR = "${folder}/life";
      const client = new Client(${JSON.stringify(endpoints)});
      const long = { ttlMs: ${LONG_MS} };
      if (cluster.isWorker) {
        globalThis.locks = [await client.lock("dead-1", long), await client.lock("dead-2", long)];
        process.kill(process.pid, "SIGKILL");
      } else if (!isMainThread) {
        const lock = await client.lock("thread", long);
        parentPort.postMessage("locked");
        await once(parentPort, "message");
        await lock.release();
        await client.close();
      } else {
        const thread = new Worker(new URL(import.meta.url));
        await once(thread, "message");
        await once(cluster.fork(), "exit");
        await (await client.lockAll(["dead-1", "dead-2"])).release();
        thread.postMessage("release");
      }`,
    );
    assert.deepEqual(await runNode(`${folder}/program.mjs`).exit, [0, null]);
    assert.deepEqual(fs.readdirSync(`${folder}/life`), []);
  });

  it("has one liveness file, which lists only the current sessions", async () => {
    const folder = `${temporaryFolder()}/life`;
    const { child, exit, line } = run(`
      process.env.LOCKRING_LIFE_DIR = "${folder}";
      const locks = await Promise.all([1, 2, 3].map((n) => client.lock("listed-" + n)));
      await locks[1].release();
      console.log("released");
      process.stdin.resume().on("end", async () => {
        await client.close();
        await Promise.allSettled(locks.map((lock) => lock.release()));
      });`);
    await line();
    const [name, ...others] = fs.readdirSync(folder);
    assert.deepEqual(others, []);
    const listed = () => fs.readFileSync(`${folder}/${name}`, "utf8").match(/^\w{32}$/gm);
    await until(() => listed().length === 2);
    child.stdin.end();
    await exit;
    assert.deepEqual(fs.readdirSync(folder), []);
  });

  it("neither locks the liveness files of other clusters nor searches for their writers", async () => {
    const folder = temporaryFolder();
    const files = ["0123456789abcdef-0", "0123456789abcdef-1"].map((name) => `${folder}/${name}`);
    for (const file of files) {
      fs.writeFileSync(file, "");
      const { dev, ino } = fs.statSync(file, { bigint: true });
      fs.writeFileSync(file, `${dev} ${ino}\nprocess 7 1 pid:[1]\n${"1".repeat(32)}\n`);
    }
    const { line } = run(`
      import { subscribe } from "node:diagnostics_channel";
      import fs from "node:fs";
      process.env.LOCKRING_LIFE_DIR = "${folder}";
      let [programs, searches] = [0, 0];
      const { readdirSync } = fs;
      fs.readdirSync = (path) => ((searches += path === "/proc"), readdirSync(path));
      subscribe("child_process", () => programs++);
      await client.lock("among-others", { ttlMs: ${LONG_MS} });
      await client.holders("among-others");
      process.once("beforeExit", () => console.log("%d %d", programs, searches));`);
    // The program locks the client's own file. The search precedes the request for the cluster ID.
    assert.equal(await line(), "1 1");
    assert.ok(files.every(fs.existsSync));
  });

  it("gives the same classes to `require` and `import`", async () => {
    // As Jest, which cannot require an ES module.
    const flags = process.features.require_module ? ["--no-experimental-require-module"] : [];
    const code = `for (const path of ["lockring", "lockring/testing"]) {
      const required = Object.entries(require(path));
      import(path).then((all) => required.forEach(([name, it]) => assert.equal(all[name], it)));
    }`;
    assert.deepEqual(await runNode(...flags, "--eval", code).exit, [0, null]);
  });

  for (const [when, steps] of Object.entries({
    "under fake timers": `await load(); mock.timers.enable();`,
    "after it was loaded under fake timers": `mock.timers.enable(); await load();
      await (await client.lock("faked")).release();
      mock.timers.reset();`,
  })) {
    it(`renews ${when}`, async () => {
      let renewals = 0;
      const node = await startProxy(endpoints[0], ({ url }, forward) => {
        if (url.endsWith("/renew")) renewals++;
        return forward();
      });
      const code = `import { mock } from "node:test";
        let client;
        const load = async () => (client = new (await import("lockring")).Client("${node}"));
        process.stdin.resume();
        ${steps}
        globalThis.lock = await client.lock("${when}");`;
      const { child } = runNode("--no-warnings", "--input-type=module", "--eval", code);
      await until(() => renewals >= 2);
      child.kill();
    });
  }

  it("starts a cluster for tests, which can take a lock away", async () => {
    const cluster = await TestCluster.start();
    const warnings = [];
    const own = new Client(cluster.endpoint, { onWarning: (message) => warnings.push(message) });
    const lock = await own.lock("taken", long);
    const kept = await cluster.client.lock("kept", long);
    const lost = once(lock.signal, "abort");
    await cluster.breakLock("taken");
    await lost;
    const reason = "the lease no longer exists, usually because an operator broke the lock";
    assert.ok(warnings.includes(`the lock "taken" was lost: ${reason}`));
    await kept.release();
    await own.close();
    await cluster.stop();
    await assert.rejects(fetch(cluster.endpoint));
    await assert.rejects(TestCluster.start("/missing"), /set LOCKRING_PROGRAM/);
    await assert.rejects(TestCluster.start("true"), /did not report a ready cluster/);
  });
});
