/**
 * Requests to the cluster, and their repetitions.
 *
 * Every node serves every request. If one does not answer, the request is repeated at the next one,
 * with the same `Idempotency-Key`, so that it takes effect once.
 */

import { randomUUID } from "node:crypto";
import http from "node:http";
import { setTimeout as sleep } from "node:timers/promises";

import { LockringError, RefusedError, UnavailableError } from "./errors.js";
import { Node, type Request, type Response, Timeout } from "./node.js";

/** How long a request is repeated, and how long one node can take to answer. */
export const TIMEOUT_MS = 10_000;
const ATTEMPT_MS = 3_000;
/** A node answers a request that waits for a lock after this time, even if the lock is held. */
const WAIT_MS_PER_ATTEMPT = 25_000;
/** The pauses before a failed request is repeated, and before one that still waits is repeated. */
const PAUSE_MS_MIN = 20;
const PAUSE_MS_MAX = 1_000;
const PAUSE_MS_QUEUED = 50;

export interface Call extends Omit<Request, "headers" | "content"> {
  /** Returns the body. This is called again if the request is sent as a new one. */
  body?: () => object;
  /** Whether the request must take effect only once. */
  once?: boolean;
  /** How long the request is repeated, in addition to `waitMs`. */
  timeoutMs?: number;
}

export interface Answer<Body> {
  body: Body;
  /** When the request was sent, by `bootTime`. */
  sentAt: number;
}

export class Cluster {
  readonly #nodes: Node[];
  readonly #headers: http.OutgoingHttpHeaders = { "content-type": "application/json" };
  /** The node that gets the next request: the leader, if it is known. */
  #preferred: Node;
  /** The newest revision that a response has shown. It rises with each change in the cluster. */
  #revision = 0;
  /** The number and the newest generation of the cluster that has answered first. */
  #identity?: { number: string; generation: number };
  #isClosed = false;

  constructor(endpoints: string[], token?: string, ca?: string | Buffer) {
    this.#nodes = endpoints.map((endpoint) => new Node(endpoint.trim(), ca));
    this.#preferred = this.#nodes[0];
    if (token !== undefined) {
      const authorization = `Bearer ${token.trim()}`;
      http.validateHeaderValue("authorization", authorization);
      this.#headers.authorization = authorization;
    }
  }

  /** The number of the cluster, after its first response. */
  get number(): string {
    return this.#identity?.number ?? "";
  }

  /** From now on, the only calls are those that close sessions. */
  close(): void {
    this.#isClosed = true;
  }

  /** Sends a request, and repeats it until a node answers or the time is over. */
  async call<Body>(call: Call): Promise<Answer<Body>> {
    const { method, waitMs = 0, timeoutMs = TIMEOUT_MS, background, signal } = call;
    const pause = (ms: number): Promise<unknown> =>
      sleep(ms, undefined, { ref: !background, signal }).catch(() => undefined);
    const attemptMs = ATTEMPT_MS + Math.min(waitMs, WAIT_MS_PER_ATTEMPT);
    const endsAt = performance.now() + waitMs + timeoutMs;
    let request = this.#compose(call);
    let node = this.#preferred;
    let pauseMs = PAUSE_MS_MIN;
    // The last failure of each node.
    const failures = new Map<Node, NodeJS.ErrnoException>();
    for (;;) {
      if (this.#isClosed && method !== "DELETE") throw new LockringError("the client is closed");
      try {
        const response = await node.send(request, Math.min(attemptMs, endsAt - performance.now()));
        const body = this.#read(node, response) as Body;
        signal?.throwIfAborted();
        if (response.status !== 202) return { body, sentAt: response.sentAt };
        // The request still waits. Repeating it unchanged keeps its position in the queue.
        await pause(PAUSE_MS_QUEUED);
        node = this.#preferred;
      } catch (error) {
        signal?.throwIfAborted();
        if (error instanceof RefusedError) {
          // The cluster stores such a refusal with the key. All calls of this package can be sent
          // as new ones without harm, even if an earlier attempt has had an effect.
          if (error.code === "stale_request" || error.status === 429) request = this.#compose(call);
          else if (![502, 503, 504].includes(error.status)) throw error;
        }
        // A timeout does not say what is wrong, and the last attempt has almost no time.
        if (!(error instanceof Timeout && failures.has(node))) failures.set(node, error as Error);
        // Later calls start at another node, too: most have no time to wait for this one.
        if (this.#preferred === node) this.#preferred = this.#after(node);
        node = this.#preferred;
        if (performance.now() + pauseMs >= endsAt) {
          const texts = [...failures].map(([{ url }, it]) => `${url}: ${it.message || it.code}`);
          const [cause] = failures.values();
          const message = `no node has answered in time: ${texts.join("; ")}`;
          throw new UnavailableError(message, { cause });
        }
        await pause(pauseMs * (0.5 + Math.random() / 2));
        pauseMs = Math.min(2 * pauseMs, PAUSE_MS_MAX);
      }
    }
  }

  #compose(call: Call): Request {
    const headers = { ...this.#headers };
    if (call.once) {
      headers["idempotency-key"] = randomUUID();
      // With this header, the cluster rejects a repetition that it may not recognize.
      if (this.#revision > 0) headers["lockring-seen"] = this.#revision;
    }
    return { ...call, headers, content: call.body && JSON.stringify(call.body()) };
  }

  /** Returns the body of a response, and remembers what the headers say about the cluster. */
  #read(node: Node, { status, headers, content }: Response): unknown {
    const body = JSON.parse(content);
    const [number, generation] = String(headers["lockring-cluster"] ?? "").split("-");
    if (number) this.#identify(number, Number(generation));
    this.#revision = Math.max(this.#revision, Number(headers["lockring-revision"] ?? 0));
    // The token must only be sent to addresses that the user has given.
    const leader = this.#nodes.find(({ url }) => url === headers["lockring-leader"]);
    this.#preferred = leader ?? node;
    if (status >= 400) throw new RefusedError(status, body);
    return body;
  }

  /**
   * Fails if a node belongs to another cluster than the one before, or to one from before a
   * recovery. Such a cluster would grant the same locks again.
   */
  #identify(number: string, generation: number): void {
    const known = this.#identity;
    if (known && (known.number !== number || known.generation > generation)) {
      throw new Error("this node belongs to another cluster than the one before");
    }
    this.#identity = { number, generation };
  }

  #after(node: Node): Node {
    return this.#nodes[(this.#nodes.indexOf(node) + 1) % this.#nodes.length];
  }
}
