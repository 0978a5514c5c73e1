// Checks the client against `tests/vectors/clients.json`, without a cluster.

import assert from "node:assert/strict";
import { readFileSync, mkdtempDisposableSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { it } from "node:test";
import { rootCertificates } from "node:tls";

import { Client, LockLostError } from "lockring";

import { DEFAULT_TTL_MS, HOLD_REFRESH_DIVISOR } from "../dist/acquisition.js";
import * as batcher from "../dist/batcher.js";
import { TEXT_BYTES_MAX } from "../dist/checkpoint.js";
import { bootTime } from "../dist/clock.js";
import { Cluster, TIMEOUT_MS } from "../dist/cluster.js";
import { Connector } from "../dist/connector.js";
import { DEFAULT_ENDPOINTS } from "../dist/endpoints.js";
import { ATTEMPT_MS, Node, PROBE_INTERVAL_MS } from "../dist/node.js";
import * as observer from "../dist/observer.js";
import * as renewer from "../dist/renewer.js";
import * as view from "../dist/ring/view.js";
import { localDeadline } from "../dist/session.js";

const tables = JSON.parse(
  readFileSync(new URL("../../../tests/vectors/clients.json", import.meta.url)),
);
const rows = (table) => tables[table].filter((row) => !row.except?.includes("node"));
process.env.LOCKRING_LIFE_DIR = "";

/** Answers all requests in place of the nodes, and returns the list of those requests. */
function fakeNodes(test, close = { status: 200, body: {} }) {
  const requests = [];
  test.mock.method(Connector.prototype, "lookUp", () => {});
  test.mock.method(Node.prototype, "send", async (request) => {
    requests.push(request);
    request.onSent?.();
    const grant = { lock: "a", fence: 7, holders: [], opened: { expires_in_ms: 3_600_000 } };
    const { status, body } = request.method === "DELETE" ? close : { status: 200, body: grant };
    const headers = { "lockring-cluster": "abc-1" };
    return { status, headers, content: JSON.stringify(body), sentAt: bootTime() };
  });
  return requests;
}

function assertRefused(create, { text, error, secret }) {
  const matches = ({ message }) => message.includes(error) && !(secret && message.includes(secret));
  assert.throws(create, matches, text);
}

it("uses the constants", () => {
  assert.equal(view.STREAM_IDLE_MS_MAX, observer.STREAM_IDLE_MS_MAX);
  const ours = {
    default_endpoints: DEFAULT_ENDPOINTS,
    default_ttl_ms: DEFAULT_TTL_MS,
    call_timeout_ms: TIMEOUT_MS,
    attempt_timeout_ms: ATTEMPT_MS,
    close_timeout_ms: TIMEOUT_MS,
    health_check_interval_ms: PROBE_INTERVAL_MS,
    health_check_timeout_ms: ATTEMPT_MS,
    stream_silence_ms: observer.STREAM_IDLE_MS_MAX,
    renewal_due_divisor: renewer.DUE_DIVISOR,
    renewal_joins_divisor: renewer.JOINS_DIVISOR,
    renewal_timeout_divisor: renewer.TIMEOUT_DIVISOR,
    sessions_per_renewal_max: renewer.REQUEST_BYTES_MAX / renewer.SESSION_BYTES,
    hedges_max: renewer.HEDGES_MAX,
    open_hedges_max: renewer.OPEN_HEDGES_MAX,
    hedge_interval_ms: renewer.HEDGE_INTERVAL_MS,
    unbatched_writes_max: batcher.UNBATCHED_MAX,
    batches_max: batcher.BATCHES_MAX,
    batches_with_extra_max: batcher.WITH_EXTRA_MAX,
    extra_batch_delay_ms: batcher.EXTRA_DELAY_MS,
    hold_refresh_divisor: HOLD_REFRESH_DIVISOR,
    checkpoint_bytes_max: TEXT_BYTES_MAX,
  };
  assert.deepEqual(ours, tables.constants);
});

it("parses endpoints from code and from the environment", async (test) => {
  fakeNodes(test);
  const { mock: calls } = test.mock.method(Cluster.prototype, "call");
  using folder = mkdtempDisposableSync(`${tmpdir()}/lockring-test-`);
  const [ca] = rootCertificates;
  writeFileSync(`${folder.path}/ca`, ca);
  const { env } = process;
  test.after(() => (process.env = env));

  for (const row of rows("endpoints")) {
    const options = { token: row.token ? "token" : undefined, ca: row.tls ? ca : undefined };
    process.env = {
      LOCKRING_ENDPOINTS: row.text,
      LOCKRING_TOKEN: options.token,
      LOCKRING_CACERT: options.ca && `${folder.path}/ca`,
    };
    for (const create of [
      () => new Client(row.text, options),
      () => new Client([row.text], options),
      () => Client.fromEnv(),
    ]) {
      if (row.error) {
        assertRefused(create, row);
        continue;
      }
      await create().holders("a");
      const urls = calls.calls.at(-1).this.nodes.map(({ url }) => url);
      assert.deepEqual(urls, row.urls, row.text);
    }
  }
});

it("sends access tokens from code and from a file", async (test) => {
  const requests = fakeNodes(test);
  using folder = mkdtempDisposableSync(`${tmpdir()}/lockring-test-`);
  const tokenFile = `${folder.path}/token`;
  for (const row of rows("tokens")) {
    writeFileSync(tokenFile, row.text);
    for (const options of [{ token: row.text }, { tokenFile }]) {
      const create = () => new Client("http://a:1", options);
      if (row.error) {
        assertRefused(create, row);
        continue;
      }
      await create().holders("a");
      assert.equal(requests.at(-1).headers.authorization, `Bearer ${row.token}`);
    }
  }
});

it("sends or refuses durations", async (test) => {
  const requests = fakeNodes(test);
  await using client = new Client("http://a:1");
  for (const { setting, ms, sent_ms } of rows("durations")) {
    requests.length = 0;
    const option = { ttl: "ttlMs", lock_delay: "lockDelayMs", max_hold: "maxHoldMs" }[setting];
    const used = client
      .lock("a", option ? { [option]: ms } : {})
      .then((lock) => lock.release(option ? {} : { oncePerMs: ms }));
    if (sent_ms === undefined) {
      await assert.rejects(used, /must be between/);
      continue;
    }
    await used;
    const field = option ? `${setting}_ms` : "once_per_ms";
    const sent = requests.map(({ content }) => content).join();
    assert.match(sent, new RegExp(`"${field}":${sent_ms}[,}]`));
  }
});

it("computes local deadlines", () => {
  for (const { reported_ms, valid_ms } of rows("deadlines")) {
    assert.ok(Math.abs(localDeadline(5, reported_ms) - 5 - valid_ms) < 0.001, `${reported_ms}`);
  }
});

for (const row of rows("closes")) {
  it(`reports ${row.status} ${JSON.stringify(row.body)} as ${row.result}`, async (test) => {
    fakeNodes(test, row);
    await using client = new Client("http://a:1");
    const released = (await client.lock("a")).release();
    await (row.result === "lost" ? assert.rejects(released, LockLostError) : released);
  });
}
