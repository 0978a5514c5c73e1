/**
 * Sends requests to the cluster, with retries and failover.
 *
 * Any node can serve any request. If a node does not respond, the request is retried on the next
 * node with the same `Idempotency-Key`, so that it takes effect only once.
 *
 * Each attempt of a call needs a permit from a concurrency limiter, unless the call waits for a
 * lock. A burst of calls therefore uses few file descriptors, and leaves the event loop time for
 * renewals. Renewals and event streams bypass both the limiter and the retry loop.
 */

import { randomBytes } from "node:crypto";
import fs from "node:fs";
import { inspect } from "node:util";

import type { Certificates } from "./certificates.js";
import { keepAlive } from "./clock.js";
import { Timeout } from "./connector.js";
import { ClusterChangedError, RefusedError, UnavailableError } from "./errors.js";
import { Limiter } from "./limiter.js";
import { ATTEMPT_MS, CANNOT_SERVE, Node, type Request, type RawResponse } from "./node.js";
import { rejectSecrets } from "./secrets.js";
import { clearTimeout, performance, setImmediate, setTimeout } from "./timers.js";
import { sleep, type Signals, throwIfAborted } from "./waiting.js";

/** The default time for which a request is retried. */
const TIMEOUT_MS = 10_000;
export const IN_FLIGHT_MAX = 32;
/**
 * Ending a lease can take two requests: one releases the lock, and one closes the session. With
 * fewer than twice the usual number of permits, these requests would pile up under overload.
 */
const RELEASES_IN_FLIGHT_MAX = 2 * IN_FLIGHT_MAX;
/**
 * How long the request limiter stays in LIFO mode after a caller times out or cancels. The release
 * limiter is always FIFO.
 */
const LIFO_MS = 1_000;
/** The long-polling limit: after this time, a node responds even if the request is still queued. */
const WAIT_MS_PER_ATTEMPT = 25_000;
/**
 * With a single endpoint, the client sends no probes, because a load balancer would pass them to
 * other nodes. Instead, it asks the node to confirm after this time that a request is queued.
 */
const CONFIRM_MS = 1_000;
/** The range of the exponential backoff between failed attempts. */
const BACKOFF_MS_MIN = 20;
const BACKOFF_MS_MAX = 1_000;
/** The delay before resending a request that is still queued for a lock (status 202). */
const QUEUED_DELAY_MS = 50;
/** The longest response body from a server other than lockring that is quoted in an error. */
const EXPLANATION_BYTES_MAX = 200;

export interface Call extends Pick<Request, "method" | "path" | "waitMs" | "signals"> {
  /** Builds the request body. Called again if the request needs a new idempotency key. */
  body?: () => object;
  /** Whether to send an `Idempotency-Key`, so that retries take effect only once. */
  once?: boolean;
  /** How long to retry the request, in addition to `waitMs`. Default: `TIMEOUT_MS`. */
  timeoutMs?: number;
  /** When to stop retrying. Overrides the deadline that `waitMs` and `timeoutMs` would give. */
  deadline?: Deadline;
  /** Whether the process can exit before the response has arrived. */
  background?: boolean;
  /**
   * Whether the request releases a lock or closes a session. Such requests have a separate limiter,
   * and continue while the client is closing.
   */
  isRelease?: boolean;
  /**
   * Called with the error of each failed attempt, unless the attempt was rate limited. Called
   * without an error after status 202, which means that the request is still queued.
   */
  onFailure?: (error?: unknown) => void;
}

export interface Response<Body> {
  status: number;
  body: Body;
  /** The `bootTime` at which the successful attempt was sent. */
  sentAt: number;
}

/** A node belongs to a different cluster from the one that this client has been using. */
class ForeignClusterError extends Error {}

/**
 * The time at which retries stop: `timeoutMs` after the caller's `waitMs` has elapsed. The requests
 * of one acquisition share a deadline.
 */
export class Deadline {
  readonly #cluster: Cluster;
  readonly #waitMs: number;
  #endsAt: number;

