//! Tests with a limit on latency. They need an idle machine.

mod cluster;
mod libraries;
mod turns;
