/**
 * Life files: with them, other processes on this machine learn that this one has died, so its locks
 * are free before their TTL has passed. See `docs/clients`.
 *
 * Node.js has no `flock`. So the program of this name locks a descriptor that it inherits, and the
 * lock stays as long as this process has the file open. That takes milliseconds, so a file stays
 * locked after its session, and the next session uses it again.
 *
 * If anything fails, the session has no life file, and the TTL decides.
 */

import { spawn } from "node:child_process";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import fs from "node:fs";

/** Further sessions have no life file, so that a burst of them does not start as many programs. */
const FILES_MAX = 64;
/** The name of a file without a session. Witnesses ignore this extension. */
const SPARE = /^node-.*\.new$/;
const OWN_SPARES = `node-${randomUUID()}`;

const spares: { path: string; descriptor: number }[] = [];
let files = 0;

process.once("exit", () => spares.forEach(({ path }) => fs.rmSync(path, { force: true })));

/** Creates the life file of a session. Call the result after the end of the session. */
export async function beginLife(cluster: string, session: string): Promise<() => void> {
  let spare;
  try {
    const own = (spare = spares.pop() ?? (await createSpare()));
    const path = `${directory()}/${cluster}-${session.slice(0, 8)}`;
    fs.writeSync(own.descriptor, text(session, own.descriptor), 0);
    // From now on, witnesses see the file.
    fs.renameSync(own.path, path);
    return () => {
      try {
        fs.renameSync(path, own.path);
        spares.push(own);
      } catch {
        close(own.descriptor);
      }
    };
  } catch {
    if (spare) close(spare.descriptor);
    return () => undefined;
  }
}

/** Calls `report` with the session of each dead process, and then deletes its life file. */
export async function findDead(
  cluster: string,
  report: (session: string) => Promise<unknown>,
): Promise<void> {
  const parent = directory();
  for (const name of fs.readdirSync(parent)) {
    const isSession = name.startsWith(`${cluster}-`) && !name.includes(".");
    if (!(isSession || SPARE.test(name)) || name.startsWith(OWN_SPARES)) continue;
    const path = `${parent}/${name}`;
    // Opening a FIFO would wait for a writer.
    const flags = fs.constants.O_RDONLY | fs.constants.O_NOFOLLOW | fs.constants.O_NONBLOCK;
    const file = await fs.promises.open(path, flags).catch(() => undefined);
    try {
      if (!file || !fs.fstatSync(file.fd).isFile()) continue;
      // Locking takes milliseconds, so garbage is skipped first.
      if (isSession && !sessionIn(file.fd)) continue;
      if (!(await flock(file.fd))) continue;
      // Until then, its process could use the file for another session.
      const session = isSession && sessionIn(file.fd);
      if (session) await report(session);
      fs.rmSync(path, { force: true });
    } catch {
      // The file remains for the next witness.
    } finally {
      await file?.close();
    }
  }
}

/** What a life file contains. A copy, which nobody has locked, has another inode. */
function text(session: string, descriptor: number): string {
  const { dev, ino } = fs.fstatSync(descriptor, { bigint: true });
  return `${session} ${dev} ${ino}`;
}

/** The session in a life file, unless the file contains something else. */
function sessionIn(descriptor: number): string | undefined {
  const bytes = Buffer.alloc(128);
  const found = bytes.toString("utf8", 0, fs.readSync(descriptor, bytes, 0, bytes.length, 0));
  const session = /^[0-9a-f]{32}/.exec(found)?.[0];
  return session && found === text(session, descriptor) ? session : undefined;
}

async function createSpare(): Promise<(typeof spares)[number]> {
  if (files >= FILES_MAX) throw new Error("too many life files");
  const path = `${directory()}/${OWN_SPARES}-${randomUUID()}.new`;
  const descriptor = fs.openSync(path, "wx", 0o600);
  files++;
  if (await flock(descriptor)) return { path, descriptor };
  // It still counts, so a system without `flock` soon stops trying.
  fs.closeSync(descriptor);
  fs.rmSync(path, { force: true });
  throw new Error("cannot lock the file");
}

function close(descriptor: number): void {
  files--;
  fs.closeSync(descriptor);
}

/** Locks a file exclusively, without waiting. */
async function flock(descriptor: number): Promise<boolean> {
  try {
    const program = spawn("flock", ["-n", "0"], { stdio: [descriptor, "ignore", "ignore"] });
    return (await once(program, "exit"))[0] === 0;
  } catch {
    return false;
  }
}

/** Fails if other users have access: everyone can create files in /dev/shm, also with this name. */
function directory(): string {
  const user = process.geteuid?.();
  const path = process.env.LOCKRING_LIFE_DIR ?? `/dev/shm/lockring-${user}`;
  if (process.platform !== "linux") throw new Error("only Linux has life files");
  fs.mkdirSync(path, { recursive: true, mode: 0o700 });
  const found = fs.lstatSync(path);
  if (found.isDirectory() && found.uid === user && !(found.mode & 0o077)) return path;
  throw new Error(`other users have access to ${path}`);
}