  constructor(cluster: Cluster, waitMs: number, timeoutMs = TIMEOUT_MS) {
    this.#cluster = cluster;
    this.#waitMs = waitMs;
    this.#endsAt = performance.now() + timeoutMs;
  }

  get leftMs(): number {
    // If no node has ever responded, wrong endpoints are more likely than an outage. Ignore an
    // unlimited wait in that case, so that the caller gets an error.
    const waitMs = this.#waitMs === Infinity && !this.#cluster.id ? 0 : this.#waitMs;
    return this.#endsAt + waitMs - performance.now();
  }

  postpone(ms: number): void {
    this.#endsAt += ms;
  }
}

export class Cluster {
  readonly nodes: Node[];
  /** The node that receives the next request. This is the Raft leader, if the leader is known. */
  preferred: Node;
  /** The number of calls that are waiting in a lock's queue. Each call occupies a connection. */
  waits = 0;
  readonly #token: () => string | undefined;
  readonly #requestLimiter = new Limiter(IN_FLIGHT_MAX, LIFO_MS);
  readonly #releaseLimiter = new Limiter(RELEASES_IN_FLIGHT_MAX);
  /** The release calls in progress, which `close` waits for. */
  readonly #releases = new Set<Promise<unknown>>();
  /** Aborts the release calls when `close` times out. */
  #releasesAbandoned = new AbortController();
  /** Whether a release has failed while the client was closing. */
  #hasFailedToClose = false;
  /** The highest revision seen in a response. The revision increases with each write. */
  #revision = 0;
  /** The ID of the first cluster that responded, and the highest generation it has reported. */
  #identity?: { id: string; generation: number };
  /** The `performance.now()` time at which the cluster last served a request. */
  #lastServedAt = 0;
  /** The `performance.now()` time of the last outage warning, or -1 if there has been none. */
  #warnedAt = -1;

  /** `closed` aborts when the client is closed. */
  constructor(
    endpoints: string[],
    token: () => string | undefined,
    certificates: Certificates | undefined,
    readonly closed: AbortSignal,
    readonly warn?: (message: string) => void,
  ) {
    if (endpoints.length === 0) throw new TypeError("at least one endpoint is required");
    rejectSecrets(endpoints.join());
    this.nodes = endpoints.map((endpoint) => new Node(endpoint.trim(), certificates));
    this.preferred = this.nodes[0];
    this.#token = token;
    for (const node of this.nodes) node.connector.lookUp();
  }

  /** Omits the connections, whose requests contain the access token. */
  toJSON(): object {
    return { endpoints: this.nodes.map(({ url }) => url) };
  }

  [inspect.custom](): object {
    return this.toJSON();
  }

  /** The cluster ID, or an empty string until the first response has arrived. */
  get id(): string {
    return this.#identity?.id ?? "";
  }

  /** Sends a request, and retries it until there is a final response or the deadline passes. */
  async call<Body>(call: Call): Promise<Response<Body>> {
    const signals = [
      ...(call.signals ?? []),
      call.isRelease ? this.#releasesAbandoned.signal : this.closed,
    ];
    const allowExit = call.background ? undefined : keepAlive();
    if (call.waitMs) this.waits++;
    const limiter = this.#limiterFor(call);
    const response = this.#retry<Body>(call, signals, limiter);
    if (call.isRelease) this.#releases.add(response);

    try {
      return await response;
    } catch (error) {
      if (!(error instanceof RefusedError)) limiter?.recordAbandoned();
      // A release that finds its session or lease already ended leaves no lock held.
      const hasAlreadyEnded = isRefused(error, "session_gone", "fence_stale");
      if (call.isRelease && this.closed.aborted && !hasAlreadyEnded) this.#hasFailedToClose = true;
      throw error;
    } finally {
      this.#releases.delete(response);
      if (call.waitMs) this.waits--;
      allowExit?.();
    }
  }

