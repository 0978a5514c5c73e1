/**
 * Shards an HTTP service: each request runs on the ring member that serves the request's key.
 *
 * A request is handled locally under a guard if this member serves the key's slot, and is otherwise
 * forwarded to the slot's owner (see `forward.ts`). While no member can serve the slot, for example
 * during a migration, the request is held and routed again later.
 */

import { type IncomingMessage, ServerResponse } from "node:http";
import type { Socket } from "node:net";
import type { Duplex } from "node:stream";
import type { SecureContextOptions } from "node:tls";
import { inspect } from "node:util";

import { checkTimeout } from "../durations.js";
import { clearTimeout, performance, setTimeout } from "../timers.js";
import { abortable, TIMER_MS_MAX } from "../waiting.js";
import { Forwarder } from "./forward.js";
import type { Guard } from "./guard.js";
import type { Keeper } from "./keeper.js";
import type { Member } from "./member.js";
import {
  beforeEachCall,
  FORWARDED,
  peekBody,
  prepareAbort,
  preventRefusal,
  respond,
  takeForwarded,
  whenClosed,
} from "./messages.js";
import { type Key, slotOf } from "./table.js";

/** The maximum number of requests held while their slots are unavailable. The rest get a 503. */
const HELD_MAX = 1_024;
/** A held request is routed again after this time, even if the ring has not changed. */
const HELD_CHECK_MS = 100;
const DEFAULT_GRACE_MS = 5_000;
const DEFAULT_HOLD_MS = 10_000;
const DEFAULT_FORWARD_MS = 30_000;
const DEFAULT_BODY_BYTES_MAX = 8 << 20;

/** Options for `shard` and `shardUpgrades`. All durations are in milliseconds. */
export interface ShardOptions {
  /**
   * Returns the key of a request, without reading the request body. All members must use the same
   * function. A request without a key is handled locally, without a guard.
   */
  key: (request: IncomingMessage) => Key | undefined;
  /**
   * The maximum body size of a request that has a key. The body is buffered before the request is
   * routed, and a larger body is rejected with status 413. Default: 8 MiB.
   */
  bodyBytesMax?: number;
  /** How long a request is held while no member serves its key. Default: 10 s. */
  holdMs?: number;
  /** How long to wait for the response headers of a forwarded request. Default: 30 s. */
  forwardMs?: number;
  /**
   * How long a request may continue after its slot has started to migrate. After this grace period,
   * the connection is aborted. If the slot is lost, the connection is aborted immediately.
   *
   * A forwarded response gets the same grace period after this member has left the ring. Default:
   * 5 s.
   */
  graceMs?: number;
  /** TLS options for forwarding requests to members that have an `https://` address. */
  tls?: SecureContextOptions;
}

const guards = new WeakMap<IncomingMessage, Guard>();

/**
 * Returns the guard of a request, or `undefined` if the request has no key. You do not need to
 * release the guard, because `shard` and `shardUpgrades` do that.
 */
export function guardOf(request: IncomingMessage): Guard | undefined {
  return guards.get(request);
}

/**
 * Returns a request listener that calls `handler` for the keys that this member serves. Requests
 * for other keys are forwarded, including their credentials, to the members that serve those keys.
 * Forwarding continues after this member has left the ring.
 *
 * A request that may have been executed is never retried. Status 503 from this listener means that
 * the request was not executed. After status 502 or 504, the request may have been executed.
 *
 * The request's guard is held until the response is closed and the promise returned by `handler`
 * has settled. If the handler returns no promise, as is the case for an Express app, the listener
 * waits for the handler to call `response.end` instead. Once the HTTP client has disconnected, the
 * listener waits at most `graceMs` for that call.
 */
export function shard(
  member: Member,
  handler: (request: IncomingMessage, response: ServerResponse) => unknown,
  options: ShardOptions,
): (request: IncomingMessage, response: ServerResponse) => Promise<void> {
  options = checkTimeouts(options);
  const router = new Router(member.keeper, options);
  return (request, response) =>
    router.route(response, async (guard) => {
      preventRefusal(response);
      if (!guard) {
        await handler(request, response);
        return;
      }
      const ended = new Promise<void>((resolve) => beforeEachCall(response, "end", resolve));
      const grace = new GracePeriod(guard, response, options);
      try {
        const result = handler(request, response);
        await (result instanceof Promise ? result : Promise.race([ended, grace.over]));
        await Promise.race([grace.closed, grace.over]);
      } finally {
        grace.stop();
      }
    });
}

/**
 * Like `shard`, but returns a listener for a server's `upgrade` event.
 *
 * WebSocket requests are not forwarded. A member that does not own the key responds with status
 * 421, and puts the owner's address in the `Lockring-Owner` header.
 *
 * The guard is held until the socket is closed, so close the socket when the guard's signal aborts.
 */
