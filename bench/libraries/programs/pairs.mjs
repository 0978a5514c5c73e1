// Takes and releases locks as standard input says; see ../README.md.
import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";
import { Client } from "../../../client/typescript/dist/index.js";

const { SYSTEM, ADDRESS } = process.env;
const from = (directory) =>
  createRequire(new URL(`../../../target/${directory}/`, import.meta.url));

function withLockring() {
  const client = Client.fromEnv();
  return async (name, owner) => {
    const lock = await client.lock(name, { owner });
    await lock.release();
    return lock.fence;
  };
}

function withEtcd() {
  const { Etcd3, EtcdLockFailedError } = from("libraries")("etcd3");
  const client = new Etcd3({ hosts: ADDRESS });
  return async (name) => {
    // This library cannot wait for a lock.
    for (; ; await setTimeout(1)) {
      try {
        await (await client.lock(name).acquire()).release();
        return 0;
      } catch (error) {
        if (!(error instanceof EtcdLockFailedError)) throw error;
      }
    }
  };
}

function withRedlock() {
  const Redis = from("tools")("ioredis");
  const Redlock = from("tools")("redlock").default;
  const retries = { retryCount: -1, retryDelay: 1, retryJitter: 0 };
  const redlock = new Redlock([new Redis(`redis://${ADDRESS}`)], retries);
  return async (name) => {
    const lock = await redlock.acquire([name], 10_000);
    await lock.release();
    return 0;
  };
}

const pair = ({ etcd: withEtcd, Redis: withRedlock }[SYSTEM] ?? withLockring)();

async function load(callers, locks, seconds) {
  const end = performance.now() + 1000 * seconds;
  let count = 0;
  const run = async (_, caller) => {
    for (; performance.now() < end; count++) await pair(`load-${caller % locks}`);
  };
  await Promise.all(Array.from({ length: callers }, run));
  return count;
}

function heap() {
  globalThis.gc();
  const { heapUsed, external } = process.memoryUsage();
  return heapUsed + external;
}

const commands = { heap, load: (...numbers) => load(...numbers.map(Number)) };

for await (const line of createInterface(process.stdin)) {
  const begun = performance.now();
  const [first, ...rest] = line.split(" ");
  try {
    const result = await (commands[first]?.(...rest) ?? pair(first, ...rest));
    console.log(`${result} ${(performance.now() - begun) / 1000}`);
  } catch (error) {
    console.log(`error ${error}`);
  }
}
