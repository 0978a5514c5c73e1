/** A temporary lockring cluster for your application's tests. */

import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import type { Socket } from "node:net";
import { createInterface } from "node:readline";

import { Client } from "./client.js";
import { keepAlive } from "./clock.js";
import { Cluster, lockPath } from "./cluster.js";
import { LockringError } from "./errors.js";
import { Renewer } from "./renewer.js";
import { clearTimeout, setTimeout } from "./timers.js";

const ARGUMENTS = "dev --nodes 1 --base-port 0 --ephemeral --json --exit-with-parent".split(" ");
/** How long `stop` waits for the node to exit before killing it. */
const STOP_MS_MAX = 10_000;

/**
 * A real single-node cluster for tests. The node listens on free ports, so concurrent tests can
 * each start their own cluster. The node stops and deletes its data when you call `stop`, or at the
 * latest when this process exits.
 */
export class TestCluster {
  /** The address of the node, such as `http://127.0.0.1:17420`. */
  readonly endpoint: string;
  /** A client that is connected to this cluster. `stop` closes the client. */
  readonly client: Client;
  readonly #process: ChildProcess;

  /**
   * Starts a cluster and waits until it is ready.
   *
   * `program` is the path of the `lockring` binary. It defaults to the environment variable
   * `LOCKRING_PROGRAM`, or to `lockring` in the `PATH` if that variable is not set.
   */
  static async start(program = process.env.LOCKRING_PROGRAM || "lockring"): Promise<TestCluster> {
    const child = spawn(program, ARGUMENTS, { stdio: ["pipe", "pipe", "inherit"] });
    await once(child, "spawn").catch((cause) => {
      const message = `cannot start "${program}"; install it, or set LOCKRING_PROGRAM to its path`;
      throw new LockringError(message, { cause });
    });
    const lines = createInterface({ input: child.stdout });
    const [line] = await Promise.race([once(lines, "line"), once(lines, "close")]);
    try {
      const cluster = new TestCluster(child, JSON.parse(line).nodes[0].api);
      for (const handle of [child, child.stdin as Socket, child.stdout as Socket]) handle.unref();
      return cluster;
    } catch (cause) {
      child.kill();
      throw new LockringError(`"${program}" did not report a ready cluster`, { cause });
    }
  }

  private constructor(child: ChildProcess, endpoint: string) {
    this.endpoint = endpoint;
    this.client = new Client(endpoint);
    this.#process = child;
  }

  /**
   * Breaks a lock, which ends its leases immediately. Holders in this thread have detected the loss
   * by the time the promise resolves. Other holders detect the loss within a third of their TTL.
   */
  async breakLock(name: string): Promise<void> {
    // `Cluster` requires a signal that reports when its client is closed. This one never aborts.
    const { signal } = new AbortController();
    // A separate `Cluster`, without an access token or certificates, sends the operator's request.
    const operator = new Cluster([this.endpoint], () => "", undefined, signal);
    const body = { reason: "broken by a test" };
    await operator.call({ method: "POST", path: `${lockPath(name)}/break`, body, once: true });
    // `operator` sends no further requests, so close its connection.
    operator.preferred.closeIdle();
    // Holders learn of the loss from a renewal response, so renew their sessions now. The client's
    // sockets do not keep the process alive, so `keepAlive` does that until the renewals finish.
    const stopKeepingAlive = keepAlive();
    await Renewer.renewAll(operator.id).finally(stopKeepingAlive);
  }

  /** Closes `client`, stops the node, and deletes its data. */
  async stop(): Promise<void> {
    await this.client.close();
    const child = this.#process;
    if (child.exitCode !== null || child.signalCode !== null) return;
    const timer = setTimeout(() => child.kill("SIGKILL"), STOP_MS_MAX);
    child.ref();
    // With `--exit-with-parent`, the node exits when its standard input is closed.
    child.stdin?.destroy();
    await once(child, "exit").finally(() => clearTimeout(timer));
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.stop();
  }
}
