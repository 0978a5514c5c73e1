/**
 * Liveness files let other processes on this host detect that this process has died, so that its
 * locks are released before their TTL expires. See `docs/internals/client-specification.md`.
 *
 * Node.js has no API for `flock`, so the client runs the `flock` command on an inherited file
 * descriptor. The file lock lasts as long as this process keeps the file open. Running the command
 * takes milliseconds, so a client keeps its file for a while after its last session has ended.
 *
 * If any step fails, the session is not listed in a liveness file, and after a crash its locks
 * remain held until the TTL expires.
 */

import { spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import fs from "node:fs";
import { basename } from "node:path";

import { ENTRIES_MAX } from "./batcher.js";
import { keepAlive } from "./clock.js";
import { type Cluster, isRefused } from "./cluster.js";
import { isWriterAlive, processLine } from "./process.js";
import { clearTimeout, setTimeout } from "./timers.js";
import { sleep } from "./waiting.js";
import { clean } from "./text.js";

/**
 * How long a file without sessions is kept. The limit ensures that a client that is never closed
 * does not leak a file descriptor.
 */
const UNUSED_MS_MAX = 30_000;
/** How long a client's first sessions wait for dead processes to be reported to the cluster. */
const REPORT_MS_MAX = 1_000;
/** The length of a session ID in hex. Each line of the file contains an ID and a newline. */
const ID_BYTES = 32;
const READ_BYTES_MAX = 16 << 20;
/** The lines that identify a file and its process are shorter than this. */
const HEAD_BYTES_MAX = 256;

/** The liveness files that this thread has open. */
const files = new Set<LivenessFile>();
process.once("exit", () => {
  for (const file of files) {
    if (file.isEmpty) file.delete();
  }
});

/** Manages a client's liveness file: creates the file on demand, and deletes it when unused. */
export class Liveness {
  readonly #cluster: Cluster;
  readonly #sessions = new Set<string>();
  #file?: Promise<LivenessFile | undefined>;
  #deathsReported?: Promise<void>;
  #hasReportedDeaths = false;
  #timer?: NodeJS.Timeout;

  constructor(cluster: Cluster) {
    this.#cluster = cluster;
  }

  /**
   * Ends the sessions of dead processes on the first call, so that an application that restarts
   * after a crash can acquire the locks that it held before. Returns a promise until that is done.
   */
  reportDeaths(): Promise<void> | undefined {
    if (this.#hasReportedDeaths) return undefined;
    const allowExit = this.#deathsReported ? undefined : keepAlive();
    return (this.#deathsReported ??= sleep(REPORT_MS_MAX, [], reportDeaths(this.#cluster)).then(
      () => {
        this.#hasReportedDeaths = true;
        allowExit?.();
      },
    ));
  }

  /** Adds a session to the liveness file. Never rejects. */
  async add(session: string): Promise<void> {
    this.#sessions.add(session);
    clearTimeout(this.#timer);
    this.#file ??= LivenessFile.create(this.#cluster.id).catch(() => undefined);
    (await this.#file)?.add(session);
  }

  /** Removes a session that has ended. */
  remove(session: string): void {
    void this.#file?.then((file) => file?.remove(session));
    const wasListed = this.#sessions.delete(session);
    if (!wasListed || this.#sessions.size > 0) return;
    this.#timer = setTimeout(() => this.deleteIfUnused(), UNUSED_MS_MAX).unref();
  }

  async deleteIfUnused(): Promise<void> {
    if (this.#sessions.size > 0) return;
    clearTimeout(this.#timer);
    const file = this.#file;
    this.#file = undefined;
    (await file)?.delete();
  }
}

/** A file that is locked with `flock` and contains one line for each session. */
class LivenessFile {
  readonly #path: string;
  readonly #descriptor: number;
  /** The byte offset of each session's line, by session ID. */
  readonly #offsets = new Map<string, number>();
  /** The offsets of blanked lines, which new sessions can reuse. */
  readonly #free: number[] = [];
  #end: number;

  static async create(cluster: string): Promise<LivenessFile> {
    const path = `${directory()}/${cluster}-${randomBytes(4).toString("hex")}`;
    const descriptor = fs.openSync(`${path}.new`, "wx", 0o600);
    try {
      if (!(await flock(descriptor))) throw new Error("cannot lock the liveness file");
      const end = fs.writeSync(descriptor, firstLine(descriptor) + processLine());
      // Reapers ignore `.new` files. Rename only after locking, or this process would appear dead.
      fs.renameSync(`${path}.new`, path);
      return new LivenessFile(path, descriptor, end);
    } catch (error) {
      fs.closeSync(descriptor);
      fs.rmSync(`${path}.new`, { force: true });
      throw error;
    }
  }

  private constructor(path: string, descriptor: number, end: number) {
    this.#path = path;
    this.#descriptor = descriptor;
    this.#end = end;
    files.add(this);
  }

  get isEmpty(): boolean {
    return this.#offsets.size === 0;
  }

  add(session: string): void {
    const offset = this.#free.pop() ?? this.#end;
    this.#end = Math.max(this.#end, offset + ID_BYTES + 1);
    this.#offsets.set(session, offset);
    ignoreError(() => fs.writeSync(this.#descriptor, `${session}\n`, offset));
  }

  remove(session: string): void {
    const offset = this.#offsets.get(session);
    if (offset === undefined) return;
    this.#offsets.delete(session);
    this.#free.push(offset);
    ignoreError(() => fs.writeSync(this.#descriptor, " ".repeat(ID_BYTES), offset));
  }

  delete(): void {
    if (!files.delete(this)) return;
    ignoreError(() => fs.unlinkSync(this.#path));
    ignoreError(() => fs.closeSync(this.#descriptor));
  }
}

/** Ends the sessions of each dead process, and then deletes its liveness file. */
async function reportDeaths(cluster: Cluster): Promise<void> {
  const parent = directory();
  for (const name of fs.readdirSync(parent)) {
    if (name.endsWith(".new")) continue;
    // After an error, the file is left in place for a reaper or the next client to retry.
    await reportIfDead(cluster, `${parent}/${name}`).catch(() => undefined);
  }
}

/** Returns the cluster ID, which every response of a node reveals. */
async function idOf(cluster: Cluster): Promise<string> {
  const path = `/v1/sessions/${"0".repeat(ID_BYTES)}`;
  if (!cluster.id) await cluster.call({ method: "GET", path, background: true }).catch(() => {});
  return cluster.id;
}

async function reportIfDead(cluster: Cluster, path: string): Promise<void> {
  const report = async (session: string): Promise<void> => {
    const path = `/v1/sessions/${session}?died=true`;
    await cluster
      .call({ method: "DELETE", path, isRelease: true, background: true })
      .catch((error) => {
        if (!isRefused(error, "session_gone")) throw error;
      });
  };

  // Without `O_NONBLOCK`, opening a FIFO would block until the FIFO has a writer.
  const { O_RDONLY, O_NOFOLLOW, O_NONBLOCK } = fs.constants;
  const descriptor = fs.openSync(path, O_RDONLY | O_NOFOLLOW | O_NONBLOCK);
  try {
    if (!fs.fstatSync(descriptor).isFile()) return;
    // A liveness file starts with its own device and inode numbers. Any other file is unrelated or
    // a copy.
    const expectedLine = firstLine(descriptor);
    if (read(descriptor, expectedLine.length) !== expectedLine) return;
    // Learning the cluster ID costs a round trip, so ask only if a dead process had sessions.
    const isForeign = async (): Promise<boolean> =>
      readSessions(descriptor).length > 0 && !basename(path).startsWith(`${await idOf(cluster)}-`);
    // The files of clusters that are gone accumulate. Skip them as early as possible, because
    // searching for a writer and running `flock` each take milliseconds.
    if (cluster.id && (await isForeign())) return;
    if (isWriterAlive(read(descriptor, HEAD_BYTES_MAX)) || (await isForeign())) return;
    // The writer may have added its first session before the file was unlocked.
    if (!(await flock(descriptor)) || (await isForeign())) return;
    const sessions = readSessions(descriptor);
    while (sessions.length > 0) await Promise.all(sessions.splice(-ENTRIES_MAX).map(report));
    fs.rmSync(path, { force: true });
  } finally {
    fs.closeSync(descriptor);
  }
}

/**
 * Returns the expected first line of a liveness file: the file's own device and inode numbers. A
 * copy has a different inode, so it is not mistaken for the unlocked file of a dead process.
 */
function firstLine(descriptor: number): string {
  const { dev, ino } = fs.fstatSync(descriptor, { bigint: true });
  return `${dev} ${ino}\n`;
}

function readSessions(descriptor: number): string[] {
  return read(descriptor, READ_BYTES_MAX).match(/^[0-9a-f]{32}$/gm) ?? [];
}

function read(descriptor: number, bytesMax: number): string {
  const bytes = Buffer.alloc(Math.min(fs.fstatSync(descriptor).size, bytesMax));
  return bytes.toString("latin1", 0, fs.readSync(descriptor, bytes, 0, bytes.length, 0));
}

/**
 * Tries to lock a file exclusively without waiting, and returns whether it succeeded. Rejects if
 * the `flock` command cannot be started.
 */
async function flock(descriptor: number): Promise<boolean> {
  // The file is the standard input of the command, so `0` is its descriptor there.
  const program = spawn("flock", ["-n", "0"], { stdio: [descriptor, "ignore", "ignore"] });
  return (await once(program, "exit"))[0] === 0;
}

/**
 * Returns the directory for liveness files, and creates it if necessary. Throws unless the
 * directory is private to the current user, because any user could have created a directory with
 * this name in `/dev/shm`.
 */
function directory(): string {
  const user = process.geteuid?.();
  const path = clean(process.env.LOCKRING_LIFE_DIR ?? `/dev/shm/lockring-${user}`);
  if (process.platform !== "linux" || path === "")
    throw new Error("liveness files are disabled or not supported on this system");
  fs.mkdirSync(path, { recursive: true, mode: 0o700 });
  const stats = fs.lstatSync(path);
  if (stats.isDirectory() && stats.uid === user && !(stats.mode & 0o077)) return path;
  throw new Error(`${path} must be a directory that only the current user can access`);
}

function ignoreError(change: () => unknown): void {
  try {
    change();
  } catch {
    // The file system may be full. Without the file, locks are still freed when their TTL expires.
  }
}
