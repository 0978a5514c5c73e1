// Uses the cache through Node.js libraries, as applications do.
// Argument: the addresses of all cache nodes, separated by commas.
const assert = require("assert");
const { createRequire } = require("module");
const path = require("path");

const load = createRequire(path.resolve("target/tools/node_modules/"));
const { Redis } = load("ioredis");
const { createClient } = load("redis");
const { Keyv, createKeyv } = load("@keyv/redis");
const { default: KeyvValkey } = load("@keyv/valkey");

const nodes = process.argv[2].split(",").map((address) => `redis://${address}`);
const numbers = Array.from({ length: 100 }, (_, n) => String(n));

async function ioredis() {
  const [one, other] = nodes.map((node) => new Redis(node, { keyPrefix: "io:" }));
  await one.flushdb();
  await Promise.all(numbers.map((n) => one.set(n, n, "EX", 60)));
  assert.deepEqual(await other.mget(numbers), numbers);
  const found = new Set();
  // ioredis does not add the prefix to the pattern of a scan, nor remove it from the results.
  const scan = other.scanStream({ match: "io:*" });
  for await (const keys of scan) keys.forEach((key) => found.add(key));
  assert.equal(found.size, 100);
  for (const commands of [one.pipeline(), one.multi()]) {
    const replies = await commands.set("n", 1).incr("n").get("n").exec();
    assert.deepEqual(replies, [[null, "OK"], [null, 2], [null, "2"]]);
  }
  assert.equal(await other.del(numbers), 100);
  assert.equal(await one.exists("1", "n"), 1);
}

async function nodeRedis() {
  for (const RESP of [2, 3]) {
    const clients = nodes.map((url) => createClient({ url, RESP }));
    const [one, other] = await Promise.all(clients.map((client) => client.connect()));
    await one.flushDb();
    await Promise.all(numbers.map((n) => one.set(n, n, { EX: 60 })));
    assert.deepEqual(await other.mGet(numbers), numbers);
    const found = new Set();
    for await (const keys of other.scanIterator()) keys.forEach((key) => found.add(key));
    assert.equal(found.size, 100);
    assert.deepEqual(await one.multi().set("n", 1).incr("n").get("n").exec(), ["OK", 2, "2"]);
    assert.equal(await other.del(numbers), 100);
  }
}

async function keyv(connect) {
  const [one, other] = nodes.map((node) => connect(node, { namespace: "users" }));
  const [posts] = nodes.map((node) => connect(node, { namespace: "posts" }));
  await one.set("ada", { name: "Ada" }, 60_000);
  await posts.set("first", "hello");
  assert.deepEqual(await other.get(["ada", "missing"]), [{ name: "Ada" }, undefined]);
  await other.clear();
  assert.equal(await one.get("ada"), undefined);
  assert.equal(await posts.get("first"), "hello");
}

async function main() {
  await ioredis();
  await nodeRedis();
  await keyv(createKeyv);
  await keyv((node, options) => new Keyv(new KeyvValkey(node, { useRedisSets: false }), options));
  console.log("ok");
}

// The open connections would keep the process running.
main().then(
  () => process.exit(0),
  (error) => {
    console.error(error);
    process.exit(1);
  },
);
