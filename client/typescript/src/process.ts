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

/** Returns the line that identifies this process, or nothing if `/proc` is not available. */
export function processLine(): string {
  const started = readStat("/proc/self")?.[START_TIME];
  const namespace = ownNamespace();
  return started && namespace ? `process ${process.pid} ${started} ${namespace}\n` : "";
}

/** Whether the process that wrote a liveness file can be seen alive. */
export function isWriterAlive(text: string): boolean {
  const writer = /^process (\d+) (\d+) (\S+)$/m.exec(text);
  if (!writer) return false;
  const [, pid, started, namespace] = writer;
  const isAlive = (directory: string): boolean =>
    readStat(directory)?.[START_TIME] === started && list(`${directory}/task`).some(isRunning);
  if (namespace === ownNamespace()) return isAlive(`/proc/${pid}`);

  // A process in a nested PID namespace has a different ID in this one.
  const ids = new RegExp(`^NSpid:\\t.+\\t${pid}$`, "m");
  return list("/proc").some((it) => isAlive(it) && ids.test(read(`${it}/status`) ?? ""));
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
