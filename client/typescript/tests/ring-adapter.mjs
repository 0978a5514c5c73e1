#!/usr/bin/env node
// The test program for the ring scenarios. See tests/scenarios/rings.md.

import { once } from "node:events";
import http from "node:http";
import { buffer } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";

import { Client, guardOf, shard } from "lockring";

const { env } = process;
const name = process.argv[2];
const report = (line) => console.log(JSON.stringify(line));
process.stdin.resume().on("end", () => process.exit());

const callback = (event, behaviour) => async (slots) => {
  report({ [event]: slots.size });
  if (behaviour === "fail") throw new Error("the scenario lets this fail");
  if (behaviour === "hang") await new Promise(() => {});
};

async function handle(request, response) {
  report({ begin: request.url });
  const cancelled = new AbortController();
  response.on("close", () => cancelled.abort());
  const { signal } = cancelled;
  const pause = (ms) => sleep(ms, true, { signal }).catch(() => false);
  const body = await buffer(request).catch(() => "");
  if (request.headers.fail === "handler") response.writeHead(404, "this throws: €");
  if (request.headers["sleep-ms"]) await pause(Number(request.headers["sleep-ms"]));
  const guard = guardOf(request);
  response.writeHead(200, {
    Member: name,
    Epoch: guard?.epoch ?? 0,
    "Saw-Forwarded": `${"lockring-forwarded" in request.headers}`,
    "Lockring-Forwarded": "refused",
  });
  if (request.headers.do === "repeat") {
    do {
      if (!response.write(body)) await once(response, "drain", { signal }).catch(() => {});
    } while (await pause(20));
  } else if (request.headers.do === "hang") {
    response.write(body);
  } else if (request.headers.do === "watch") {
    response.write(body);
    if (!guard.signal.aborted) await once(guard.signal, "abort", { signal }).catch(() => {});
    response.end("moved");
  } else {
    response.end(body);
  }
}

const server = http.createServer();
await once(server.listen({ host: "127.0.0.1", port: 0, backlog: 4096 }), "listening");
const address = `127.0.0.1:${server.address().port}`;
const ring = await new Client(env.LOCKRING_ENDPOINTS).followRing("test");
const member = await ring.join(name, {
  addresses: { http: address },
  ttlMs: Number(env.TTL_MS),
  stallTimeoutMs: Number(env.STALL_MS),
  takeOver: callback("take_over", env.TAKE_OVER),
  giveUp: callback("give_up", env.GIVE_UP),
  lose: callback("lose"),
});
const options = {
  key: ({ headers }) => (headers.fail === "key" ? decodeURIComponent("%zz") : headers.key),
  bodyBytesMax: Number(env.BODY_BYTES),
  holdMs: Number(env.HOLD_MS),
  forwardMs: Number(env.FORWARD_MS),
  graceMs: Number(env.GRACE_MS),
};
server.on("request", shard(member, handle, options));
process.on("SIGTERM", () =>
  member.drain().then(
    () => report({ drained: true }),
    () => report({ drained: false }),
  ),
);
report({ address });
const error = await member.left;
const reasons = { MemberStalledError: "stalled", SlotsLostError: "lost" };
report({ left: error ? reasons[error.name] : "drained" });
