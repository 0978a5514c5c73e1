/** Client for lockring, a distributed lock service with fencing tokens. */

export { Client } from "./client.js";
export * from "./errors.js";
export type { Lock } from "./lock.js";
export type { Holder } from "./observer.js";
export type { ClientOptions, LockOptions, ReleaseOptions } from "./options.js";
