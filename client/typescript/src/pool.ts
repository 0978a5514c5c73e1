/**
 * A pool of idle sessions. Reusing a session saves the Raft commit that opens a new session.
 *
 * The pool stores only a session's ID, settings and local deadline, and the next acquisition
 * creates a new `Session` object. The previous `Lock` and any renewals still in flight refer to the
 * old object, so they cannot affect the new acquisition. Idle sessions are not renewed.
 */

import { bootTime, keepAlive } from "./clock.js";
import type { Cluster } from "./cluster.js";
import type { Liveness } from "./liveness.js";
import { clearTimeout, setTimeout } from "./timers.js";

/** How long a session stays in the pool before it is closed. */
const IDLE_MS_MAX = 1_000;

/** A session that exists in the cluster and holds no leases. */
export interface UnusedSession {
  id: string;
  /** The pool key, which is equal for sessions with the same TTL, lock delay and owner. */
  key: string;
  ttlMs: number;
  /** The session's local deadline, as a `bootTime` value. */
  expiresAt: number;
  /**
   * The highest fencing token of the earlier acquisitions in this session. After a restore, a
   * renewal can report one of their leases as granted.
   */
  released: number;
}

type IdleSession = UnusedSession & { timer: NodeJS.Timeout };

export class SessionPool {
  readonly #cluster: Cluster;
  readonly #liveness: Liveness;
  /** The idle sessions for each pool key, oldest first. */
  readonly #idle = new Map<string, IdleSession[]>();
  readonly #closing = new Set<Promise<unknown>>();

  constructor(cluster: Cluster, liveness: Liveness) {
    this.#cluster = cluster;
    this.#liveness = liveness;
  }

  keep(session: UnusedSession): void {
    const timer = setTimeout(() => this.#close(idle), IDLE_MS_MAX).unref();
    const idle: IdleSession = { ...session, timer };
    if (!this.#idle.has(idle.key)) this.#idle.set(idle.key, []);
    this.#idle.get(idle.key)!.push(idle);
  }

  /**
   * Takes the most recently used session that has at least half of its TTL left. The LIFO order
   * lets the surplus sessions from a burst stay idle until they are closed.
   */
  take(key: string): UnusedSession | undefined {
    for (;;) {
      const idle = this.#idle.get(key)?.at(-1);
      if (!idle) return undefined;
      if (idle.expiresAt - bootTime() >= idle.ttlMs / 2) return this.#remove(idle);
      this.#close(idle);
    }
  }

  /** Closes all idle sessions in the background. */
  clear(): void {
    for (const idle of [...this.#idle.values()].flat()) this.#close(idle);
  }

  /** Closes all idle sessions and waits for the requests to finish. Never rejects. */
  async drain(): Promise<void> {
    this.clear();
    await Promise.all(this.#closing).finally(keepAlive());
  }

  #remove(idle: IdleSession): IdleSession {
    clearTimeout(idle.timer);
    const all = this.#idle.get(idle.key)!;
    all.splice(all.indexOf(idle), 1);
    if (all.length === 0) this.#idle.delete(idle.key);
    return idle;
  }

  #close(idle: IdleSession): void {
    const { id } = this.#remove(idle);
    const closed = this.#cluster
      .call({ method: "DELETE", path: `/v1/sessions/${id}`, isRelease: true, background: true })
      // If the request fails, the session expires. It holds no locks, so no client is delayed.
      .catch(() => undefined)
      .finally(() => {
        this.#closing.delete(closed);
        this.#liveness.remove(id);
      });
    this.#closing.add(closed);
  }
}
