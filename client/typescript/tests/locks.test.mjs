// What a client does while the cluster works.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { text } from "node:stream/consumers";
import { describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import v8 from "node:v8";
import vm from "node:vm";

import {
  Client,
  ClientClosedError,
  LockLostError,
  LockTimeoutError,
  UnavailableError,
} from "lockring";

import {
  call,
  directory,
  endpoints,
  isWaitedFor,
  LONG_MS,
  run,
  runNode,
  startProxy,
  until,
} from "./cluster.mjs";

const client = new Client(endpoints);

// Many of these start a process. All at once, they would stall the cluster on a small machine.
describe("client", { concurrency: 4 }, () => {
  it("excludes other tasks of the same program, and gives each a higher fence", async () => {
    const lock = await client.lock("a/b c", { owner: "one", value: "v" });
    const [holder] = await client.holders("a/b c");
    assert.deepEqual([holder.owner, holder.value, holder.fence], ["one", "v", lock.fence]);
    await assert.rejects(client.lock("a/b c", { waitMs: 0 }), LockTimeoutError);
    const late = client.lock("a/b c", { waitMs: 100, owner: "late" });
    await assert.rejects(late, /held by session .* \(owner one\)/);
    await until(async () => (await call("/v1/sessions?owner=late")).sessions.length === 0);
    const next = client.lock("a/b c");
    await lock.release();
    assert.ok((await next).fence > lock.fence);
    await (await next).release();
  });

  it("renews a lock, and its session during a wait", async () => {
    // A machine that stalls can end a lease. Without renewals, this would fail with each TTL.
    for (const ttlMs of [3_000, 6_000, 24_000]) {
      const lock = await client.lock("renewed", { ttlMs });
      const next = client.lock("renewed", { ttlMs });
      await sleep(ttlMs + 1_000);
      const isKept = !lock.signal.aborted;
      for (const held of [lock, next]) await (await held).release().catch(() => {});
      if (isKept) return;
    }
    assert.fail("the lock was always lost");
  });

  it("lets several clients have a shared lock, or permits", async () => {
    for (const mode of ["shared", { permits: 1, of: 2 }]) {
      const name = JSON.stringify(mode);
      const locks = [await client.lock(name, { mode }), await client.lock(name, { mode })];
      const more = mode === "shared" ? "exclusive" : mode;
      await assert.rejects(client.lock(name, { mode: more, waitMs: 0 }), LockTimeoutError);
      await Promise.all(locks.map((lock) => lock.release()));
    }
  });

  it("leaves no lock behind when a wait is cancelled", async () => {
    const own = new Client(endpoints);
    const lock = await client.lock("cancelled");
    const cancellation = new AbortController();
    const wait = own.lock("cancelled", { signal: cancellation.signal });
    await until(() => isWaitedFor("cancelled"));
    cancellation.abort(new Error("enough"));
    await assert.rejects(wait, /enough/);
    // These are cancelled before, during and after the grant.
    const waits = Array.from({ length: 40 }, async (_, ms) => {
      const signal = AbortSignal.timeout(ms);
      const granted = await own.lock(`cancelled-${ms}`, { signal, ttlMs: LONG_MS });
      await granted.release();
    });
    const results = await Promise.allSettled(waits);
    assert.equal(results[0].reason?.name, "TimeoutError");
    await own.close();
    const { locks } = await call("/v1/locks?prefix=cancelled");
    assert.deepEqual(
      locks.map(({ lock, queue }) => [lock, queue.length]),
      [["cancelled", 0]],
    );
    await lock.release();
  });

  it("ends waits but hands over no held lock when the client is closed", async () => {
    const own = new Client(endpoints);
    const lock = await own.lock("closed", { ttlMs: LONG_MS });
    const wait = own.lock("closed");
    await until(() => isWaitedFor("closed"));
    await Promise.all([own.close(), assert.rejects(wait, ClientClosedError)]);
    await assert.rejects(own.lock("closed"), ClientClosedError);
    assert.ok(lock.signal.aborted);
    assert.equal((await client.holders("closed")).length, 1);
    await assert.rejects(lock.release(), LockLostError);
    assert.deepEqual(await client.holders("closed"), []);
  });

  it("keeps a lock whose object was forgotten, and warns", async () => {
    v8.setFlagsFromString("--expose-gc");
    const collectGarbage = vm.runInNewContext("gc");
    const warnings = [];
    process.on("warning", ({ name, message }) => warnings.push(`${name}: ${message}`));
    const own = new Client(endpoints);
    const signal = await own.lock("forgotten", { ttlMs: LONG_MS }).then((lock) => lock.signal);
    await until(() => {
      collectGarbage();
      return /LockringWarning: .*the lock "forgotten"/.test(warnings.join());
    });
    assert.ok(!signal.aborted);
    assert.equal((await client.holders("forgotten")).length, 1);
    await own.close();
    assert.ok(signal.aborted);
  });

  it("loses a revoked lock before the next client gets it", async () => {
    const lock = await client.lock("revoked", { ttlMs: 3_000 });
    await call("/v1/locks/revoked/revoke", { reason: "maintenance", deadline_ms: 0 });
    const next = client.lock("revoked").then((next) => [next, lock.signal.aborted]);
    const [nextLock, wasLost] = await next;
    assert.ok(wasLost);
    await assert.rejects(lock.release(), LockLostError);
    await nextLock.release();
  });

  it("reports a broken lock once", async () => {
    const names = ["watched", "unwatched"];
    const [watched, unwatched] = await Promise.all(names.map((name) => client.lock(name)));
    const lost = once(watched.signal, "abort");
    for (const name of names) await call(`/v1/locks/${name}/break`, { reason: "test" });
    await lost;
    await watched[Symbol.asyncDispose]();
    await assert.rejects(unwatched[Symbol.asyncDispose](), LockLostError);
  });

  it("reports a break that only the end of the block reveals", async () => {
    const lock = await client.lock("revealed", { ttlMs: 600_000 });
    assert.ok(!lock.signal.aborted);
    await call("/v1/locks/revealed/break", { reason: "test" });
    await assert.rejects(lock[Symbol.asyncDispose](), LockLostError);
  });

  it("loses a lock before the next client gets it, also without a connection", async () => {
    let isCutOff = false;
    const respond = (_, forward) => (isCutOff ? new Promise(() => {}) : forward());
    const own = new Client(await startProxy(endpoints[0], respond));
    const lock = await own.lock("cut-off", { ttlMs: 1_000 });
    const { signal } = lock;
    isCutOff = true;
    const next = await client.lock("cut-off");
    assert.ok(signal.aborted);
    await assert.rejects(lock.release(), LockLostError);
    await next.release();
  });

  it("continues to release a lock when its lease has ended without a response", async () => {
    let isDown = false;
    let isReleased = false;
    const respond = ({ method }, forward) => {
      if (isDown) return null;
      isReleased ||= method === "DELETE";
      return forward();
    };
    const own = new Client(await startProxy(endpoints[0], respond));
    const lock = await own.lock("unconfirmed", { ttlMs: 1_000 });
    isDown = true;
    await assert.rejects(lock.release(), UnavailableError);
    isDown = false;
    await until(() => isReleased);
  });

  it("repeats a request with the same key until it has a response", async () => {
    const loseResponse = async (forward) => void (await forward());
    const faults = [
      loseResponse,
      () => ({ status: 503, body: "{}" }),
      () => ({ status: 202, body: JSON.stringify({ opened: { expires_in_ms: LONG_MS } }) }),
      () => ({ status: 409, body: '{"code": "stale_request"}' }),
    ];
    const keys = [];
    const node = await startProxy(endpoints[0], ({ url, headers }, forward) => {
      if (!url.endsWith("/acquire")) return forward();
      keys.push(headers["idempotency-key"]);
      return (faults.shift() ?? forward)(forward);
    });
    // With a short TTL, a renewal could report the grant before the last fault.
    const lock = await new Client(node).lock("repeated", { ttlMs: LONG_MS });
    assert.deepEqual(faults, []);
    assert.equal(new Set(keys.slice(0, 4)).size, 1);
    assert.notEqual(keys[4], keys[0]);
    assert.equal((await client.holders("repeated"))[0].fence, lock.fence);
    await lock.release();
  });

  it("does not share a lease with a process that has the same random generator", async () => {
    const code = `import crypto from "node:crypto";
      let count = 0;
      crypto.randomUUID = () => "cloned-" + count++;
      crypto.randomBytes = (size) => Buffer.alloc(size, count++);
      (await import("node:module")).syncBuiltinESMExports();
      process.env.LOCKRING_LIFE_DIR = "";
      const options = { owner: "clone", mode: "shared", ttlMs: ${LONG_MS} };
      console.log((await client.lock("cloned", options)).fence);`;
    assert.notEqual(await run(code).line(), await run(code).line());
  });

  it("ignores the response of another cluster", async () => {
    const other = { status: 200, headers: { "lockring-cluster": "0-0" }, body: '{"fence": 1}' };
    const respond = ({ url }, forward) => (url.endsWith("/acquire") ? other : forward());
    const mixed = new Client([await startProxy(endpoints[0], respond), endpoints[1]]);
    await mixed.holders("mixed");
    const lock = await mixed.lock("mixed");
    assert.equal((await client.holders("mixed"))[0].fence, lock.fence);
    await lock.release();
  });

  it("ends a limited wait in an outage, also behind many calls without a limit", async () => {
    let isSilent = false;
    const respond = (_, forward) => (isSilent ? new Promise(() => {}) : forward());
    const own = new Client(await startProxy(endpoints[0], respond));
    await own.holders("outage");
    isSilent = true;
    // Their attempts take more than 90 s.
    const others = Promise.allSettled(Array.from({ length: 1_000 }, () => own.lock("outage")));
    const limited = own.lock("outage", { waitMs: 0, signal: AbortSignal.timeout(60_000) });
    await assert.rejects(limited, UnavailableError);
    await own.close();
    for (const { reason } of await others) assert.ok(reason instanceof ClientClosedError);
  });

  it("reports a failure, although timeouts and other nodes follow", async () => {
    const answers = [{ status: 503, body: '{"detail": "the real cause"}' }];
    const node = await startProxy(endpoints[0], () => answers.pop() ?? new Promise(() => {}));
    const own = new Client([node, await startProxy(endpoints[0], () => null)]);
    await assert.rejects(own.holders("hidden"), /the real cause/);
  });

  it("rejects invalid settings", async () => {
    await assert.rejects(client.lock("invalid", { mode: "wrong" }), { code: "invalid" });
    assert.throws(() => new Client("localhost:port"), /endpoint must be .*, got localhost:port/);
    const isSecret = (error) => !error.message.includes("secret");
    assert.throws(() => new Client(endpoints, { token: "secret\nsecret" }), isSecret);
  });

  it("rejects durations that are not finite numbers", async () => {
    for (const ms of [NaN, Infinity, -1, null, "1000"]) {
      // The lock is free again after each invalid period.
      const lock = await client.lock("durations", { ttlMs: LONG_MS, waitMs: Infinity });
      for (const name of ["ttlMs", "lockDelayMs", "maxHoldMs"]) {
        await assert.rejects(client.lock("durations", { [name]: ms }), new RegExp(name));
      }
      await assert.rejects(lock.release({ oncePerMs: ms }), /oncePerMs/);
    }
    await assert.rejects(client.lock("durations", { waitMs: NaN }), /waitMs/);
  });

  it("rounds fractions of a millisecond up", async () => {
    const ms = LONG_MS + 0.5;
    const lock = await client.lock("fractions", { ttlMs: ms, maxHoldMs: ms, lockDelayMs: 0.5 });
    await lock.release({ oncePerMs: ms });
    await assert.rejects(client.lock("fractions", { waitMs: -1 }), { delayCause: "once_per" });
  });

  it("rejects an argument in the wrong place", async () => {
    await assert.rejects(client.campaign("wrong", { value: "v" }), TypeError);
    await assert.rejects(client.campaign("wrong", "", { value: "v" }), TypeError);
    await assert.rejects(client.lock("wrong", 5_000), TypeError);
    await assert.rejects(client.lock(["wrong", "too"]), TypeError);
    await assert.rejects(client.lockAll("wrong"), TypeError);
    const mode = { permits: 1, of: 4 };
    await assert.rejects(client.lockAll(["gpus", "gpus"], { mode }), /listed twice/);
    assert.throws(() => client.observe("wrong", AbortSignal.abort()), TypeError);
  });

  it("rejects an unknown option", async () => {
    const error = { name: "TypeError", message: /unknown option "ttl"/ };
    await assert.rejects(client.lock("unknown", { ttl: LONG_MS }), error);
    await assert.rejects(client.lockAll(["unknown"], { ttl: LONG_MS }), error);
    await assert.rejects(client.campaign("unknown", "", { ttl: LONG_MS }), error);
    const lock = await client.lock("unknown", { ttlMs: LONG_MS });
    await assert.rejects(lock.release({ ttl: LONG_MS }), error);
    await lock.release();
  });

  it("notices directly after a pause that its lock is lost", async () => {
    const { child, line } = run(`
      const lock = await client.lock("paused", { ttlMs: 1_000 });
      console.log(lock.fence);
      process.stdin.once("data", () => process.exit(console.log(lock.signal.aborted)));`);
    const fence = Number(await line());
    child.kill("SIGSTOP");
    const next = await client.lock("paused");
    assert.ok(next.fence > fence);
    child.stdin.write("continue");
    child.kill("SIGCONT");
    assert.equal(await line(), "true");
    await next.release();
  });

  it("notices that its lock was lost while the machine was suspended", async () => {
    const { line } = run(`
      import os from "node:os";
      const lock = await client.lock("suspended");
      const { uptime } = os;
      os.uptime = () => uptime() + 10;
      const { now } = Date;
      Date.now = () => now() + 10_000;
      console.log(lock.signal.aborted);`);
    assert.equal(await line(), "true");
  });

  it("is kept alive by a wait, but not by a lock", async () => {
    const lock = await client.lock("awake");
    const { exit, line } = run(`console.log((await client.lock("awake")).fence);`);
    await until(() => isWaitedFor("awake"));
    await lock.release();
    assert.ok(Number(await line()) > lock.fence);
    assert.deepEqual(await exit, [0, null]);
  });

  it("releases its lock after SIGTERM, as the README shows", async () => {
    const readme = await readFile(`${directory}README.md`, "utf8");
    const [first, ...others] = Array.from(readme.matchAll(/```ts\n(.*?)```/gs), ([, code]) => code);
    const blocks = others.map((code) => code.replace(/^((?:import .*\n)*)([^]*)/, "$1{\n$2}"));
    const examples = [first, ...blocks].join("\n");
    process.env.LOCKRING_ENDPOINTS = endpoints.join();
    const folder = await mkdtemp(`${directory}tests/readme-`);
    try {
      await writeFile(`${folder}/examples.mts`, examples);
      const options = ["--ignoreConfig", "--types", "node", "--module", "nodenext"];
      const compiler = `${directory}node_modules/.bin/tsc`;
      const { stdout } = spawn(compiler, [...options, `${folder}/examples.mts`]);
      assert.equal(await text(stdout), "");
      const { child, exit, line } = runNode(`${folder}/examples.mjs`);
      const leader = "the leader is at http://10.0.0.7:8080";
      while ((await line()) !== leader);
      child.kill("SIGTERM");
      assert.deepEqual(await exit, [0, null]);
      assert.deepEqual(await client.holders("scheduler"), []);
    } finally {
      await rm(folder, { recursive: true });
    }
  });
});
