// A live holder keeps its lock, whatever the network and the rest of its program do.
// Cases that depend on the speed of the machine are in `tests/scenarios`.

import assert from "node:assert/strict";
import dns from "node:dns/promises";
import { describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Client, ClusterChangedError } from "lockring";

import { call, endpoints, LONG_MS, run, silence, startProxy, until } from "./cluster.mjs";

const TTL_MS = 8_000;
const quiet = { onWarning: () => {} };
const isRenewal = ({ url }) => url.endsWith("/renew");

/** A client with a proxy as its only node. */
async function behindProxy(respond, options = quiet) {
  return new Client(await startProxy(endpoints[0], respond), options);
}

// These do not depend on time. They run first, while the other files start their clusters.
describe("requests", { concurrency: true }, () => {
  it("needs no connection for each lock of a burst", async () => {
    const waits = [];
    let finishWaits;
    const finished = new Promise((resolve) => (finishWaits = resolve));
    const client = await behindProxy(async ({ url, content }, forward) => {
      if (!url.endsWith("/acquire") || JSON.parse(content).wait_ms === 0) return forward();
      waits.push(url);
      return finished.then(forward);
    });
    let granted = 0;
    const count = () => granted++;
    const take = (_, n) => client.campaign(`burst-${n}`, "", { ttlMs: LONG_MS }).finally(count);
    const locks = Promise.all(Array.from({ length: 70 }, take));
    await until(() => granted + new Set(waits).size >= 70);
    // Eight are sent on their own at a time. More follow if attempts time out.
    assert.ok(new Set(waits).size < 35);
    finishWaits();
    await Promise.all((await locks).map((lock) => lock.release()));
  });

  it("connects although lookups are slow or fail, and the first address is dead", async (test) => {
    const addresses = ["192.0.2.1", "127.0.0.1"].map((address) => ({ address, family: 4 }));
    const lookups = [() => sleep(1_300, addresses), () => Promise.reject(new Error("no DNS"))];
    test.mock.method(dns, "lookup", () => (lookups.shift() ?? silence)());
    const node = await startProxy(endpoints[0], async (_, forward) => {
      const response = await forward();
      return { ...response, headers: { ...response.headers, connection: "close" } };
    });
    const client = new Client(node.replace("127.0.0.1", "lockring.invalid"), quiet);
    await (await client.campaign("resolved", "", { ttlMs: LONG_MS })).release();
    assert.deepEqual(lookups, []);
  });

  it("acquires a lock again if its lease has ended before the answer", async () => {
    let isFirst = true;
    const client = await behindProxy(async ({ url }, forward) => {
      const response = await forward();
      if (!url.endsWith("/acquire") || !isFirst) return response;
      isFirst = false;
      await call("/v1/locks/ended/break", { reason: "test" });
      return null;
    });
    const lock = await client.lock("ended", { ttlMs: LONG_MS, waitMs: 0 });
    assert.equal((await client.holders("ended"))[0].fence, lock.fence);
    await lock.release();
  });

  it("ends an unlimited wait if the cluster was created anew", async () => {
    const other = { status: 410, headers: { "lockring-cluster": "0-0" }, body: "{}" };
    let isNew = false;
    const respond = (_, forward) => (isNew ? other : forward());
    const client = new Client(await Promise.all(endpoints.map((it) => startProxy(it, respond))));
    await client.holders("anew");
    isNew = true;
    await assert.rejects(client.campaign("anew"), ClusterChangedError);
  });
});

describe("renewal", { concurrency: true }, () => {
  it("renews sessions together, on its own connection, while all turns are taken", async () => {
    const renewing = new Set();
    const others = new Set();
    let sessionsMax = 0;
    let stuck = 0;
    const client = await behindProxy((request, forward) => {
      if (request.url === "/healthz") return forward();
      (isRenewal(request) ? renewing : others).add(request.socket);
      if (request.url.endsWith("/stuck")) return silence(stuck++);
      if (isRenewal(request) && stuck >= 32) {
        sessionsMax = Math.max(sessionsMax, JSON.parse(request.content).sessions.length);
      }
      return forward();
    });
    const take = (n) => client.lock(`together-${n}`, { ttlMs: TTL_MS });
    const locks = await Promise.all([1, 2, 3].map(take));
    const reads = Promise.allSettled(Array.from({ length: 300 }, () => client.holders("stuck")));
    await until(() => sessionsMax > 1);
    await Promise.all(locks.map((lock) => lock.release()));
    await client.close();
    await reads;
    assert.ok(stuck < 300);
    assert.ok([...renewing].every((socket) => !others.has(socket)));
  });

  it("keeps a lock when it needs a new connection, and all descriptors are in use", async () => {
    const busy = await new Client(endpoints).lock("crowded", { ttlMs: LONG_MS });
    const node = await startProxy(endpoints[0], async (request, forward) => {
      const response = await forward();
      if (isRenewal(request)) response.headers.connection = "close";
      return response;
    });
    const { child, line } = run(`
      import { execFileSync } from "node:child_process";
      import { once } from "node:events";
      import { openSync } from "node:fs";
      const own = new Client("${node}", { onWarning: () => {} });
      const lock = await own.lock("crowded-out", { ttlMs: ${TTL_MS} });
      execFileSync("prlimit", ["--nofile=128", "--pid", String(process.pid)]);
      for (let n = 0; n < 12; n++) own.lock("crowded", { ttlMs: ${LONG_MS} }).catch(() => {});
      await once(process.stdin, "data");
      setInterval(() => {
        try {
          for (;;) openSync("/dev/null");
        } catch {}
      }, 20);
      setTimeout(() => console.log(lock.signal.aborted), ${TTL_MS * 1.25});`);
    await until(async () => (await call("/v1/locks/crowded")).queue_total === 12);
    child.stdin.write("take all descriptors");
    assert.equal(await line(), "false");
    child.kill();
    await busy.release();
  });

  it("repeats a renewal that was refused for its session", async () => {
    let refusals = 0;
    const client = await behindProxy(async (request, forward) => {
      if (!isRenewal(request) || refusals === 0) return forward();
      refusals--;
      const [session] = JSON.parse(request.content).sessions;
      const row = { session, error: "forbidden", expires_in_ms: 0, leases: 0 };
      return { status: 200, body: JSON.stringify({ sessions: [row] }) };
    });
    const lock = await client.lock("refused", { ttlMs: 2 * TTL_MS });
    refusals = 3;
    await until(() => refusals === 0 || lock.signal.aborted);
    await lock.release();
  });

  it("reports a revocation that has arrived before the grant", async () => {
    let renewals = -Infinity;
    const client = await behindProxy(async (request, forward) => {
      if (isRenewal(request)) renewals++;
      const response = await forward();
      if (!request.url.endsWith("/acquire") || renewals >= 0) return response;
      await call("/v1/locks/early/revoke", { reason: "early", deadline_ms: LONG_MS });
      renewals = 0;
      await until(() => renewals >= 2);
      return response;
    });
    const lock = await client.lock("early", { ttlMs: TTL_MS });
    await until(() => lock.revoked.aborted);
    assert.equal(lock.revoked.reason.reason, "early");
    await lock.release();
  });
});
