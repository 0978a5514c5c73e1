//! Waits for a value of a `watch` channel, without keeping the channel locked.

use tokio::sync::watch::Receiver;

/// Waits until the value meets the condition, or the sender is dropped.
///
/// Unlike `wait_for`, this returns no read guard. `select!` would keep that during its handler,
/// where a second read can deadlock with a sender on another thread.
pub(crate) async fn wait_until<T>(receiver: &mut Receiver<T>, condition: impl FnMut(&T) -> bool) {
    drop(receiver.wait_for(condition).await);
}
