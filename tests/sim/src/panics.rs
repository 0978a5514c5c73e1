//! Records failed assertions of the simulated nodes: panics, which tokio catches in its tasks, and
//! invariant violations, which the state machine only reports. Each one fails the run.

use std::cell::RefCell;
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};

use lockring::invariant::VIOLATED;
use lockring_core::NodeId;

thread_local! {
    static SEEN: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

static HOOK: Once = Once::new();
static IGNORES_INVARIANTS: AtomicBool = AtomicBool::new(false);

/// Installs the panic hook that records panics on simulation threads.
pub fn watch() {
    HOOK.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            let simulated = std::thread::current().name() == Some(THREAD);
            if simulated {
                SEEN.with_borrow_mut(|seen| seen.push(format!("no panic: {panic}")));
            } else {
                before(panic);
            }
        }));
    });
}

/// Runs `work` on a new thread on which panics are recorded.
///
/// # Panics
/// If `work` itself panics, for example because an assertion of a test fails. Panics in the tasks
/// of simulated nodes do not end `work`.
pub fn on_simulation_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    watch();
    let thread = std::thread::Builder::new().name(THREAD.into());
    let thread = thread.spawn(move || {
        let done = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        done.map_err(|_| take().join("\n"))
    });
    let done = thread.expect("a thread can be started").join();
    match done.expect("panics are caught") {
        Ok(done) => done,
        Err(why) => panic!("outside of the simulated nodes: {why}"),
    }
}

/// The name of simulation threads.
pub const THREAD: &str = "simulation";

/// Records that the state machine of a node has reported an invariant violation.
pub fn record_invariant_violation(node: NodeId) {
    if !IGNORES_INVARIANTS.load(Ordering::Relaxed) {
        let why = format!("invariants hold: node {node} reports a violation; see RUST_LOG=error");
        SEEN.with_borrow_mut(|seen| seen.push(why));
    }
}

/// Whether a node that has stopped for this reason has violated an invariant.
#[must_use]
pub fn is_invariant_violation(reason: &str) -> bool {
    reason.contains(VIOLATED) && !IGNORES_INVARIANTS.load(Ordering::Relaxed)
}

/// Ignores the reports of the nodes in this process. A search for a planted bug then
/// continues until one of the simulation's own checks finds the bug.
pub fn ignore_invariant_violations() {
    IGNORES_INVARIANTS.store(true, Ordering::Relaxed);
}

/// Returns the violations that were recorded on this thread since the last call.
#[must_use]
pub fn take() -> Vec<String> {
    SEEN.take()
}

/// Discards the recorded panics of this thread.
pub fn forget() {
    SEEN.take();
}
