/**
 * Sends single HTTP requests to one node, and manages the connections to that node.
 *
 * A request that waits for a lock can take 25 s, so it cannot have a short timeout. However, if the
 * node is paused or unreachable, the cluster may grant the lock long before the client finds out.
 * While requests are waiting, the client therefore probes the node's `/healthz` every second. If a
 * probe fails, the waiting requests fail too, and `cluster.ts` retries them on another node.
 */

import * as http from "node:http";
import type { Socket } from "node:net";
import { urlToHttpOptions } from "node:url";

import type { Certificates } from "./certificates.js";
import { bootTime, startTimeout } from "./clock.js";
import { Connector, Timeout } from "./connector.js";
import { abortable, sleep, type Signals, throwIfAborted } from "./waiting.js";

/** The timeout for a node's response, and separately for obtaining a connection to the node. */
export const ATTEMPT_MS = 3_000;
/** The HTTP statuses after which a request is retried on another node. */
export const CANNOT_SERVE = [502, 503, 504];
/** Idle connections are closed after this time, because a firewall may have dropped them. */
const IDLE_MS_MAX = 30_000;
const IDLE_CONNECTIONS_MAX = 96;
/** The number of connections for requests that can neither wait nor be batched, such as reads. */
const LIMITED_CONNECTIONS_MAX = 32;
export const PROBE_INTERVAL_MS = 1_000;
/** The descriptors needed for a DNS lookup and concurrent connection attempts to its addresses. */
const DESCRIPTORS_TO_CONNECT = 4;

/** The sockets of this thread's requests that are waiting for a lock, oldest first. */
const waitingSockets = new Set<Socket>();

export interface Request {
  method: "DELETE" | "GET" | "POST" | "PUT";
  path: string;
  headers?: http.OutgoingHttpHeaders;
  content?: string;
  /** How long the request may wait in a lock's queue. */
  waitMs?: number;
  /** Whether to fail the request if the node stops responding to health probes. */
  isProbed?: boolean;
  /** Whether to use the connection pool that is dedicated to renewals. */
  isRenewal?: boolean;
  /** If set, the request waits up to this long for one of `LIMITED_CONNECTIONS_MAX` connections. */
  queueMs?: number;
  /** Called when the request has a connection. */
  onSent?: () => void;
  /** Called with the response's status and headers. If this callback throws, the request fails. */
  onHead?: (status: number, headers: http.IncomingHttpHeaders) => void;
  /**
   * Called with an empty string when a streaming response starts, and then with each chunk. Each
   * chunk restarts the timeout.
   */
  onPart?: (part: string) => void;
  signals?: Signals;
}

export interface RawResponse {
  status: number;
  headers: http.IncomingHttpHeaders;
  content: string;
  /** The `bootTime` at which the request was sent. */
  sentAt: number;
}

/** `signals` abort the TLS handshake, which destroying the request does not. */
type Options = http.ClientRequestArgs & { signals?: Signals };

export class Node {
  readonly url: string;
  readonly connector: Connector;
  /** The `performance.now()` time until which the client does not follow a hint to this node. */
  avoidedUntil = 0;
  readonly #host: string;
  readonly #origin: http.RequestOptions;
  /** The endpoint's path, which is prepended to the path of each request. Usually empty. */
  readonly #prefix: string;
  readonly #requests: Pool;
  readonly renewals: Pool;
  /** The number of limited requests in flight, and the callbacks that admit the queued ones. */
  #limited = 0;
  readonly #queued = new Set<() => void>();
  /** For each request that is waiting for a lock, a callback that fails the request. */
  readonly #waiting = new Set<(error: unknown) => void>();
  #isProbing = false;

  /** `endpoint` is a result of `parseEndpoints`. */
  constructor(endpoint: string, certificates: Certificates | undefined) {
    const url = new URL(endpoint);
    this.#host = url.host;
    this.#origin = urlToHttpOptions(new URL(url.origin));
    this.#prefix = url.pathname.replace(/\/+$/, "");
    this.url = endpoint;
    this.connector = new Connector(url, certificates);
    this.#requests = new Pool(url.protocol, this.connector);
    this.renewals = new Pool(url.protocol, this.connector);
  }

  /** Sends one attempt of a request. `timeoutMs` starts when the request has a connection. */
  async send(request: Request, timeoutMs: number): Promise<RawResponse> {
    if (request.queueMs) await this.#takeTurn(request.queueMs, request.signals ?? []);
    try {
      return await this.#exchange(request, timeoutMs);
    } catch (error) {
      if (request.waitMs || !lacksDescriptor(error)) throw error;
      // The process is out of file descriptors. Renewals and releases have priority over waiting
      // requests, so close the connections of the newest waiters, which will be retried.
      for (const socket of [...waitingSockets].slice(-DESCRIPTORS_TO_CONNECT)) socket.destroy();
      return await this.#exchange(request, timeoutMs);
    } finally {
      if (request.queueMs) this.#passTurn();
    }
  }

