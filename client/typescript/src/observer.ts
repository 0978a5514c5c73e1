/**
 * Reads the holders of a lock, and follows the leader of an election.
 *
 * An observer reads the lock again after each event for that lock. It also polls the lock every two
 * seconds, because a proxy can buffer the event stream. Events only trigger reads, so a stream that
 * reconnects does not need to replay the events that it missed.
 */

import { keepAlive } from "./clock.js";
import { type Call, type Cluster, Deadline, lockPath } from "./cluster.js";
import { sleep, type Signals } from "./waiting.js";

const READ_INTERVAL_MS = 2_000;
/** The idle timeout of the event stream. The node sends a comment every second as a heartbeat. */
export const STREAM_IDLE_MS_MAX = 4_000;
const RECONNECT_DELAY_MS = 1_000;

/** A holder of a lock. */
export interface Holder {
  /** The holder's descriptive label, by default its hostname and process ID. */
  owner: string;
  /** The value that the holder attached to its lease, such as an address. */
  value: string | null;
  /** The fencing token of the holder's lease. */
  fence: number;
}

export async function readHolders(
  cluster: Cluster,
  name: string,
  settings?: Partial<Call>,
): Promise<Holder[]> {
  const call = { ...settings, method: "GET", path: lockPath(name) } as const;
  return (await cluster.call<{ holders: Holder[] }>(call)).body.holders;
}

export async function* observe(
  cluster: Cluster,
  name: string,
  signal?: AbortSignal,
): AsyncGenerator<Holder | null, void> {
  const ended = new AbortController();
  const signals = [signal, cluster.closed, ended.signal];
  let notify = (): void => undefined;
  // `followEvents` rejects only when one of the signals aborts.
  followEvents(cluster, name, signals, () => notify()).catch(() => undefined);
  try {
    let last: Holder | undefined;
    for (let isFirst = true; ; isFirst = false) {
      const changed = new Promise<void>((resolve) => (notify = resolve));
      const deadline = new Deadline(cluster, Infinity);
      const [leader] = await readHolders(cluster, name, { signals, deadline });
      if (isFirst || last?.fence !== leader?.fence || last?.value !== leader?.value) {
        last = leader;
        yield leader ?? null;
      }
      await sleep(READ_INTERVAL_MS, signals, changed).finally(keepAlive());
    }
  } finally {
    ended.abort();
  }
}

/** Calls `notify` whenever the lock may have changed. */
async function followEvents(
  cluster: Cluster,
  name: string,
  signals: Signals,
  notify: () => void,
): Promise<never> {
  const path = `/v1/events?prefix=${encodeURIComponent(name)}`;
  for (;;) {
    let rest = "";
    const onPart = (part: string): void => {
      const lines = (rest + part).split("\n");
      rest = lines.pop()!;
      if (part === "" || lines.some((line) => mayAffectLock(line, name))) notify();
    };
    // Ignore errors. If the node has failed, the next read of the lock changes the preferred node.
    const request = { method: "GET", path, signals, onPart } as const;
    await cluster.send(cluster.preferred, request, STREAM_IDLE_MS_MAX).catch(() => undefined);
    await sleep(RECONNECT_DELAY_MS, signals);
  }
}

/**
 * Whether a line of the event stream reports a gap or an event for the lock `name`. The stream is
 * filtered by prefix, so it also contains events for locks with longer names.
 */
function mayAffectLock(line: string, name: string): boolean {
  try {
    return (
      line.startsWith("data:") && (JSON.parse(line.slice("data:".length)).lock ?? name) === name
    );
  } catch {
    // Treat an invalid event as a change. An unnecessary read is harmless.
    return true;
  }
}
