/**
 * Sends requests to the cluster, with retries and failover.
 *
 * Any node can serve any request. If a node does not respond, the request is retried on the next
 * node with the same `Idempotency-Key`, so that it takes effect only once.
 *
 * Concurrent writes share batches. A burst of calls therefore uses few file descriptors, and leaves
 * the event loop time for renewals. Renewals and event streams bypass the batches and the retry
 * loop.
 */

import { inspect } from "node:util";

import { Batcher, ENTRY_BYTES_MAX } from "./batcher.js";
import type { Certificates } from "./certificates.js";
import { keepAlive } from "./clock.js";
import { Timeout } from "./connector.js";
import { normalize } from "./endpoints.js";
import { ClusterChangedError, RefusedError, UnavailableError } from "./errors.js";
import { ATTEMPT_MS, CANNOT_SERVE, Node, type Request, type RawResponse } from "./node.js";
import { randomId } from "./random.js";
import { clearTimeout, performance, setImmediate, setTimeout } from "./timers.js";
import { abortable, sleep, type Signals, throwIfAborted, TIMER_MS_MAX } from "./waiting.js";

/** The default time for which a request is retried, and the time limit of `close`. */
export const TIMEOUT_MS = 10_000;
/**
 * For this long after a node has failed, the client does not follow other nodes that name it as the
 * leader. They may reach the node although the client does not.
 */
const AVOID_MS = 10_000;
/** The long-polling limit: after this time, a node responds even if the request is still queued. */
const WAIT_MS_PER_ATTEMPT = 25_000;
/** A node confirms after at most this time that a request has joined a lock's queue. */
const CONFIRM_MS = 1_000;
/** The range of the exponential backoff between failed attempts. */
const BACKOFF_MS_MIN = 20;
const BACKOFF_MS_MAX = 1_000;
/** The longest response body from a server other than lockring that is quoted in an error. */
const EXPLANATION_BYTES_MAX = 200;

export const ACQUIRE_ANY_PATH = "/v1/acquire-any";

export interface Call extends Pick<Request, "method" | "path" | "waitMs" | "signals"> {
  body?: object;
  /** Whether to send an `Idempotency-Key`, so that retries take effect only once. */
  once?: boolean;
  /** The idempotency key, which the first use of this object generates. */
  key?: string;
  /** Whether the request has joined the queue of a lock, and now waits there for its grant. */
  isQueued?: boolean;
  /** The number of attempts that were sent and may have taken effect. `call` counts them. */
  doubts?: number;
  /** How long to retry the request, in addition to `waitMs`. Default: `TIMEOUT_MS`. */
  timeoutMs?: number;
  /** When to stop retrying. Overrides the deadline that `waitMs` and `timeoutMs` would give. */
  deadline?: Deadline;
  /** Whether a full storage quota fails the request at once, instead of causing retries. */
  stopsAtQuota?: boolean;
  /** Whether the process can exit before the response has arrived. */
  background?: boolean;
  /**
   * Whether the request releases a lock or closes a session. Such requests go first, and continue
   * while the client is closing.
   */
  isRelease?: boolean;
  /** Whether the request writes a checkpoint. It also continues while the client is closing. */
  isSave?: boolean;
}

/** One attempt of a call. It has a node once it is about to be sent. */
interface Attempt {
  readonly call: Call;
  readonly content?: string;
  node?: Node;
}

interface BatchEntry {
  readonly attempt: Attempt;
  resolve(response: Response<unknown>): void;
  reject(error: unknown): void;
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
  readonly #endsAt: number;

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
}

export class Cluster {
  readonly nodes: Node[];
  /** The node that receives the next request. This is the Raft leader, if the leader is known. */
  preferred: Node;
  readonly #token: () => string | undefined;
  readonly #batcher = new Batcher<BatchEntry>((entries) => this.#sendBatch(entries));
  /** The release calls in progress, which `close` waits for. */
  readonly #releases = new Set<Promise<unknown>>();
  /** Aborts the releases and saves when `close` times out. */
  #releasesAbandoned = new AbortController();
  /** Whether a release has failed while the client was closing. */
  #hasFailedToClose = false;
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
    this.nodes = endpoints.map((endpoint) => new Node(endpoint, certificates));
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

