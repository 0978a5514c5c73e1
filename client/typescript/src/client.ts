/** The client: waits for locks, also if its sessions are lost in the meantime. */

import { setMaxListeners } from "node:events";
import os from "node:os";
import { setTimeout as sleep } from "node:timers/promises";

import { Cluster, TIMEOUT_MS } from "./cluster.js";
import { LockLostError, LockringError, LockTimeoutError, UnavailableError } from "./errors.js";
import { findDead } from "./life.js";
import { Lock } from "./lock.js";
import { isGone, lockPath, Session, type Opened } from "./session.js";

const OWNER = `${os.hostname()}/${process.pid}`;

export interface ClientOptions {
  /** The access token, if the cluster requires one. White space around it is ignored. */
  token?: string;
  /** The CA certificate of the nodes (PEM), for https:// endpoints. */
  ca?: string | Buffer;
}

export interface LockOptions {
  /** How long to wait for the lock. 0: do not wait. Default: without a limit. */
  waitMs?: number;
  /** Cancels the wait. It has no effect on a lock that was acquired. */
  signal?: AbortSignal;
  /** Who can hold the lock at the same time. Each holder takes some `permits` `of` all. */
  mode?: "exclusive" | "shared" | { permits: number; of: number };
  /** How long others wait for the lock if this machine dies. Default: 10 s. */
  ttlMs?: number;
  /** Shown to others. Default: the host name and the process id. */
  owner?: string;
  /** A text that is shown to others, such as the address of a leader. */
  value?: string;
}

/** A holder of a lock. */
export interface Holder {
  owner: string;
  value: string | null;
  fence: number;
}

/** Connects to a cluster. One client is enough for a program. */
export class Client {
  readonly #cluster: Cluster;
  readonly #sessions = new Set<Session>();
  #deathsReported?: Promise<void>;

  /** `endpoints` are the API addresses of the nodes, in an array or separated by commas. */
  constructor(endpoints: string | string[] = "http://127.0.0.1:7420", options: ClientOptions = {}) {
    const urls = typeof endpoints === "string" ? endpoints.split(",") : endpoints;
    this.#cluster = new Cluster(urls, options.token, options.ca);
  }

  /**
   * Waits for a lock, which is then renewed until it is released.
   *
   * Throws a `LockTimeoutError` if the lock is not free in time, and the reason of `signal` if that
   * aborts. If no node answers for 10 s at the start, this throws an `UnavailableError`. A later
   * outage does not end the wait.
   */
  lock(name: string, options: LockOptions = {}): Promise<Lock> {
    return this.#acquire(name, options, TIMEOUT_MS);
  }

  /**
   * Takes part in an election, in which the holder of the lock is the leader. This is the same as
   * `lock`, but an outage at the start does not end the wait either.
   */
  campaign(election: string, options: LockOptions = {}): Promise<Lock> {
    return this.#acquire(election, options, Math.max(options.waitMs ?? Infinity, TIMEOUT_MS));
  }

  /** The current holders of a lock, such as the leader of an election. */
  async holders(name: string): Promise<Holder[]> {
    const call = { method: "GET", path: lockPath(name) } as const;
    const { body } = await this.#cluster.call<{ holders: Holder[] }>(call);
    return body.holders;
  }

  /** Ends all waits, and releases all locks. Call this before `process.exit()`. */
  async close(): Promise<void> {
    this.#cluster.close();
    const reason = new LockringError("the client is closed");
    await Promise.all([...this.#sessions].map((session) => session.abandon(reason)));
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.close();
  }

  /** `timeoutMs` is how long to search for a node that answers at the start. */
  async #acquire(name: string, options: LockOptions, timeoutMs: number): Promise<Lock> {
    const { waitMs = Infinity, ttlMs = 10_000, owner = OWNER, mode, value, signal } = options;
    const endsAt = performance.now() + waitMs;
    // Many waits can share a signal, such as that of a shutdown.
    if (signal) setMaxListeners(0, signal);
    const body = (): object => ({ ttl_ms: ttlMs, owner });
    const open = { method: "POST", path: "/v1/sessions", body, once: true, signal } as const;
    for (;;) {
      const opened = await this.#cluster.call<Opened>({ ...open, timeoutMs });
      const session = new Session(this.#cluster, this.#sessions, name, opened);
      // A program that starts again after a crash gets its own old locks.
      await (this.#deathsReported ??= this.#reportDeaths());
      try {
        return new Lock(await session.acquire({ mode, value }, endsAt, signal), session);
      } catch (error) {
        // A session that only waits has nothing to lose, so another one can continue.
        const isLate = error instanceof LockTimeoutError || error instanceof UnavailableError;
        const canContinue = isLate ? performance.now() < endsAt : error instanceof LockLostError;
        if (!canContinue) throw error;
      }
      timeoutMs = Math.max(endsAt - performance.now(), TIMEOUT_MS);
    }
  }

  /** Ends the sessions of dead processes on this machine. Waits for that for at most a second. */
  async #reportDeaths(): Promise<void> {
    const report = async (session: string): Promise<void> => {
      const path = `/v1/sessions/${session}?died=true`;
      await this.#cluster.call({ method: "DELETE", path, background: true }).catch((error) => {
        if (!isGone(error)) throw error;
      });
    };
    const reported = findDead(this.#cluster.number, report).catch(() => undefined);
    const late = new AbortController();
    await Promise.race([reported, sleep(1_000, undefined, { signal: late.signal })]);
    late.abort();
  }
}
