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
    fs.writeSync(own.descriptor, session, 0);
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
    const file = await fs.promises.open(path).catch(() => undefined);
    try {
      if (!file || !(await flock(file.fd))) continue;
      if (isSession) await report(await file.readFile("utf8"));
      fs.rmSync(path, { force: true });
    } catch {
      // The file remains for the next witness.
    } finally {
      await file?.close();
    }
  }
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