export function shardUpgrades(
  member: Member,
  handler: (request: IncomingMessage, socket: Duplex, head: Buffer) => unknown,
  options: ShardOptions,
): (request: IncomingMessage, socket: Duplex, head: Buffer) => Promise<void> {
  options = checkTimeouts(options);
  const router = new Router(member.keeper, options);
  return (request, socket, head) => {
    // The HTTP server removes its error listener on an upgrade, so a socket error would crash the
    // process. Errors can be ignored, because a `close` event follows each of them.
    socket.on("error", () => undefined);
    const response = new ServerResponse(request);
    response.shouldKeepAlive = false;
    response.assignSocket(socket as Socket);
    response.on("finish", () => (socket as Socket).destroySoon());
    const serve = async (guard?: Guard): Promise<void> => {
      response.detachSocket(socket as Socket);
      const grace = guard && new GracePeriod(guard, socket, options);
      try {
        await handler(request, socket, head);
        await grace?.closed;
      } finally {
        grace?.stop();
      }
    };
    return router.route(response, serve, "upgrade");
  };
}

/**
 * Enforces the grace period of a request. The connection is aborted immediately when the slot is
 * lost, and `graceMs` after the slot has started to migrate or the HTTP client has disconnected.
 */
class GracePeriod {
  /** Resolves when the response or socket is closed. */
  readonly closed: Promise<void>;
  /** Resolves when the grace period has ended or the slot is lost. */
  readonly over: Promise<void>;
  #timer?: NodeJS.Timeout;
  #isStopped = false;

