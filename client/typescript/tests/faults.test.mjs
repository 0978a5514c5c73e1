// What a client does while nodes are paused or killed. These tests run one after the other.

import assert from "node:assert/strict";
import { once } from "node:events";
import { describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Client, LockLostError, LockTimeoutError } from "lockring";

import { call, endpoints, isWaitedFor, LONG_MS, nodes, until } from "./cluster.mjs";

const client = new Client(endpoints);

/** The process of the leader. After a fault, that has to be elected first. */
async function leader() {
  let leader;
  await until(async () => ({ leader } = await call("/v1/cluster")).leader);
  return nodes.find(({ id }) => id === leader).pid;
}

describe("faults", () => {
  it("keeps its lock and its place while the leader is paused", async () => {
    const lock = await client.lock("paused");
    const wait = client.lock("paused");
    await until(() => isWaitedFor("paused"));
    const paused = await leader();
    process.kill(paused, "SIGSTOP");
    try {
      // This is longer than the default TTL.
      await assert.rejects(client.lock("paused", { waitMs: 11_000 }), LockTimeoutError);
      await lock.release();
      const next = await wait;
      assert.ok(next.fence > lock.fence);
      await next.release();
    } finally {
      process.kill(paused, "SIGCONT");
    }
  });

  it("continues after an outage that is longer than the TTL", async () => {
    const lost = await client.lock("lost", { ttlMs: 2_000 });
    const kept = await client.lock("kept", { ttlMs: LONG_MS });
    const released = await client.lock("released", { ttlMs: LONG_MS });
    const wait = client.lock("kept", { ttlMs: 3_000 });
    await until(() => isWaitedFor("kept"));

    // Without the others, the leader cannot answer.
    const remaining = await leader();
    const paused = nodes.map(({ pid }) => pid).filter((pid) => pid !== remaining);
    for (const pid of paused) process.kill(pid, "SIGSTOP");
    const outage = sleep(5_000);
    const release = released.release();
    try {
      // The client notices the loss without an answer from a node.
      if (!lost.signal.aborted) await once(lost.signal, "abort");
      await assert.rejects(lost.release(), LockLostError);
      await outage;
    } finally {
      for (const pid of paused) process.kill(pid, "SIGCONT");
    }

    await release;
    assert.deepEqual(await client.holders("released"), []);
    await kept.release();
    const next = await wait;
    assert.ok(next.fence > kept.fence);
    await next.release();
  });

  it("keeps its lock when the leader is killed", async () => {
    const lock = await client.lock("killed", { ttlMs: 4_000 });
    process.kill(await leader(), "SIGKILL");
    await assert.rejects(client.lock("killed", { waitMs: 5_000 }), LockTimeoutError);
    await lock.release();
  });
});
