//! A clock that stops while the test's process is paused.

use std::cell::Cell;
use std::time::Duration;

use tokio::task::spawn_blocking;

const TICK: Duration = Duration::from_millis(10);

thread_local! {
    /// Whether the test on this thread has called [`ignore_pauses`].
    pub(crate) static IGNORES_PAUSES: Cell<bool> = const { Cell::new(false) };
}

/// Replaces tokio's clock with one that advances by one tick at a time, and only while the test
/// runs. If a loaded host pauses the process, no timeout or TTL in the process expires as a result.
///
/// This is for single-threaded tests whose client and server are both in the test's process and use
/// real sockets. `start_paused` does not work for these tests, because tokio would advance the
/// clock to the next timeout while data is still in a socket.
///
/// Other threads keep the real clock, so a duration must start and end on the same thread.
pub(crate) fn ignore_pauses() {
    IGNORES_PAUSES.set(true);
    tokio::time::pause();
    tokio::spawn(async {
        // Tokio does not advance the clock automatically while a blocking task is running.
        while spawn_blocking(|| std::thread::sleep(TICK)).await.is_ok() {
            tokio::time::advance(TICK).await;
        }
    });
}
