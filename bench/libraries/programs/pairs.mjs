// Takes and releases the locks that standard input names; see ../README.md.
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { Client } from "../../../client/typescript/dist/index.js";

const { LOCKRING_ENDPOINTS, LOCKRING_TOKEN: token, LOCKRING_CACERT, REDIS_PORT } = process.env;
const ca = readFileSync(LOCKRING_CACERT);

function withLockring() {
  const client = new Client(LOCKRING_ENDPOINTS, { token, ca });
  return async (name, owner) => {
    const lock = await client.lock(name, { owner });
    await lock.release();
    return lock.fence;
  };
}

function withRedlock() {
  const require = createRequire(new URL("../../../target/tools/", import.meta.url));
  const Redis = require("ioredis");
  const Redlock = require("redlock").default;
  const server = { host: "127.0.0.1", port: Number(REDIS_PORT), password: token, tls: { ca } };
  const redlock = new Redlock([new Redis(server)]);
  return async (name) => {
    const lock = await redlock.acquire([name], 10_000);
    await lock.release();
    return 0;
  };
}

const pair = REDIS_PORT ? withRedlock() : withLockring();
for await (const line of createInterface(process.stdin)) {
  const begun = performance.now();
  try {
    console.log(`${await pair(...line.split(" "))} ${(performance.now() - begun) / 1000}`);
  } catch (error) {
    console.log(`error ${error}`);
  }
}
