// Counts in a file, in the workers of `node:cluster` or in worker threads.
// usage: service.mjs cluster|threads SECONDS...

import cluster from "node:cluster";
import { once } from "node:events";
import { readFileSync, renameSync, writeFileSync } from "node:fs";
import { setTimeout } from "node:timers/promises";
import { isMainThread, Worker } from "node:worker_threads";
import { Client } from "../../../client/typescript/dist/index.js";

const client = new Client(process.env.LOCKRING_ENDPOINTS);
const [kind, ...jobs] = process.argv.slice(2);

async function increment(seconds) {
  const lock = await client.lock("counter", { ttlMs: 4000 });
  const count = Number(readFileSync("counter", "utf8"));
  await setTimeout(10 + seconds * 1000);
  writeFileSync("counter.new", String(count + 1));
  renameSync("counter.new", "counter");
  await lock.release();
}

if (cluster.isPrimary && isMainThread) {
  const lock = await client.lock("primary", { ttlMs: 4000 });
  const workers = [0, 1].map((half) => {
    const env = { ...process.env, JOBS: jobs.filter((_, n) => n % 2 === half).join() };
    return kind === "cluster" ? cluster.fork(env) : new Worker(new URL(import.meta.url), { env });
  });
  const codes = await Promise.all(workers.map((worker) => once(worker, "exit")));
  await lock.release();
  process.exitCode = Math.max(...codes.map(([code]) => code));
} else {
  await Promise.all(process.env.JOBS.split(",").map(Number).map(increment));
  cluster.worker?.disconnect();
}
