// The commands that the page suggests. They must work when pasted into a shell.

import { $, exactDuration, h, show } from "./elements.js";

/** The default of `lockring revoke --within`. */
const REVOKE_MS = 30_000;

const quoted = (text) => `'${text.replaceAll("'", "'\\''")}'`;

/** The option that directs a command to this cluster, which may not be the user's default. */
export const endpointsOption = (cluster) => {
  const nodes = cluster?.nodes.map(({ api }) => api) ?? [];
  const sameScheme = nodes.filter((url) => url.startsWith(location.protocol));
  const urls = new Set([location.origin, ...sameScheme]);
  return `--endpoints ${quoted([...urls].join(","))}`;
};

/**
 * The cluster does not end a revoked lease before its session would expire, because a holder that
 * is cut off may use the lock until then.
 */
const deadlineText = ({ expires_in_ms: expiresMs, hold_ends_in_ms: endsMs }) => {
  const ms = Math.min(Math.max(REVOKE_MS, expiresMs ?? 0), endsMs ?? Infinity);
  const reason = ms > REVOKE_MS
    ? "An unreachable holder may use the lock until then, when its session would expire."
    : expiresMs === null && "Its session has no expiry, so the holder may not notice.";
  return [`If it does not, the cluster ends the lease after ${exactDuration(ms)}. `, reason];
};

/** The commands that revoke or break one lease, in the element `#operate`. */
export class Commands {
  #name;
  #lock;
  #cluster;
  /**
   * The leases that the user can choose from. They stay the same while the section is expanded, so
   * that a command that is being copied cannot change to the lease of the next holder.
   */
  #leases = [];

  constructor(name) {
    this.#name = name;
    $("operate").open = false;
    this.render();
  }

  update(lock, cluster) {
    this.#lock = lock;
    this.#cluster = cluster;
    this.render();
  }

  render() {
    const { holders = [], holders_total: total = 0 } = this.#lock ?? {};
    if (!$("operate").open || this.#leases.length === 0) this.#leases = holders;
    show("lease", this.#leases.map(({ fence, owner, session }) =>
      h("option", { value: fence, "data-key": fence },
        `Fencing token ${fence}, ${owner || `session ${session}`}`)));
    $("commands").hidden = this.#leases.length === 0;
    if ($("commands").hidden) return show("lease-state", this.#lock && "The lock is not held.");

    const fence = Number($("lease").value);
    const holder = holders.find((it) => it.fence === fence);
    show("lease-state", !holder && holders.length === total && "This lease has ended, so these " +
      "commands have no effect. Collapse and expand this section for the current holders.");
    show("deadline", holder && deadlineText(holder));
    for (const command of ["revoke", "break"]) {
      // After `--`, a name that starts with a dash is not an option.
      const text = `lockring ${command} ${endpointsOption(this.#cluster)} --fence ${fence} ` +
        `--reason 'REASON' -- ${quoted(this.#name)}`;
      // Replacing the text would clear the user's selection.
      if ($(command).textContent !== text) $(command).textContent = text;
    }
  }
}