  /**
   * Waits for `closing` and for all releases in progress. Aborts the releases if the cluster serves
   * no request for 10 s.
   */
  async close(closing: Promise<void>): Promise<void> {
    const check = (): void => {
      const leftMs = this.#lastServedAt + TIMEOUT_MS - performance.now();
      if (leftMs > 0) timer = setTimeout(check, leftMs);
      else
        this.#releasesAbandoned.abort(
          new UnavailableError("timed out waiting for the cluster to acknowledge the release"),
        );
    };
    let timer = setTimeout(check, TIMEOUT_MS);
    await closing;
    await Promise.allSettled(this.#releases);
    clearTimeout(timer);
    // A lock that is still held can be released later.
    if (this.#releasesAbandoned.signal.aborted) this.#releasesAbandoned = new AbortController();

    for (const node of this.nodes) node.closeIdle();
    if (this.#hasFailedToClose) {
      this.warn?.(
        "the client closed before all releases were acknowledged; those locks may " +
          "remain held until their TTL expires",
      );
      // Node.js prints warnings on a later tick. Yield first, because the application may exit as
      // soon as `close` returns.
      await new Promise((resolve) => setImmediate(resolve));
    }
  }

  #limiterFor({ waitMs, isRelease }: Call): Limiter | undefined {
    if (waitMs) return undefined;
    return isRelease ? this.#releaseLimiter : this.#requestLimiter;
  }

  async #retry<Body>(call: Call, signals: Signals, limiter?: Limiter): Promise<Response<Body>> {
    const { waitMs = 0 } = call;
    const isProbed = waitMs > 0 && this.nodes.length > 1;
    let needsConfirmation = waitMs > 0 && !isProbed;
    const deadline = call.deadline ?? new Deadline(this, waitMs, call.timeoutMs);
    let request: Request | undefined;
    const warnsAt = performance.now() + TIMEOUT_MS;
    // The last failure of each node.
    const failures = new Map<Node, Error>();
    const mayBeOurs = (node: Node): boolean => !(failures.get(node) instanceof ForeignClusterError);

    for (let backoffMs = BACKOFF_MS_MIN; ;) {
      const hasPermit = limiter && (await this.#acquirePermit(limiter, deadline, signals));
      // There is always such a node, because the loop throws once all nodes are foreign.
      const node = [this.preferred, ...this.nodes].find(mayBeOurs)!;
      const leftMs = limiter && !hasPermit ? 0 : deadline.leftMs;
      let delayMs = QUEUED_DELAY_MS;
      try {
        if (leftMs <= 0) throw new Timeout("timed out waiting for a response");
        request ??= this.#buildRequest(call, signals);
        const windowMs = needsConfirmation ? CONFIRM_MS : WAIT_MS_PER_ATTEMPT;
        const timeoutMs = Math.min(ATTEMPT_MS + Math.min(waitMs, windowMs), leftMs);
        const headers = { ...request.headers };
        if (needsConfirmation) headers.prefer += `, wait=${CONFIRM_MS / 1000}`;
        const response = await this.attempt<Body>(
          node,
          { ...request, headers, isProbed },
          timeoutMs,
        );
        throwIfAborted(signals);
        // Status 202 means that the request is still queued. Resending it unchanged keeps its
        // position in the lock's queue.
        if (response.status !== 202) return response;
        needsConfirmation = false;
        call.onFailure?.();
      } catch (error) {
        if (!isRateLimited(error)) call.onFailure?.(error);
        throwIfAborted(signals);
        if (error instanceof RefusedError) {
          // After `stale_request`, retry with a new idempotency key. This is safe even if an
          // earlier attempt took effect, because the request's session is never reused.
          //
          // After status 429, keep the idempotency key. A gateway may have sent a second copy of
          // the request, and the cluster must recognize that copy as a duplicate if it arrives.
          if (error.code === "stale_request") request = undefined;
          else if (error.status !== 429 && !CANNOT_SERVE.includes(error.status)) throw error;
        }

        // Do not overwrite a node's earlier error with a timeout. A timeout is less informative,
        // and the last attempt often times out only because the deadline is so close.
        if (!(error instanceof Timeout && failures.has(node))) failures.set(node, error as Error);
        // If the deadline passed before the attempt was sent, the node is not at fault.
        if (leftMs > 0) this.avoid(node);
        if (!this.nodes.some(mayBeOurs)) {
          throw new ClusterChangedError(
            "all nodes belong to a different cluster from the one this client has been " +
              "using; stop all lock holders and create a new client",
          );
        }

        if (backoffMs >= deadline.leftMs) throw unavailable(failures);
        if (backoffMs === BACKOFF_MS_MAX && performance.now() > warnsAt)
          this.#warnOfOutage(failures);
        delayMs = backoffMs * (0.5 + Math.random() / 2);
        backoffMs = Math.min(2 * backoffMs, BACKOFF_MS_MAX);
      } finally {
        if (hasPermit) limiter.release();
      }

      await sleep(delayMs, signals);
    }
  }