  /**
   * Sends a request, and retries it until the deadline passes or there is a final response, which
   * includes status 202. Sending the same object again keeps its position in a lock's queue.
   */
  async call<Body>(call: Call): Promise<Response<Body>> {
    const signals = [
      ...(call.signals ?? []),
      call.isRelease || call.isSave ? this.#releasesAbandoned.signal : this.closed,
    ];
    const allowExit = call.background ? undefined : keepAlive();
    const response = this.#retry<Body>(call, signals);
    if (call.isRelease) this.#releases.add(response);

    try {
      return await response;
    } catch (error) {
      // A release that finds its session or lease already ended leaves no lock held.
      const hasAlreadyEnded = isRefused(error, "session_gone", "fence_stale");
      const hasFailed = !hasAlreadyEnded && !isRefused(error, "version_stale");
      if (call.isRelease && this.closed.aborted && hasFailed) this.#hasFailedToClose = true;
      throw error;
    } finally {
      this.#releases.delete(response);
      allowExit?.();
    }
  }

  /** Waits for `closing` and for all releases in progress. Aborts the requests after 10 s. */
  async close(closing: Promise<void>): Promise<void> {
    const abandon = (): void => {
      const message = "the client closed before the cluster acknowledged the request";
      this.#releasesAbandoned.abort(new UnavailableError(message));
    };
    const timer = setTimeout(abandon, TIMEOUT_MS);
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
    }
    // Node.js prints warnings on a later tick. Yield first, because the application may exit as
    // soon as `close` returns.
    await new Promise((resolve) => setImmediate(resolve));
  }

  async #retry<Body>(call: Call, signals: Signals): Promise<Response<Body>> {
    const deadline = call.deadline ?? new Deadline(this, call.waitMs ?? 0, call.timeoutMs);
    const content = call.body && JSON.stringify(call.body);
    if (call.once) call.key ??= randomId();
    call.doubts ??= 0;
    const warnsAt = performance.now() + TIMEOUT_MS;
    // The last failure of each node.
    const failures = new Map<Node, Error>();
    const mayBeOurs = (node: Node): boolean => !(failures.get(node) instanceof ForeignClusterError);

    for (let backoffMs = BACKOFF_MS_MIN; ; backoffMs = Math.min(2 * backoffMs, BACKOFF_MS_MAX)) {
      throwIfAborted(signals);
      const attempt: Attempt = { call, content };
      const { leftMs } = deadline;
      try {
        if (leftMs <= 0) throw new Timeout("timed out waiting for a response");
        const response = await this.#attemptAnywhere(attempt, signals, leftMs);
        throwIfAborted(signals);
        return response as Response<Body>;
      } catch (error) {
        if (error instanceof RefusedError && error.problem.certainty === "no_effect") call.doubts--;
        throwIfAborted(signals);
        const isFull = isRefused(error, "limit") && error.problem.limit === "stored_mib";
        if (isFull && call.stopsAtQuota) throw error;
        // After status 429, keep the idempotency key. A gateway may have sent a second copy of the
        // request, and the cluster must recognize that copy as a duplicate if it arrives.
        if (error instanceof RefusedError && error.status !== 429) {
          if (!CANNOT_SERVE.includes(error.status)) throw error;
        }

        const node = attempt.node ?? this.preferred;
        // Do not overwrite a node's earlier error with a timeout. A timeout is less informative,
        // and the last attempt often times out only because the deadline is so close.
        if (!(error instanceof Timeout && failures.has(node))) failures.set(node, error as Error);
        // The node is not at fault for a quota, or if the deadline passed before the attempt.
        if (attempt.node && !isRefused(error, "limit")) this.avoid(node);
        if (!this.nodes.some(mayBeOurs)) {
          throw new ClusterChangedError(
            "all nodes belong to a different cluster from the one this client has been " +
              "using; stop all lock holders and create a new client",
          );
        }

        if (backoffMs >= deadline.leftMs) throw unavailable(failures);
        if (backoffMs === BACKOFF_MS_MAX && performance.now() > warnsAt)
          this.#warnOfOutage(failures);
      }

      await sleep(backoffMs * (0.5 + Math.random() / 2), signals);
    }
  }

  /** Makes one attempt on the preferred node, either directly or in a batch. */
  async #attemptAnywhere(
    attempt: Attempt,
    signals: Signals,
    leftMs: number,
  ): Promise<Response<unknown>> {
    const { call, content } = attempt;
    const { method, path, key, isQueued, waitMs = 0 } = call;
    const isSmall = path.length + Buffer.byteLength(content ?? "") <= ENTRY_BYTES_MAX;
    const isWrite = method !== "GET" && !path.startsWith("/v1/rings/");
    const isBatchable = isSmall && isWrite && !isQueued;
    const batcher = this.#batcher;
    if (isBatchable && batcher.isBusy) return await this.#attemptInBatch(attempt, signals, leftMs);

    const headers: Request["headers"] = key ? { "idempotency-key": key } : {};
    if (path.endsWith("/acquire") || path === ACQUIRE_ANY_PATH) {
      headers.prefer = isQueued ? "respond-async" : `respond-async, wait=${CONFIRM_MS / 1000}`;
    }
    const request: Request = {
      method,
      path,
      content,
      headers,
      signals,
      waitMs: isQueued ? waitMs : 0,
      // A single endpoint may be a load balancer, which would pass the probes to other nodes.
      isProbed: isQueued && this.nodes.length > 1,
      queueMs: isBatchable || isQueued ? 0 : leftMs,
      onSent: () => call.doubts!++,
    };
    const windowMs = Math.min(waitMs, isQueued ? WAIT_MS_PER_ATTEMPT : CONFIRM_MS);
    attempt.node = this.preferred;
    if (isBatchable) batcher.unbatched++;
    try {
      return await this.attempt(attempt.node, request, Math.min(ATTEMPT_MS + windowMs, leftMs));
    } finally {
      if (isBatchable) batcher.unbatched--;
    }
  }

  async #attemptInBatch(
    attempt: Attempt,
    signals: Signals,
    leftMs: number,
  ): Promise<Response<unknown>> {
    let entry!: BatchEntry;
    const response = new Promise<Response<unknown>>((resolve, reject) => {
      entry = { attempt, resolve, reject };
    });
    const expire = (): void => entry.reject(new Timeout("timed out waiting for a response"));
    // Node.js keeps a list for each duration, so round the duration up.
    const timer = leftMs < TIMER_MS_MAX / 2 && setTimeout(expire, Math.ceil(leftMs / 50) * 50);
    this.#batcher.add(entry, attempt.call.isRelease);
    try {
      return await abortable(response, signals);
    } finally {
      if (timer) clearTimeout(timer);
      this.#batcher.remove(entry);
    }
  }

  async #sendBatch(entries: BatchEntry[]): Promise<void> {
    const node = this.preferred;
    const requests = entries.map(({ attempt }) => {
      const { method, path, key } = attempt.call;
      attempt.node = node;
      attempt.call.doubts!++;
      const head = JSON.stringify({ method, path, idempotency_key: key });
      return attempt.content ? `${head.slice(0, -1)},"body":${attempt.content}}` : head;
    });
    const content = `{"requests":[${requests.join()}]}`;

    try {
      const request = { method: "POST", path: "/v1/batch", content } as const;
      type Batch = { responses: { status: number; body: never }[] };
      const batch = await this.attempt<Batch>(node, request, ATTEMPT_MS);
      const { sentAt } = batch;
      entries.forEach((entry, nth) => {
        const { status, body } = batch.body.responses[nth];
        if (status < 500 && status !== 429) this.#lastServedAt = performance.now();
        if (CANNOT_SERVE.includes(status)) node.closeIdle();
        if (status >= 400) entry.reject(new RefusedError(status, body));
        else entry.resolve({ status, body, sentAt });
      });
    } catch (error) {
      this.avoid(node);
      for (const entry of entries) entry.reject(error);
    }
  }

  /** Emits one warning per outage. The outage is over when the cluster serves a request again. */
  #warnOfOutage(failures: Map<Node, Error>): void {
    if (this.#warnedAt > this.#lastServedAt) return;
    this.#warnedAt = performance.now();
    this.warn?.(`request failed, retrying: ${unavailable(failures).message}`);
  }

  /**
   * Sends one attempt, and records the Raft leader that the response reports.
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

    // Follow the leader only if it is a configured endpoint. Requests carry the access token, which
    // must not be sent to any other address.
    const leader = this.#nodeAt(headers["lockring-leader"]);
    // Without a known leader, prefer the node that responded, except after a renewal. A renewal
    // response can arrive very late, in which case its node is a poor choice.
    this.preferred = leader ?? (request.isRenewal ? this.preferred : node);
    const isServed = status < 500 && status !== 429 && request.path !== "/v1/batch";
    if (isServed) this.#lastServedAt = performance.now();

    if (status >= 400) throw new RefusedError(status, body);
    return { status, body, sentAt };
  }

  /** Returns the node with this address, unless the node has failed recently. */
  #nodeAt(address: unknown): Node | undefined {
    const url = typeof address === "string" && URL.parse(address);
    const normalized = url && normalize(url);
    const node = this.nodes.find((node) => node.url === normalized);
    return node && node.avoidedUntil <= performance.now() ? node : undefined;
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
    node.avoidedUntil = performance.now() + AVOID_MS;
    if (this.preferred !== node) return;
    this.preferred = this.nodes[(this.nodes.indexOf(node) + 1) % this.nodes.length];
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

export const lockPath = (name: string): string => `/v1/locks/${encodeURIComponent(name)}`;

export function isRefused(error: unknown, ...codes: string[]): error is RefusedError {
  return error instanceof RefusedError && codes.includes(error.code);
}
