/**
 * Resolves a node's hostname and connects to one of its addresses.
 *
 * A DNS lookup can take longer than one attempt of a request. The lookup therefore continues in the
 * background, and the next attempt uses its result. While a lookup is slow or failing, the
 * connector uses the addresses from the last successful lookup.
 *
 * The `autoSelectFamily` option of Node.js is not sufficient. That option abandons the connection
 * to one address when it tries the next, even if the delay was only caused by a blocked event loop.
 */

import dns from "node:dns/promises";
import { once } from "node:events";
import * as net from "node:net";
import tls from "node:tls";

import type { Certificates } from "./certificates.js";
import { startTimeout } from "./clock.js";
import { abortable, type Signals, sleep } from "./waiting.js";

/**
 * The delay before a fallback, which is used in two cases. If a DNS lookup takes this long, the
 * connector uses the previous addresses. If connecting to an address takes this long, the connector
 * also tries the next address, as in RFC 8305 (Happy Eyeballs).
 */
const FALLBACK_DELAY_MS = 250;
/**
 * The `turns` argument of `startTimeout` for the delay before the next address is tried. One event
 * loop iteration is enough, because trying the next address does not abort the earlier attempts.
 */
const FALLBACK_LOOP_TURNS = 1;
/** The connect timeout. It starts when the last address is tried. */
const CONNECT_TIMEOUT_MS = 1_000;
/** The timeout for the TLS handshake. It starts when the TCP connection is established. */
const HANDSHAKE_TIMEOUT_MS = 3_000;
/** The error codes for a certificate that no trusted CA has signed. */
const UNKNOWN_ISSUER_CODES = [
  "CERT_SIGNATURE_FAILURE",
  "DEPTH_ZERO_SELF_SIGNED_CERT",
  "SELF_SIGNED_CERT_IN_CHAIN",
  "UNABLE_TO_GET_ISSUER_CERT",
  "UNABLE_TO_GET_ISSUER_CERT_LOCALLY",
  "UNABLE_TO_VERIFY_LEAF_SIGNATURE",
];
/** The error codes that different OpenSSL versions report if the peer does not speak TLS. */
const NOT_TLS_CODES = ["ERR_SSL_PACKET_LENGTH_TOO_LONG", "ERR_SSL_WRONG_VERSION_NUMBER"];

/** A node did not respond, or did not accept a connection, within the timeout. */
export class Timeout extends Error {}

export class Connector {
  readonly #host: string;
  readonly #port: number;
  readonly #certificates?: Certificates;
  /** The addresses from the last successful DNS lookup. */
  #addresses: string[] = [];
  /**
   * The DNS lookup in progress. `doneOrSlow` resolves when the lookup has finished or has taken
   * `FALLBACK_DELAY_MS`, and never rejects.
   */
  #lookup?: { done: Promise<void>; doneOrSlow: Promise<void> };