  constructor(guard: Guard, connection: ServerResponse | Duplex, options: ShardOptions) {
    const abortConnection = prepareAbort(connection);
    // Check the guard before each write. After a process pause, the handler can run before the
    // timer that would report the loss of the slot.
    for (const method of ["flushHeaders", "write", "end"]) {
      beforeEachCall(connection, method, () => {
        if (!guard.isValid) abortConnection();
      });
    }
    this.closed =
      connection instanceof ServerResponse
        ? whenClosed(connection)
        : new Promise((resolve) => connection.once("close", resolve));
    this.over = new Promise((resolve) => {
      const abort = (): void => {
        abortConnection();
        resolve();
      };
      const start = (): void => {
        if (!this.#isStopped)
          this.#timer ??= setTimeout(abort, options.graceMs ?? DEFAULT_GRACE_MS);
      };
      guard.onLost = abort;
      const { signal } = guard;
      if (signal.aborted) start();
      signal.addEventListener("abort", start);
      void this.closed.then(start);
    });
  }

  stop(): void {
    this.#isStopped = true;
    clearTimeout(this.#timer);
  }
}

/** A request with a key. */
interface KeyedRequest {
  response: ServerResponse;
  closed: Promise<void>;
  slot: number;
  /** The buffered body. `undefined` for upgrade and WebSocket requests, which are not forwarded. */
  body?: Buffer;
  /** If another member forwarded the request: the short session ID of the intended recipient. */
  forwardedTo?: string;
  serve: (guard: Guard) => Promise<void>;
}

class Router {
  readonly #keeper: Keeper;
  readonly #options: ShardOptions;
  readonly #forwarder: Forwarder;
  #heldRequests = 0;

  constructor(keeper: Keeper, options: ShardOptions) {
    this.#keeper = keeper;
    this.#options = options;
    this.#forwarder = new Forwarder(options.forwardMs ?? DEFAULT_FORWARD_MS, options.tls);
  }

  /**
   * Calls `serve` if the request is to be handled locally, and otherwise forwards or rejects it.
   */
  route(
    response: ServerResponse,
    serve: (guard?: Guard) => Promise<void>,
    event: "request" | "upgrade" = "request",
  ): Promise<void> {
    // Catch errors from `key` and from the handler. An unhandled rejection would crash the process,
    // and make all of its slots unavailable.
    const fail = (error: unknown): void => {
      this.#keeper.view.context.warn(`request failed: ${inspect(error)}`);
      if (response.writableEnded) return;
      if (response.headersSent || !response.socket) {
        response.req.socket.destroy();
        return;
      }
      // Discard the handler's headers and status message, because they may have caused the error.
      for (const name of response.getHeaderNames()) response.removeHeader(name);
      response.statusMessage = "";
      respond(response, 500, "the request failed", { connection: "close" });
    };
    return this.#route(response, (guard) => serve(guard).catch(fail), event)
      .catch(fail)
      .catch(() => void response.req.socket.destroy());
  }

  async #route(
    response: ServerResponse,
    serve: (guard?: Guard) => Promise<void>,
    event: "request" | "upgrade",
  ): Promise<void> {
    const { req: request } = response;
    // Middleware has already read from the body, or Express has stripped a mount path from the URL.
    // In either case, the request could not be forwarded intact.
    if (request.readableDidRead || (request as { baseUrl?: string }).baseUrl) {
      return respond(
        response,
        500,
        "wrap the whole Express app in `shard` instead of mounting `shard` inside the app",
      );
    }

    const forwardedTo = takeForwarded(request);
    const key = this.#options.key(request);
    if (key === undefined) return this.#isForOther(forwardedTo) ? refuse(response) : serve();

    const closed = whenClosed(response);
    const keyed: KeyedRequest = { response, closed, slot: slotOf(key), forwardedTo, serve };
    if (event === "request") {
      const { bodyBytesMax = DEFAULT_BODY_BYTES_MAX } = this.#options;
      const body = await peekBody(request, bodyBytesMax);
      if (!body) {
        request.resume();
        return respond(response, 413, `the request body must be at most ${bodyBytesMax} bytes`);
      }
      if (request.headers.upgrade?.toLowerCase() !== "websocket") keyed.body = body;
    }

    const endsAt = performance.now() + (this.#options.holdMs ?? DEFAULT_HOLD_MS);
    while (!request.socket.destroyed && !(await this.#try(keyed))) {
      const isOver = performance.now() >= endsAt;
      if (isOver && forwardedTo !== undefined) return refuse(response);
      if (isOver || this.#heldRequests >= HELD_MAX) {
        const text = "no ring member is currently serving this key; the request was not executed";
        return respond(response, 503, text, { "retry-after": 1 });
      }
      this.#heldRequests++;
      await this.#keeper.changes.next([], HELD_CHECK_MS);
      this.#heldRequests--;
    }
  }

  /** Tries to serve, forward or reject a request. Returns `false` if the request must be held. */
  async #try({ response, closed, slot, body, forwardedTo, serve }: KeyedRequest): Promise<boolean> {
    const guard = this.#isForOther(forwardedTo) ? undefined : this.#keeper.serve(slot);
    if (guard) {
      guards.set(response.req, guard);
      await serve(guard).finally(() => guard.release());
      return true;
    }

    const { table } = this.#keeper.view;
    const owner = table.members.get(table.owners[slot] ?? "");
    const isOwner = owner?.session === this.#keeper.session.shortId;
    if (this.#isForOther(forwardedTo) || (forwardedTo !== undefined && !isOwner)) {
      refuse(response);
      return true;
    }
    if (isOwner || !owner?.addresses.http || owner.state === "lost") return false;
    if (body && table.moving.has(slot)) return false;
    if (body) {
      const hasStarted = await this.#forwarder.forward(response, closed, body, owner);
      if (hasStarted) this.#abortAfterLeaving(response, closed);
      return hasStarted;
    }

    // Only upgrade and WebSocket requests have no buffered body.
    const headers = { "lockring-owner": owner.addresses.http };
    respond(
      response,
      421,
      "WebSocket requests are not forwarded; connect to the key's owner",
      headers,
    );
    return true;
  }

  /**
   * Gives a forwarded response the grace period once the member has left. Otherwise, an endless
   * response would keep the server from stopping.
   */
  #abortAfterLeaving(response: ServerResponse, closed: Promise<void>): void {
    const startGrace = (): void => {
      const timer = setTimeout(() => response.destroy(), this.#options.graceMs ?? DEFAULT_GRACE_MS);
      void closed.then(() => clearTimeout(timer));
    };
    abortable(closed, [this.#keeper.leaving]).catch(startGrace);
  }

  /**
   * Whether a forwarded request was meant for a session other than this member's live session, for
   * example for a member that previously had this address.
   */
  #isForOther(forwardedTo?: string): boolean {
    const { ended, shortId } = this.#keeper.session;
    return forwardedTo !== undefined && (ended.aborted || forwardedTo !== shortId);
  }
}

/** Tells the forwarding member that the request was not executed, so that it can retry. */
function refuse(response: ServerResponse): void {
  respond(response, 421, "this ring member does not serve the key", { [FORWARDED]: "refused" });
}

/** Limits the timeouts to `TIMER_MS_MAX`, because a longer timer would fire immediately. */
function checkTimeouts(options: ShardOptions): ShardOptions {
  return {
    ...options,
    holdMs: checkTimeout("holdMs", options.holdMs, TIMER_MS_MAX),
    forwardMs: checkTimeout("forwardMs", options.forwardMs, TIMER_MS_MAX),
    graceMs: checkTimeout("graceMs", options.graceMs, TIMER_MS_MAX),
  };
}