  /** The agent's `maxSockets` cannot do this, because it ignores connections that are pending. */
  async #takeTurn(queueMs: number, signals: Signals): Promise<void> {
    if (this.#limited < LIMITED_CONNECTIONS_MAX) {
      this.#limited++;
      return;
    }
    let admit!: () => void;
    let cancelTimeout!: () => void;
    const admitted = new Promise<void>((resolve, reject) => {
      this.#queued.add((admit = resolve));
      const expire = (): void => reject(new Timeout("timed out waiting for a connection"));
      cancelTimeout = startTimeout(Math.min(queueMs, IDLE_MS_MAX), expire);
    });
    try {
      await abortable(admitted, signals);
    } catch (error) {
      if (!this.#queued.delete(admit)) this.#passTurn();
      throw error;
    } finally {
      cancelTimeout();
    }
  }

  #passTurn(): void {
    const [admit] = this.#queued;
    if (this.#queued.delete(admit)) admit();
    else this.#limited--;
  }

  /** Performs one HTTP request, and reads or streams its response. */
  async #exchange(request: Request, timeoutMs: number): Promise<RawResponse> {
    const { method, content, waitMs, onPart, signals = [] } = request;
    throwIfAborted(signals);

    const agent = request.isRenewal ? this.renewals : this.#requests;
    const headers = { ...request.headers, host: this.#host };
    const path = this.#prefix + request.path;
    // Avoid `http.request`: libraries such as global-agent wrap that function and replace the
    // agent, which would discard the client's TLS settings.
    const options: Options = { ...this.#origin, method, path, headers, agent };
    if (request.isRenewal) options.signals = signals;
    const outgoing = new http.ClientRequest(options);

    let fail!: (error: unknown) => void;
    let cannotServe = false;
    let cancelTimeout = (): void => undefined;
    const restartTimeout = (ms: number, reason: string): void => {
      cancelTimeout();
      if (!outgoing.destroyed) cancelTimeout = startTimeout(ms, () => fail(new Timeout(reason)));
    };

    const response = new Promise<RawResponse>((resolve, reject) => {
      let sentAt: number;
      fail = reject;
      outgoing.on("error", reject);
      restartTimeout(Math.min(timeoutMs, ATTEMPT_MS), "DNS lookup or connection timed out");

      outgoing.on("socket", (socket) => {
        socket.unref();
        if (waitMs) {
          waitingSockets.add(socket);
          outgoing.on("close", () => waitingSockets.delete(socket));
        }
        restartTimeout(timeoutMs, "timed out waiting for a response");
        request.onSent?.();
        sentAt = bootTime();
        outgoing.end(content);
      });

      outgoing.on("response", (body) => {
        const { statusCode: status = 0, headers } = body;
        cannotServe = CANNOT_SERVE.includes(status);
        let content = "";
        body.setEncoding("utf8").on("error", reject);
        try {
          request.onHead?.(status, headers);
        } catch (error) {
          return reject(error);
        }

        onPart?.("");
        body.on("data", (part: string) => {
          if (!onPart) {
            content += part;
            return;
          }
          restartTimeout(timeoutMs, "timed out waiting for data on the stream");
          onPart(part);
        });
        body.on("end", () => resolve({ status, headers, content, sentAt }));
      });
    });

    if (request.isProbed) void this.#probeWhileWaiting(fail);
    try {
      return await abortable(response, signals);
    } catch (error) {
      outgoing.destroy();
      if (error instanceof Timeout) this.closeIdle();
      throw error;
    } finally {
      if (cannotServe) this.closeIdle();
      cancelTimeout();
      this.#waiting.delete(fail);
    }
  }

  /**
   * Closes the idle connections to this node after a failure. Behind a load balancer, the idle
   * connections would probably fail too: either the load balancer has silently dropped them, or
   * they lead to the same unavailable node.
   */
  closeIdle(): void {
    this.#requests.closeIdle();
    this.renewals.closeIdle();
  }

  /**
   * Calls `fail` if a health probe of the node fails. All waiting requests share one probe loop.
   */
  async #probeWhileWaiting(fail: (error: unknown) => void): Promise<void> {
    this.#waiting.add(fail);
    if (this.#isProbing) return;
    this.#isProbing = true;
    for (;;) {
      await sleep(PROBE_INTERVAL_MS, []);
      if (this.#waiting.size === 0) break;
      await this.#exchange({ method: "GET", path: "/healthz" }, ATTEMPT_MS).catch((error) => {
        // If this process is out of descriptors, the failure says nothing about the node.
        if (!lacksDescriptor(error)) for (const fail of this.#waiting) fail(error);
      });
    }
    this.#isProbing = false;
  }
}

function lacksDescriptor(error: unknown): boolean {
  return (error as NodeJS.ErrnoException).code === "EMFILE";
}

/** A pool of keep-alive connections to one node. */
class Pool extends http.Agent {
  constructor(
    readonly protocol: string,
    connector: Connector,
  ) {
    super({
      keepAlive: true,
      timeout: IDLE_MS_MAX,
      maxFreeSockets: IDLE_CONNECTIONS_MAX,
    });
    this.createConnection = (options: Options, done) => {
      // nock and msw call this method from their own agent, which needs the socket synchronously.
      if (options.agent !== this) return connector.connectImmediately().setNoDelay().unref();

      connector
        .connect(options.signals)
        .then((socket) => done?.(null, socket), done as (error: Error) => void);
      return undefined;
    };
  }

  get hasIdle(): boolean {
    return this.#idle.some((socket) => !socket.destroyed);
  }

  closeIdle(): void {
    for (const socket of this.#idle) socket.destroy();
  }

  get #idle() {
    return Object.values(this.freeSockets).flatMap((sockets) => sockets ?? []);
  }
}
