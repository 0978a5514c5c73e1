/**
 * One node of the cluster, and the connections to it.
 *
 * A request that waits for a lock can take 25 s, so it has no short timeout. But if its node is
 * paused or unreachable, the cluster may have granted the lock long before the client learns of it.
 * So the node must give a sign of life every second. Otherwise its waiting requests fail, and are
 * repeated at another node.
 */

import http from "node:http";
import https from "node:https";
import type { Socket } from "node:net";
import { text } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";

import { bootTime } from "./clock.js";

/** A node that takes longer to accept a connection is not available. */
const CONNECT_MS_MAX = 1_000;
/** Idle connections are closed after this time, because a firewall may have dropped them. */
const IDLE_MS_MAX = 30_000;
const PING_INTERVAL_MS = 1_000;
const PING_MS_MAX = 3_000;

export interface Request {
  method: "DELETE" | "GET" | "POST";
  path: string;
  headers?: http.OutgoingHttpHeaders;
  content?: string;
  /** How long the request waits for a lock. */
  waitMs?: number;
  /** Whether the process can exit before the response has arrived. */
  background?: boolean;
  signal?: AbortSignal;
}

export interface Response {
  status: number;
  headers: http.IncomingHttpHeaders;
  content: string;
  /** When the request was sent, by `bootTime`. */
  sentAt: number;
}

/** A node has not answered, or not accepted a connection. */
export class Timeout extends Error {}

export class Node {
  readonly url: string;
  readonly #request: typeof http.request;
  readonly #agent: http.Agent;
  readonly #waiting = new Set<http.ClientRequest>();
  #isWatched = false;

  constructor(endpoint: string, ca?: string | Buffer) {
    const { protocol, origin } = new URL(endpoint);
    if (protocol !== "http:" && protocol !== "https:") {
      const expected = "endpoint must be http://HOST:PORT or https://HOST:PORT";
      throw new TypeError(`${expected}, got ${endpoint}`);
    }
    const { Agent, request } = protocol === "https:" ? https : http;
    this.url = origin;
    this.#request = request;
    this.#agent = new Agent({ keepAlive: true, timeout: IDLE_MS_MAX, ca });
  }

  /** Sends a request once. */
  send(request: Request, timeoutMs: number): Promise<Response> {
    const { method, path, headers, content, waitMs, background, signal } = request;
    return new Promise((resolve, reject) => {
      const sentAt = bootTime();
      const options = { method, path, headers, signal, agent: this.#agent };
      const sent = this.#request(this.url, options, (response) => {
        const { statusCode: status = 0, headers } = response;
        text(response).then((content) => resolve({ status, headers, content, sentAt }), reject);
      });
      const timer = setTimeout(() => sent.destroy(new Timeout("no answer in time")), timeoutMs);
      timer.unref();
      sent.on("close", () => clearTimeout(timer));
      sent.on("error", reject);
      sent.on("socket", (socket) => {
        if (background) socket.unref();
        if (socket.connecting) limitConnecting(socket);
      });
      sent.end(content);
      if (waitMs) void this.#watch(sent);
    });
  }

  /** Lets a waiting request fail when the node gives no sign of life. */
  async #watch(request: http.ClientRequest): Promise<void> {
    this.#waiting.add(request);
    request.on("close", () => this.#waiting.delete(request));
    if (this.#isWatched) return;
    this.#isWatched = true;
    for (;;) {
      await sleep(PING_INTERVAL_MS, undefined, { ref: false });
      if (this.#waiting.size === 0) break;
      const ping = this.send({ method: "GET", path: "/healthz", background: true }, PING_MS_MAX);
      await ping.catch((error: Error) => {
        for (const silent of this.#waiting) silent.destroy(error);
      });
    }
    this.#isWatched = false;
  }
}

function limitConnecting(socket: Socket): void {
  const error = new Timeout("no connection in time");
  const timer = setTimeout(() => socket.destroy(error), CONNECT_MS_MAX).unref();
  socket.once("connect", () => clearTimeout(timer));
}