  /** Emits one warning per outage. The outage is over when the cluster serves a request again. */
  #warnOfOutage(failures: Map<Node, Error>): void {
    if (this.#warnedAt > this.#lastServedAt) return;
    this.#warnedAt = performance.now();
    this.warn?.(`request failed, retrying: ${unavailable(failures).message}`);
  }

  /**
   * Waits for a limiter permit, and returns `false` if the deadline passes first. Time spent in the
   * limiter's queue does not count toward the deadline as long as the cluster is serving other
   * requests, so that a burst of calls is not reported as an outage.
   */
  async #acquirePermit(limiter: Limiter, deadline: Deadline, signals: Signals): Promise<boolean> {
    const startedAt = performance.now();
    const servedMs = (): number => Math.max(0, this.#lastServedAt - startedAt);
    const hasPermit = await limiter.acquire(signals, () => deadline.leftMs + servedMs());
    deadline.postpone(servedMs());
    return hasPermit;
  }

  /**
   * Sends one attempt, and records the revision and the Raft leader that the response reports.
   * Throws a `RefusedError` if the status is 400 or higher.
   */
  async attempt<Body>(node: Node, request: Request, timeoutMs: number): Promise<Response<Body>> {
    const { status, headers, content, sentAt } = await this.send(node, request, timeoutMs);
    let body;
    try {
      body = JSON.parse(content);
    } catch {
      throw new Error(`the response (status ${status}) is not valid JSON`);
    }

    this.#revision = Math.max(this.#revision, Number(headers["lockring-revision"] ?? 0));
    // Follow the leader only if it is a configured endpoint. Requests carry the access token, which
    // must not be sent to any other address.
    const leader = this.nodes.find(({ url }) => url === headers["lockring-leader"]);
    // Without a known leader, prefer the node that responded, except after a renewal. A renewal
    // response can arrive very late, in which case its node is a poor choice.
    this.preferred = leader ?? (request.isRenewal ? this.preferred : node);
    if (status < 500 && status !== 429) this.#lastServedAt = performance.now();

    if (status >= 400) throw new RefusedError(status, body);
    return { status, body, sentAt };
  }

  /**
   * Sends one attempt with the current access token. Throws unless the response comes from the
   * cluster that this client has been using.
   */
  async send(node: Node, request: Request, timeoutMs: number): Promise<RawResponse> {
    const headers: Request["headers"] = { ...request.headers, "content-type": "application/json" };
    const token = this.#token();
    if (token) headers.authorization = `Bearer ${token}`;

    const onHead: Request["onHead"] = (status, received) => {
      // Let a short response from another server finish, so that the error below can quote it.
      if (!request.onPart && hasQuotableBody(received)) return;
      this.#checkCluster(status, received);
      request.onHead?.(status, received);
    };
    const response = await node.send({ ...request, headers, onHead }, timeoutMs);
    if (hasQuotableBody(response.headers)) throw notFromLockring(response.status, response.content);
    return response;
  }

