// Runs the commands that a test harness writes to standard input, one JSON object per line.

import { once } from "node:events";
import { createInterface } from "node:readline";
import { setImmediate as nextTurn, setTimeout as sleep } from "node:timers/promises";
import v8 from "node:v8";
import vm from "node:vm";
import { isMainThread, Worker, workerData } from "node:worker_threads";

import { Client, LockLostError, LockTimeoutError } from "lockring";

const client = Client.fromEnv();
const waits = new Map();
const locks = new Map();

const write = (answer) => process.stdout.write(`${JSON.stringify(answer)}\n`);

// A function of its own: a listener that refers to the lock would keep it from being collected.
function report(id, signal, describe) {
  const listener = () => {
    if (locks.has(id) && signal.reason instanceof LockLostError) write(describe(id, signal.reason));
  };
  if (signal.aborted) listener();
  else signal.addEventListener("abort", listener);
}

const describeLoss = (id, error) => ({ lost: id, why: error.message });
const describeRevocation = (id, error) => ({ revoked: id, reason: error.reason });

/** Calls `wait` with a signal, which the command `cancel` aborts. */
async function cancellable(id, wait) {
  const cancellation = new AbortController();
  waits.set(id, cancellation);
  try {
    return await wait(cancellation.signal);
  } catch (error) {
    if (cancellation.signal.aborted) return { cancelled: true };
    if (error instanceof LockTimeoutError) {
      return { held: true, delay_cause: error.delayCause, retry_after_ms: error.retryAfterMs };
    }
    throw error;
  } finally {
    waits.delete(id);
  }
}

async function acquire(command, signal) {
  const { id, name, others, alternatives, shared, permits } = command;
  const options = {
    ttlMs: command.ttl_ms,
    waitMs: command.wait_ms,
    lockDelayMs: command.lock_delay_ms,
    maxHoldMs: command.max_hold_ms,
    mode: shared ? "shared" : permits && { permits: permits[0], of: permits[1] },
    signal,
  };
  let lock;
  if (command.do === "campaign") lock = await client.campaign(name, command.value, options);
  else if (others) lock = await client.lockAll([name, ...others], options);
  else if (alternatives) lock = await client.lockAny([name, ...alternatives], options);
  else lock = await client.lock(name, options);
  locks.set(id, lock);
  report(id, lock.revoked, describeRevocation);
  report(id, lock.signal, describeLoss);
  return describe(lock);
}

const describe = ({ name, fence, index, checkpoint }) => ({ lock: name, fence, index, checkpoint });

const release = ({ of, period_ms: oncePerMs }) => locks.get(of).release({ oncePerMs });

async function observe({ name, value }, signal) {
  for await (const leader of client.observe(name, { signal })) {
    if (value === "" ? leader === null : leader?.value === value) return;
  }
}

async function block({ ms, steps }) {
  for (let step = 0; step < steps; step++) {
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
    await nextTurn();
  }
}

async function count({ name, tasks, rounds }) {
  let inside = 0;
  let overlaps = 0;
  const task = async () => {
    for (let round = 0; round < rounds; round++) {
      const lock = await client.lock(name);
      if (inside++ > 0) overlaps++;
      await sleep(1);
      inside--;
      await lock.release();
    }
  };
  await Promise.all(Array.from({ length: tasks }, task));
  return { overlaps };
}

const commands = {
  lock: (command) => cancellable(command.id, (signal) => acquire(command, signal)),
  campaign: (command) => commands.lock(command),
  observe: (command) => cancellable(command.id, (signal) => observe(command, signal)),
  cancel: ({ of }) => waits.get(of)?.abort(),
  release,
  complete: release,
  save: ({ of, text }) => locks.get(of).save(text),
  clear: ({ of }) => locks.get(of).clearCheckpoint(),
  finish: ({ of, text }) => locks.get(of).saveAndRelease(text),
  block,
  count,
  worker: async ({ name }) => {
    await once(new Worker(new URL(import.meta.url), { workerData: name }), "exit");
  },
  drop: ({ of }) => {
    locks.delete(of);
    v8.setFlagsFromString("--expose-gc");
    // The engine keeps an object until the end of the task that has used it.
    setImmediate(vm.runInNewContext("gc"));
  },
  state: ({ of }) => ({ valid: !locks.get(of).signal.aborted, ...describe(locks.get(of)) }),
  close: () => client.close(),
};

if (isMainThread) {
  for await (const line of createInterface({ input: process.stdin })) {
    const command = JSON.parse(line);
    const run = async () => commands[command.do](command);
    run().then(
      (answer) => write({ id: command.id, ...answer }),
      (error) =>
        write({ id: command.id, error: error.message, is_lost: error instanceof LockLostError }),
    );
  }
  for (const lock of locks.values()) lock.release().catch(() => {});
  locks.clear();
  await client.close();
} else {
  await (await client.lock(workerData)).release();
}
