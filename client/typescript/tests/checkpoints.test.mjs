// What is special about checkpoints and `lockAny` in Node.js. The scenarios test the rest.

import assert from "node:assert/strict";
import { describe, it } from "node:test";
import { inspect } from "node:util";

import { Client, LockLostError, LockReleasedError } from "lockring";

import { call, endpoints, LONG_MS, silence, startProxy } from "./cluster.mjs";

const client = new Client(endpoints, { onWarning: () => {} });
const long = { ttlMs: LONG_MS };
const stored = async (name) => (await call(`/v1/locks/${name}/checkpoint`)).text;

describe("checkpoints", () => {
  it("saves an integer as text, and rejects what it cannot store exactly", async () => {
    await using lock = await client.lock("values", long);
    for (const value of [0, 2n ** 70n, "secret"]) {
      await lock.save(value);
      assert.equal(lock.checkpoint, String(value));
    }
    for (const value of [undefined, null, true, 1.5, NaN, 2 ** 53, {}, Buffer.from("a")]) {
      await assert.rejects(lock.save(value), TypeError);
    }
    await assert.rejects(lock.save("\ud800"), RangeError);
    await assert.rejects(lock.saveAndRelease("\ud800"), RangeError);
    assert.equal(lock.signal.aborted, false);
    assert.equal(await stored("values"), "secret");
    assert.doesNotMatch(inspect(lock, { depth: null }) + JSON.stringify(lock), /secret/);
  });

  it("applies concurrent writes in their order, even if a release follows", async () => {
    const lock = await client.lock("order", long);
    const saves = Array.from({ length: 20 }, (_, nth) => lock.save(nth));
    await Promise.all(saves);
    assert.equal(await stored("order"), "19");
    await Promise.all([lock.saveAndRelease("last"), lock.release()]);
    assert.equal(await stored("order"), "last");
    await assert.rejects(lock.save("late"), LockReleasedError);
    await assert.rejects(lock.saveAndRelease("late"), LockReleasedError);
  });

  it("continues after an aborted save that took effect", async () => {
    const cancellation = new AbortController();
    const proxy = await startProxy(endpoints[0], async (request, forward) => {
      const response = await forward();
      if (!request.content.includes('"old"')) return response;
      cancellation.abort();
      return silence();
    });
    await using proxied = new Client(proxy);
    await using lock = await proxied.lock("aborted", long);
    const { signal } = cancellation;
    const aborted = ["old", "queued"].map((text) =>
      assert.rejects(lock.save(text, { signal }), { name: "AbortError" }),
    );
    await Promise.all([...aborted, lock.save("new")]);
    assert.equal(await stored("aborted"), "new");
  });

  it("completes the saves of a block, and throws if the newest one fails", async () => {
    const proxy = await startProxy(endpoints[0], (request, forward) =>
      request.content.includes('"fails"')
        ? { status: 500, body: '{"code":"internal"}' }
        : forward(),
    );
    await using proxied = new Client(proxy);
    const saveInBlock = async (...texts) => {
      await using lock = await proxied.lock("pending", long);
      for (const text of texts) lock.save(text).catch(() => {});
    };
    await saveInBlock("fails", "older", "newest");
    assert.equal(await stored("pending"), "newest");
    await assert.rejects(saveInBlock("first", "fails"), { code: "internal" });
    assert.deepEqual(await client.holders("pending"), []);
  });

  it("releases without waiting for an aborted save, and refuses later saves", async () => {
    const cancellation = new AbortController();
    const proxy = await startProxy(endpoints[0], (request, forward) => {
      if (request.method !== "PUT") return forward();
      cancellation.abort();
      return silence();
    });
    await using proxied = new Client(proxy);
    const lock = await proxied.lock("stuck", long);
    await Promise.all([
      assert.rejects(lock.save("stuck", { signal: cancellation.signal }), { name: "AbortError" }),
      lock.release(),
      assert.rejects(lock.save("late"), LockReleasedError),
    ]);
  });

  it("reports no period for a lock that was already released without one", async () => {
    for (const release of [(lock) => lock.release(), (lock) => lock.saveAndRelease("last")]) {
      const lock = await client.lock("no-period", long);
      await release(lock);
      await assert.rejects(lock.release({ oncePerMs: LONG_MS }), LockReleasedError);
    }
  });

  it("ends a block with the loss that a save reveals, and quietly after a last write", async () => {
    await assert.rejects(async () => {
      await using lock = await client.lock("block", long);
      await call("/v1/locks/block/break", { reason: "test" });
      await lock.save(1);
    }, LockLostError);
    await using lock = await client.lock("block", long);
    await lock.saveAndRelease(2);
    await lock.release();
  });

  it("keeps a checkpoint for each of multiple locks", async () => {
    const first = await client.lockAll(["each-b", "each-a"], long);
    await first.save("a", { name: "each-a" });
    await assert.rejects(first.save("c", { name: "each-c" }), RangeError);
    await assert.rejects(first.saveAndRelease("b"), TypeError);
    await first.release();
    await using lock = await client.lockAll(["each-b", "each-a"], long);
    assert.deepEqual(Object.fromEntries(lock.checkpoints), { "each-a": "a", "each-b": undefined });
    await lock.clearCheckpoint({ name: "each-a" });
    assert.equal(await stored("each-a"), undefined);
  });

  it("needs a list of names, and no mode, to take any lock", async () => {
    await assert.rejects(client.lockAny("any-a"), TypeError);
    await assert.rejects(client.lockAny([]), RangeError);
    await assert.rejects(client.lockAny(["any-a"], { mode: "shared" }), TypeError);
    await using lock = await client.lockAny(["any-b", "any-a"], { ...long, value: "v" });
    assert.deepEqual([...lock.fences.keys()], ["any-b"]);
    assert.equal((await client.holders("any-b"))[0].value, "v");
  });
});
