/** Client for lockring, a distributed lock service with fencing tokens. */

export type { CheckpointValue } from "./checkpoint.js";
export { Client } from "./client.js";
export * from "./errors.js";
export type { Lock } from "./lock.js";
export type { Holder } from "./observer.js";
export type { ClientOptions, LockOptions, ReleaseOptions, SaveOptions } from "./options.js";
export type { Guard } from "./ring/guard.js";
export { guardOf, shard, type ShardOptions, shardUpgrades } from "./ring/http.js";
export type { Member } from "./ring/member.js";
export type { MemberOptions } from "./ring/options.js";
export type { Ring } from "./ring/ring.js";
export type { Slots } from "./ring/slots.js";
export { type Key, type MemberInfo, slotOf, type Table } from "./ring/table.js";
