// Rings. The scenarios in tests/scenarios/rings.md test most rules of members and of `shard`.

import assert from "node:assert/strict";
import { once } from "node:events";
import fs from "node:fs";
import http from "node:http";
import net from "node:net";
import { text } from "node:stream/consumers";
import { inspect } from "node:util";
import { after, describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import express from "express";
import { Client, ClientClosedError, guardOf, shard, shardUpgrades, slotOf } from "lockring";
import { WebSocket, WebSocketServer } from "ws";

import { directory, endpoints, LONG_MS, run, startProxy, until } from "./cluster.mjs";

const quiet = { onWarning: () => {} };
const client = new Client(endpoints, quiet);
after(() => client.close());
const options = { key: () => "k", holdMs: LONG_MS, graceMs: LONG_MS };

async function join(ring, name, settings) {
  return await (await client.followRing(ring)).join(name, { ttlMs: LONG_MS, ...settings });
}

/** Waits until the member serves a key, and returns the guard. */
async function serve(member, key) {
  let guard;
  await until(() => (guard = member.serve(key)));
  return guard;
}

async function listen() {
  const server = http.createServer();
  after(() => server.close().closeAllConnections());
  await once(server.listen(0, "127.0.0.1"), "listening");
  return { server, address: `127.0.0.1:${server.address().port}` };
}

describe("rings", { concurrency: true }, () => {
  it("has the slots of the test vectors", () => {
    const vectors = JSON.parse(fs.readFileSync(`${directory}../../tests/vectors/slots.json`));
    assert.ok(vectors.length > 0);
    for (const { key, slot } of vectors) {
      assert.deepEqual([slotOf(key), slotOf(Buffer.from(key))], [slot, slot], key);
    }
  });

  it("hands over all data under load, also if callbacks fail", async () => {
    const saved = new Map();
    const expected = new Map();
    let isOver = false;
    const start = async (name, weight) => {
      const counts = new Map();
      const copy = (from, to, calls = 0) => {
        return async ({ before }) => {
          await sleep(1);
          if (++calls === 1) throw new Error("the first call fails");
          for (const slot of before.keys()) to.set(slot, from.get(slot) ?? 0);
        };
      };
      const settings = { weight, takeOver: copy(saved, counts), giveUp: copy(counts, saved) };
      const member = await join("load", name, settings);
      const work = async (_, key) => {
        for (; !isOver; await sleep(1)) {
          const guard = member.serve(`${key}`);
          if (!guard) continue;
          const count = counts.get(guard.slot) + 1;
          await sleep(30);
          counts.set(guard.slot, count);
          expected.set(guard.slot, (expected.get(guard.slot) ?? 0) + 1);
          assert.equal(count, expected.get(guard.slot));
          guard.release();
        }
      };
      return { member, load: Promise.all(Array.from({ length: 50 }, work)) };
    };
    const ring = await client.followRing("load");
    const first = await start("first", 8);
    (await serve(first.member, "0")).release();
    const second = await start("second", 1);
    await until(() => ring.table.members.get("second")?.slots && ring.table.moving.size === 0);
    await second.member.drain();
    assert.deepEqual([second.member.state, await second.member.left], ["left", undefined]);
    for (let key = 0; key < 50; key++) (await serve(first.member, `${key}`)).release();
    isOver = true;
    await Promise.all([first.load, second.load]);
    await until(() => ring.table.locate("0")?.member === "first");
  });

  it("serves nothing directly after the event loop was blocked for the TTL", async () => {
    const { line } = run(`
      const member = await (await client.followRing("blocked")).join("a", { ttlMs: 3000 });
      let guard;
      while (!(guard = member.serve("k"))) await new Promise((done) => setTimeout(done, 10));
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 3000);
      console.log([guard.isValid, guard.signal.aborted, member.serve("k"), member.state].join());`);
    assert.equal(await line(), "false,true,,lost");
  });

  it("continues with its data if its session has survived", async () => {
    // The cluster gets the renewals, but the member does not get the answers.
    let isCut = false;
    const { server, address } = await listen();
    server.on("request", (request, response) => {
      const { method, url: path, headers } = request;
      const sent = http.request(endpoints[0], { method, path, headers }, (answer) => {
        if (isCut && path.endsWith("/renew")) return response.destroy();
        answer.pipe(response.writeHead(answer.statusCode, answer.headers));
      });
      request.pipe(sent.on("error", () => response.destroy()));
    });
    const own = new Client(`http://${address}`, quiet);
    let losses = 0;
    const ring = await own.followRing("survives");
    const member = await ring.join("a", { ttlMs: 4_000, lose: () => losses++ });
    const guard = await serve(member, "k");
    isCut = true;
    await once(guard.signal, "abort");
    assert.deepEqual([member.state, member.serve("k")], ["lost", undefined]);
    isCut = false;
    assert.deepEqual([(await serve(member, "k")).epoch, losses], [guard.epoch, 0]);
    await own.close();
    assert.ok((await member.left) instanceof ClientClosedError);
  });

  it("waits while its name is in use", async () => {
    const old = await join("name", "a");
    const guard = await serve(old, "k");
    const signal = AbortSignal.timeout(500);
    await assert.rejects(join("name", "a", { signal }), { name: "TimeoutError" });
    const next = join("name", "a");
    await old.close();
    assert.equal(guard.isValid, false);
    await assert.rejects(old.drain(), ClientClosedError);
    assert.ok((await serve(await next, "k")).epoch > guard.epoch);
  });

  it("ignores the tables of a lagging node and of another cluster", async () => {
    const epochs = [2 ** 52, 2 ** 52 - 1, 2 ** 52 + 1];
    let streams = 0;
    let cluster;
    const proxy = await startProxy(endpoints[0], async ({ url }, forward) => {
      if (!url.endsWith("/watch")) {
        const answer = await forward();
        cluster = answer.headers["lockring-cluster"];
        return answer;
      }
      const table = { epoch: epochs[streams++], ranges: [], epochs: [], moving: [] };
      const headers = { "lockring-cluster": streams < 3 ? cluster : "abc-1" };
      const body = `data: ${JSON.stringify({ members: [], table })}\n\n`;
      return { status: 200, headers, body };
    });
    const ring = await new Client(proxy, quiet).followRing("lag");
    await until(() => streams > epochs.length);
    ring.close();
    assert.equal(ring.table.epoch, epochs[0]);
  });

  it("lets Express and listeners read each body, also an empty one", async () => {
    const app = express();
    app.post("/json", express.json({ limit: "1mb" }), (request, response) => {
      response.json({ ...request.body, epoch: guardOf(request).epoch });
    });
    app.post("/events", (request, response) => {
      let bytes = 0;
      request.on("data", (part) => (bytes += part.length)).on("end", () => response.json(bytes));
    });
    const { server, address } = await listen();
    const member = await join("express", "a");
    server.on("request", shard(member, app, options));
    const sent = { text: "x".repeat(500_000) };
    const headers = { "content-type": "application/json" };
    const body = JSON.stringify(sent);
    const response = await fetch(`http://${address}/json`, { method: "POST", headers, body });
    assert.deepEqual(await response.json(), { ...sent, epoch: (await serve(member, "k")).epoch });
    const chunked = "Transfer-Encoding: chunked\r\n\r\n";
    for (const [bytes, first, second = ""] of [
      [0, "\r\n"],
      [0, `${chunked}0\r\n\r\n`],
      [0, chunked, "0\r\n\r\n"],
      [2, "Content-Length: 2\r\n\r\nab"],
      [2, `${chunked}2\r\nab\r\n`, "0\r\n\r\n"],
    ]) {
      const socket = net.connect(server.address().port, "127.0.0.1");
      socket.write(`POST /events HTTP/1.1\r\nHost: a\r\nConnection: close\r\n${first}`);
      await once(server, "request");
      socket.write(second);
      assert.match(await text(socket), new RegExp(`^HTTP/1.1 200 .*\r\n\r\n${bytes}$`, "s"));
    }
  });

  it("refuses to be a middleware of Express", async () => {
    const { server, address } = await listen();
    const member = await join("mounted", "a");
    const sharded = shard(member, (_, response) => response.end(), options);
    server.on("request", express().use("/part", sharded).use(express.text(), sharded));
    for (const [path, body] of [["/part/1"], ["/", "read before"]]) {
      const response = await fetch(`http://${address}${path}`, { method: "POST", body });
      assert.match(await response.text(), /whole Express app/);
    }
  });

  it("forwards response headers that are not ASCII", async () => {
    const entry = await listen();
    const owner = await listen();
    const left = await join("latin", "entry");
    await left.close();
    await join("latin", "owner", { addresses: { http: owner.address } });
    const headers = "Content-Length: 0\r\nContent-Disposition: r\xe9sum\xe9\r\nName: Zo\xeb";
    const head = `HTTP/1.1 200 OK\r\n${headers}\r\n\r\n`;
    owner.server.on("request", ({ socket }) => socket.end(head, "latin1"));
    entry.server.on("request", shard(left, assert.fail, options));
    const [response] = await once(http.get(`http://${entry.address}`), "response");
    const { "content-disposition": file, name } = response.resume().headers;
    assert.deepEqual([file, name], ["r\xe9sum\xe9", "Zo\xeb"]);
  });

  it("keeps the guard of an Express route whose client has gone, until it ends", async () => {
    const { server, address } = await listen();
    const member = await join("gone", "a");
    const app = express();
    const begun = new Promise((resolve) => app.use((_, response) => resolve(response)));
    server.on("request", shard(member, app, options));
    const sent = http.get(`http://${address}`).on("error", () => {});
    const response = await begun;
    sent.destroy();
    await once(response, "close");
    await sleep(10);
    assert.ok(guardOf(response.req).isValid);
    response.end();
    await until(() => !guardOf(response.req).isValid);
  });

  it("releases the guard of a pipelined request whose client has gone", async () => {
    const { server, address } = await listen();
    const member = await join("pipelined", "a");
    const guards = [];
    const handler = async (request) => guards.push(guardOf(request));
    server.on("request", shard(member, handler, options));
    const socket = net.connect(server.address().port, "127.0.0.1");
    socket.write(`GET / HTTP/1.1\r\nHost: ${address}\r\n\r\n`.repeat(2));
    await until(() => guards.length === 2);
    socket.destroy();
    await until(() => !guards.some((guard) => guard.isValid));
  });

  it("replaces the response of Express if the slot is lost", async () => {
    const { server, address } = await listen();
    const member = await join("late", "a");
    const app = express().use(async (_, response) => {
      await member.close();
      response.cookie("a", "b").json("too late");
    });
    server.on("request", shard(member, app, options));
    const response = await fetch(`http://${address}`);
    assert.equal(response.status, 502);
    assert.equal(response.headers.get("connection"), "close");
    assert.equal(response.headers.get("set-cookie"), null);
    assert.match(await response.text(), /may have been executed/);
  });

  for (const [part, begin, expected] of [
    ["head", (response) => response.writeHead(200), /^HTTP.1.1 502 .*may have been executed\n$/s],
    ["body", (response) => response.write("early"), /^HTTP.1.1 200 .*early\r\n$/s],
  ]) {
    it(`sends a status if the slot is lost while the ${part} is buffered`, async () => {
      const { server, address } = await listen();
      const member = await join(`buffered-${part}`, "a");
      const handler = async (request, response) => {
        if (request.url === "/first") return response.end("first");
        request.socket.cork();
        begin(response);
        await member.close();
        response.end("too late");
      };
      server.on("request", shard(member, handler, options));
      const socket = net.connect(server.address().port, "127.0.0.1");
      let received = "";
      socket.on("data", (data) => (received += data));
      socket.write(`GET /first HTTP/1.1\r\nHost: ${address}\r\n\r\n`);
      await until(() => received.endsWith("first"));
      received = "";
      socket.write(`POST / HTTP/1.1\r\nHost: ${address}\r\n\r\n`);
      await once(socket, "close");
      assert.match(received, expected);
    });
  }

  it("answers an upgrade with 502 if the slot is lost before it is accepted", async () => {
    const { server, address } = await listen();
    const member = await join("lost-upgrade", "a");
    const leave = () => member.close();
    server.on("upgrade", shardUpgrades(member, leave, options));
    const [, response] = await once(new WebSocket(`ws://${address}`), "unexpected-response");
    assert.equal(response.resume().statusCode, 502);
  });

  it("closes a WebSocket when its slot is lost", async () => {
    const { server, address } = await listen();
    const member = await join("lost-socket", "a");
    const sockets = new WebSocketServer({ noServer: true });
    const accept = (...upgrade) => sockets.handleUpgrade(...upgrade, () => {});
    server.on("upgrade", shardUpgrades(member, accept, options));
    const webSocket = new WebSocket(`ws://${address}`);
    await once(webSocket, "open");
    await member.close();
    await until(() => webSocket.readyState === WebSocket.CLOSED);
  });

  it("takes one step for all requests that end in a turn of the event loop", async () => {
    const member = await join("steps", "a");
    const keys = Array.from({ length: 10_000 }, (_, n) => `${n}`);
    const firstBatch = keys.filter((key) => slotOf(key) < 128);
    const guards = await Promise.all(firstBatch.map((key) => serve(member, key)));
    const drained = member.drain();
    await until(() => guards.every((guard) => guard.signal.aborted));
    let steps = 0;
    member.keeper.changes.listeners.add(() => steps++);
    // As between two timers, microtasks run between the releases.
    for (const guard of guards) await guard.release();
    await member.keeper.changes.next([]);
    assert.equal(steps, 1);
    await drained;
  });

  it("names the owner of a WebSocket, which closes it after the grace period", async () => {
    const entry = await listen();
    const owner = await listen();
    const left = await join("sockets", "entry");
    await left.close();
    const member = await join("sockets", "owner", { addresses: { http: owner.address } });
    const sockets = new WebSocketServer({ noServer: true });
    const accept = (request, socket, head) =>
      sockets.handleUpgrade(request, socket, head, (webSocket) => {
        guardOf(request).signal.addEventListener("abort", () => webSocket.send("go away"));
      });
    entry.server.on("upgrade", shardUpgrades(left, accept, options));
    owner.server.on("upgrade", shardUpgrades(member, accept, { ...options, graceMs: 1_000 }));
    const [, refusal] = await once(new WebSocket(`ws://${entry.address}`), "unexpected-response");
    assert.equal(refusal.resume().statusCode, 421);
    const webSocket = new WebSocket(`ws://${refusal.headers["lockring-owner"]}`);
    await once(webSocket, "open");
    const events = Promise.all([once(webSocket, "message"), once(webSocket, "close")]);
    await member.drain();
    const [[message], [code]] = await events;
    assert.deepEqual([`${message}`, code], ["go away", 1006]);
  });
});

it("prints no access token with an object", async () => {
  const own = new Client(endpoints, { ...quiet, token: "hunter2" });
  const ring = await own.followRing("printed");
  const objects = [own, ring, await ring.join("m", { ttlMs: 1_000 }), await own.lock("printed")];
  // The token is only reachable while a renewal is in flight.
  for (const endsAt = Date.now() + 1_000; Date.now() < endsAt; await sleep(0)) {
    assert.ok(!inspect(objects, { depth: Infinity, showHidden: true }).includes("hunter2"));
  }
  await own.close();
});
