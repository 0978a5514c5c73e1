//! Simulates whole lockring clusters in one thread, in virtual time, from one seed.
//!
//! **What is real:** consensus, log, snapshots and cluster clock, as the server runs them. The seed
//! determines distances, disks, clocks, the date, faults and clients. A run takes about a second
//! for half a minute of virtual time, and running a failed seed again reproduces the failure.
//!
//! **Phases of a run** (`run`):
//!
//! 1. Faults happen while clients send requests.
//! 2. In most runs, the leader changes while there are no requests, or a partition lasts
//!    (`quiet`).
//! 3. Only a random majority of the nodes is up, without faults. It must serve requests.
//! 4. All nodes are up, without faults. Their replicas must reach the same state.
//! 5. The checkers of `jepsen-lite` check the history (`record`).
//!
//! **What is not simulated:** HTTP, TLS, the client crate, the event history and threads.
//! `jepsen-lite` tests them under real faults.
//!
//! Reading order: `rng`, `net`, `disk`, `node`, `world`, `conditions`, `history`, `call`,
//! `clients`, `holder`, `member`, `waiter`, `pool`, `hostile`, `watcher`, `kinds`, `faults`,
//! `quiet`, `late`, `wall_clocks`, `situations`, `shared_log`, `record`, `run`, `operations`,
//! `liveness`.

pub mod rng;
pub mod net;
pub mod disk;
pub mod node;
pub mod panics;
pub mod world;
pub mod conditions;
pub mod history;
pub mod call;
pub mod clients;
pub mod holder;
pub mod member;
pub mod waiter;
pub mod pool;
pub mod hostile;
pub mod watcher;
pub mod kinds;
pub mod faults;
mod comeback;
mod quiet;
mod late;
mod wall_clocks;
pub mod situations;
mod sessions;
pub mod shared_log;
pub mod record;
pub mod run;
pub mod operations;
pub mod liveness;
