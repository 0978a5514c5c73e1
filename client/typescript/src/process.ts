/**
 * Identifies the process that wrote a liveness file. A process that closes its descriptors unlocks
 * its file, but is still alive.
 */

import fs from "node:fs";

/** Positions in the result of `readStat`. */
const STATE = 0;
const FLAGS = 6;
const START_TIME = 19;
/** The kernel sets this flag of a thread before it closes the thread's files. */
const PF_EXITING = 0x4;
/** The unit of a start time. */
const TICKS_PER_SECOND = 100;

/** Returns the line that identifies this process, or nothing if `/proc` is not available. */
export function processLine(): string {
  const started = startTime("/proc/self") - bootTimeOffset();
  const namespace = ownNamespace();
  return started >= 0 && namespace ? `process ${process.pid} ${started} ${namespace}\n` : "";
}

/** Whether the process that wrote a liveness file can be seen alive. */
export function isWriterAlive(text: string): boolean {
  const writer = /^process (\d+) (\d+) (\S+)$/m.exec(text);
  if (!writer) return false;
  const [, pid, started, namespace] = writer;
  const startedHere = Number(started) + bootTimeOffset();
  // The offsets are rounded, so the times can differ by a tick.
  const isAlive = (directory: string): boolean =>
    Math.abs(startTime(directory) - startedHere) <= 1 && list(`${directory}/task`).some(isRunning);
  if (namespace === ownNamespace()) return isAlive(`/proc/${pid}`);

  // A process in a nested PID namespace has a different ID in this one.
  const ids = new RegExp(`^NSpid:\\t.+\\t${pid}$`, "m");
  return list("/proc").some((it) => isAlive(it) && ids.test(read(`${it}/status`) ?? ""));
}

/** Returns NaN if the process does not exist. */
function startTime(directory: string): number {
  // The kernel adds the offset in unsigned 64-bit nanoseconds, so a negative sum wraps around.
  const wrap = Math.ceil((2 ** 64 / 1e9) * TICKS_PER_SECOND);
  const ticks = Number(readStat(directory)?.[START_TIME]);
  return ticks > wrap / 2 ? ticks - wrap : ticks;
}

/** Returns the ticks that this process's time namespace adds to each start time that it reads. */
function bootTimeOffset(): number {
  const offset = /^boottime +(-?\d+) +(\d+)/m.exec(read("/proc/self/timens_offsets") ?? "");
  const [seconds, nanoseconds] = offset ? offset.slice(1).map(Number) : [0, 0];
  return seconds * TICKS_PER_SECOND + Math.floor((nanoseconds * TICKS_PER_SECOND) / 1e9);
}

function isRunning(thread: string): boolean {
  const fields = readStat(thread);
  if (!fields || ["Z", "X"].includes(fields[STATE])) return false;
  return (Number(fields[FLAGS]) & PF_EXITING) === 0;
}

/** Returns the fields of `stat` that follow the command name, which can contain any text. */
function readStat(directory: string): string[] | undefined {
  const text = read(`${directory}/stat`);
  return text?.slice(text.lastIndexOf(")") + 2).split(" ");
}

/** Lists the processes or threads in a directory of `/proc`. */
function list(directory: string): string[] {
  const names = unlessGone(() => fs.readdirSync(directory)) ?? [];
  return names.filter((name) => /^\d+$/.test(name)).map((name) => `${directory}/${name}`);
}

function read(path: string): string | undefined {
  return unlessGone(() => fs.readFileSync(path, "latin1"));
}

function ownNamespace(): string | undefined {
  return unlessGone(() => fs.readlinkSync("/proc/self/ns/pid"));
}

function unlessGone<T>(get: () => T): T | undefined {
  try {
    return get();
  } catch {
    return undefined;
  }
}
