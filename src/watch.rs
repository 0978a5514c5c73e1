//! Waits for a value of a `watch` channel, without keeping the channel locked.
//!
//! tokio's `wait_for` returns a read guard, which `select!` keeps during its handler, even after
//! the pattern `_`. If the handler reads the channel again while another thread waits to send, both
//! threads deadlock. So a test in `tidy` forbids `wait_for` in the other modules.

use tokio::sync::watch::Receiver;
use tokio::sync::watch::error::RecvError;

pub(crate) trait WaitUntil<T> {
    /// Returns a copy of the value once it meets the condition. Fails if the sender is dropped.
    /// The condition runs with the channel locked, so it must take no lock.
    async fn wait_until(&mut self, condition: impl FnMut(&T) -> bool) -> Result<T, RecvError>;
}

impl<T: Clone> WaitUntil<T> for Receiver<T> {
    async fn wait_until(&mut self, condition: impl FnMut(&T) -> bool) -> Result<T, RecvError> {
        let guard = self.wait_for(condition).await?;
        Ok(guard.clone())
    }
}
