// Runs the commands that a test harness writes to standard input, one JSON object per line.

import { once } from "node:events";
import { createInterface } from "node:readline";
import v8 from "node:v8";
import vm from "node:vm";
import { Worker } from "node:worker_threads";

import { Client, LockTimeoutError } from "lockring";

v8.setFlagsFromString("--expose-gc");
const collectGarbage = vm.runInNewContext("gc");

const client = new Client(process.env.LOCKRING_ENDPOINTS);
const waits = new Map();
const locks = new Map();

const write = (answer) => process.stdout.write(`${JSON.stringify(answer)}\n`);

// A function of its own: a listener that refers to the lock would keep it from being collected.
function reportLoss(id, signal) {
  signal.addEventListener("abort", () => {
    if (locks.has(id)) write({ lost: id, why: signal.reason.message });
  });
}

async function acquire({ id, do: call, name, ttl_ms: ttlMs, wait_ms: waitMs, shared, permits }) {
  const cancellation = new AbortController();
  const { signal } = cancellation;
  const mode = shared ? "shared" : permits && { permits: permits[0], of: permits[1] };
  waits.set(id, cancellation);
  try {
    const lock = await client[call](name, { ttlMs, waitMs, mode, signal });
    locks.set(id, lock);
    reportLoss(id, lock.signal);
    return { fence: lock.fence };
  } catch (error) {
    if (signal.aborted) return { cancelled: true };
    if (error instanceof LockTimeoutError) return { held: true };
    throw error;
  } finally {
    waits.delete(id);
  }
}

const commands = {
  lock: acquire,
  campaign: acquire,
  worker: async ({ name }) => {
    await once(new Worker(new URL("worker.mjs", import.meta.url), { workerData: name }), "exit");
  },
  cancel: ({ of }) => waits.get(of)?.abort(),
  release: async ({ of }) => {
    const lock = locks.get(of);
    locks.delete(of);
    await lock.release();
  },
  drop: ({ of }) => {
    locks.delete(of);
    // The engine keeps an object until the end of the task that has used it.
    setImmediate(collectGarbage);
  },
  state: ({ of }) => ({ valid: locks.get(of)?.signal.aborted === false }),
};

for await (const line of createInterface({ input: process.stdin })) {
  const command = JSON.parse(line);
  const run = async () => commands[command.do](command);
  run().then(
    (answer) => write({ id: command.id, ...answer }),
    (error) => write({ id: command.id, error: error.message }),
  );
}
locks.clear();
await client.close();
