/** Random session IDs and idempotency keys. */

import { randomFillSync } from "node:crypto";
import fs from "node:fs";

const bytes = Buffer.alloc(16);
let descriptor: number | undefined;

/**
 * Returns 32 hex characters from the kernel's random number generator.
 *
 * The generator in `node:crypto` keeps its state in process memory. Two processes started from the
 * same memory snapshot would therefore generate the same keys, and both would get the same lease.
 */
export function randomId(): string {
  try {
    descriptor ??= fs.openSync("/dev/urandom", "r");
    if (fs.readSync(descriptor, bytes, 0, bytes.length, null) === bytes.length) {
      return bytes.toString("hex");
    }
  } catch {
    // `/dev/urandom` does not exist, or the process is out of file descriptors.
  }
  return randomFillSync(bytes).toString("hex");
}