  /**
   * Makes later calls start at the next node if `node` is the preferred node. Most calls do not
   * have enough time to wait for a failed node to time out.
   */
  avoid(node: Node): void {
    if (this.preferred !== node) return;
    this.preferred = this.nodes[(this.nodes.indexOf(node) + 1) % this.nodes.length];
  }

  #buildRequest({ method, path, waitMs, once, body }: Call, signals: Signals): Request {
    const headers: Request["headers"] = {};
    if (path.endsWith("/acquire")) headers.prefer = "respond-async";
    if (once) {
      headers["idempotency-key"] = randomKey();
      // If the cluster may already have discarded the idempotency key, this header makes it reject
      // a retry instead of executing the request a second time.
      if (this.#revision > 0) headers["lockring-seen"] = this.#revision;
    }
    return { method, path, waitMs, signals, headers, content: body && JSON.stringify(body()) };
  }

  /**
   * Checks the `Lockring-Cluster` header, which contains the cluster's ID and its generation. The
   * generation increases when the cluster is recovered or restored.
   *
   * Throws if the header is missing, if the ID differs from that of earlier responses, or if the
   * generation is lower than theirs. A different or older cluster does not know this client's
   * locks, and would grant them again.
   */
  #checkCluster(status: number, headers: RawResponse["headers"]): void {
    const identity = /^([0-9a-f]+)-(\d+)$/.exec(String(headers["lockring-cluster"]));
    if (!identity) throw notFromLockring(status);

    const [, id, generationText] = identity;
    const known = this.#identity;
    const generation = Number(generationText);
    if (known && (known.id !== id || known.generation > generation)) {
      throw new ForeignClusterError(
        "this node belongs to a different cluster from the one this client has been using",
      );
    }
    this.#identity = { id, generation };
  }
}

/**
 * Generates an idempotency key from the kernel's random number generator.
 *
 * The generator in `node:crypto` keeps its state in process memory. Two processes started from the
 * same memory snapshot would therefore generate the same keys, and both would get the same lease.
 */
function randomKey(): string {
  const bytes = randomBytes(16);
  let descriptor;
  try {
    descriptor = fs.openSync("/dev/urandom", "r");
    fs.readSync(descriptor, bytes);
  } catch {
    // `/dev/urandom` does not exist, or the process is out of file descriptors. Fall back to the
    // bytes from `randomBytes`.
  }

  if (descriptor !== undefined) fs.closeSync(descriptor);
  return bytes.toString("hex");
}

/** Whether a response is not from lockring, and its body is short enough to quote in an error. */
function hasQuotableBody(headers: RawResponse["headers"]): boolean {
  return !headers["lockring-cluster"] && Number(headers["content-length"]) <= EXPLANATION_BYTES_MAX;
}

/**
 * Builds the error for a response that is not from lockring. The error quotes the body if the body
 * is a single line of text, such as the message with which a TLS port responds to plain HTTP.
 */
function notFromLockring(status: number, content = ""): Error {
  const message = `the response (status ${status}) is not from a lockring node`;
  const line = content.trim();
  return new Error(/^[ -~]+$/.test(line) ? `${message}: ${line}` : message);
}

function unavailable(failures: Map<Node, Error>): UnavailableError {
  const texts = [...failures].map(([{ url }, error]) => `${url}: ${error.message}`);
  const [cause] = failures.values();
  const message = `the cluster is unavailable: ${texts.join("; ")}`;
  return new UnavailableError(message, { cause });
}

/**
 * Whether the cluster rejected an attempt because of the rate limit. Such an attempt had no effect,
 * and is not reported to `onFailure`. That callback would discard sessions, and opening new
 * sessions would only add requests that count toward the rate limit.
 */
function isRateLimited(error: unknown): boolean {
  return isRefused(error, "limit") && error.problem.limit === "requests_per_second";
}

export const lockPath = (name: string): string => `/v1/locks/${encodeURIComponent(name)}`;

export function isRefused(error: unknown, ...codes: string[]): error is RefusedError {
  return error instanceof RefusedError && codes.includes(error.code);
}