  constructor(url: URL, certificates: Certificates | undefined) {
    const isSecure = url.protocol === "https:";
    // Remove the brackets around an IPv6 address.
    this.#host = url.hostname.replace(/^\[|\]$/g, "");
    this.#port = Number(url.port || (isSecure ? 443 : 80));
    this.#certificates = certificates;
    if (isSecure && !certificates) {
      const context = tls.createSecureContext();
      this.#certificates = () => context;
    }
    if (net.isIP(this.#host)) this.#addresses = [this.#host];
  }

  /** Starts a DNS lookup, unless one is already in progress or the host is an IP address. */
  lookUp(): void {
    if (this.#lookup || net.isIP(this.#host)) return;
    const done = dns
      .lookup(this.#host, { all: true })
      .then((results) => {
        this.#addresses = results.map(({ address }) => address);
      })
      .finally(() => (this.#lookup = undefined));
    // `sleep` returns early when `done` settles. The empty array means that no signal can abort it.
    this.#lookup = { done, doneOrSlow: sleep(FALLBACK_DELAY_MS, [], done) };
  }

  /** Returns a connection that is ready for a request. */
  async connect(signals: Signals = []): Promise<net.Socket> {
    this.lookUp();
    // With addresses from an earlier lookup, wait only briefly and ignore a failed lookup. Without
    // any, wait for the lookup to finish, and throw its error if it fails.
    const hasAddresses = this.#addresses.length > 0;
    await (hasAddresses ? this.#lookup?.doneOrSlow : this.#lookup?.done);
    const socket = await connectToAny(this.#addresses, this.#port);
    if (!this.#certificates) return socket;
    const secure = tls.connect({ socket, ...this.#tlsOptions(this.#certificates) });
    const expire = (): void => void secure.destroy(new Timeout("TLS handshake timed out"));
    const handshake = once(secure, "secureConnect");
    const cancelTimeout = startTimeout(HANDSHAKE_TIMEOUT_MS, expire);
    try {
      await abortable(handshake.catch(throwWithAdvice), signals);
    } catch (error) {
      secure.destroy();
      throw error;
    } finally {
      cancelTimeout();
    }
    return secure;
  }

  /**
   * Returns a socket that is still connecting, for callers that need a socket synchronously, such
   * as the mocking libraries nock and msw. Unlike in `connect`, Node.js resolves the hostname and
   * selects the address.
   */
  connectImmediately(): net.Socket {
    const port = this.#port;
    if (!this.#certificates) return net.connect({ host: this.#host, port });
    return tls.connect({ port, ...this.#tlsOptions(this.#certificates) });
  }

  #tlsOptions(certificates: Certificates): tls.ConnectionOptions {
    const host = this.#host;
    // Server Name Indication does not allow IP addresses (RFC 6066, section 3).
    const servername = net.isIP(host) ? undefined : host;
    return { host, servername, secureContext: certificates() };
  }
}

/** Rethrows a TLS handshake error, with advice if the cause is a misconfiguration. */
function throwWithAdvice(error: NodeJS.ErrnoException): never {
  const { code = "" } = error;
  if (UNKNOWN_ISSUER_CODES.includes(code)) {
    error.message += " (set the cluster's CA certificate with LOCKRING_CACERT or the `ca` option)";
  } else if (NOT_TLS_CODES.includes(code)) {
    error.message = "this port does not use TLS; use http://";
  }
  throw error;
}

/**
 * Tries the addresses in order, and returns the first connection that succeeds. An unresponsive
 * address delays the attempt on the next address by only `FALLBACK_DELAY_MS`.
 */
function connectToAny(addresses: string[], port: number): Promise<net.Socket> {
  return new Promise((resolve, reject) => {
    const untried = [...addresses];
    const connecting = new Set<net.Socket>();
    let cancelTimeout = (): void => undefined;

    const finish = (result: net.Socket | Error): void => {
      cancelTimeout();
      for (const socket of connecting) if (socket !== result) socket.destroy();
      connecting.clear();
      if (result instanceof net.Socket) resolve(result);
      else reject(result);
    };

    const tryNext = (): void => {
      // `unref` prevents the socket from keeping the process alive.
      const socket = net.connect({ host: untried.shift(), port, noDelay: true }).unref();
      connecting.add(socket);
      socket.once("connect", () => finish(socket));
      socket.on("error", (error) => {
        // `finish` empties the set, so this ignores errors that occur after it has run.
        const wasConnecting = connecting.delete(socket);
        if (!wasConnecting) return;
        if (untried.length > 0) tryNext();
        else if (connecting.size === 0) finish(error);
      });

      cancelTimeout();
      cancelTimeout =
        untried.length > 0
          ? startTimeout(FALLBACK_DELAY_MS, tryNext, FALLBACK_LOOP_TURNS)
          : startTimeout(CONNECT_TIMEOUT_MS, () => finish(new Timeout("connection timed out")));
    };

    tryNext();
  });
}
