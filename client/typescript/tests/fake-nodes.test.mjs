// Tests with servers that pose as nodes, for responses that a cluster does not give on demand.

import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
import { after, it } from "node:test";

import { Client, UnavailableError } from "lockring";

process.env.LOCKRING_LIFE_DIR = "";
const GRANT = { lock: "a", fence: 7, holders: [], opened: { expires_in_ms: 3_600_000 } };

/** `respond` returns the `status`, `headers` and `body`, or nothing to close the connection. */
async function startNode(respond) {
  const node = { requests: 0 };
  const server = http.createServer((request, response) => {
    node.requests++;
    const answer = respond(request);
    if (!answer) return void request.socket.destroy();
    const { status = 200, headers, body = GRANT } = answer;
    response.writeHead(status, { "lockring-cluster": "abc-1", ...headers });
    response.end(JSON.stringify(body));
  });
  after(() => server.close().closeAllConnections());
  await once(server.listen(0, "127.0.0.1"), "listening");
  return Object.assign(node, { url: `http://127.0.0.1:${server.address().port}` });
}

it("does not return at once to a leader that it cannot reach", async () => {
  const leader = await startNode(() => undefined);
  const follower = await startNode(() => ({ headers: { "lockring-leader": leader.url } }));
  await using client = new Client([leader.url, follower.url]);
  for (let nth = 0; nth < 10; nth++) await client.holders("a");
  assert.ok(leader.requests < 5, `${leader.requests}`);
});

it("follows a leader whose address is not normalized", async () => {
  const leader = await startNode(() => ({}));
  const address = `${leader.url.toUpperCase()}/`;
  const follower = await startNode(() => ({ headers: { "lockring-leader": address } }));
  await using client = new Client([follower.url, address]);
  for (let nth = 0; nth < 2; nth++) await client.holders("a");
  assert.ok(leader.requests > 0);
});

it("stays with a node that reports a quota", async () => {
  const refusals = Array(3).fill({ status: 429, body: { code: "limit" } });
  const first = await startNode(() => refusals.pop() ?? {});
  const second = await startNode(() => ({}));
  await using client = new Client([first.url, second.url]);
  await client.holders("a");
  assert.equal(refusals.length, 0);
  assert.equal(second.requests, 0);
});

it("does not report the loss of a lock that the caller never had", async () => {
  const gone = { status: 410, body: { code: "session_gone", cause: "expired" } };
  await using client = new Client((await startNode(() => gone)).url);
  await assert.rejects(client.lock("a", { waitMs: 0 }), UnavailableError);
});

it("warns if the release at the end of a block fails", async () => {
  const failure = { status: 500, body: { code: "internal" } };
  const node = await startNode(({ method }) => (method === "DELETE" ? failure : {}));
  const warning = Promise.withResolvers();
  await using client = new Client(node.url, { onWarning: warning.resolve });
  await (await client.lock("a"))[Symbol.asyncDispose]();
  assert.match(await warning.promise, /"a" may remain held.*internal/);
});
