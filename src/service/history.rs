//! Reads this node's event history.

use std::sync::Arc;

use tokio::sync::OwnedSemaphorePermit;
use tokio::task::spawn_blocking;

use super::{Freshness, Service, ServiceError, ServiceResponse};
use crate::storage::history::History;
pub use crate::storage::history::{Cursor, Filter, Gap, HistoryPage, Query as HistoryQuery};

/// The maximum number of concurrent history reads for event streams that are resuming.
///
/// Many clients can resume their streams at the same moment, and their reads compete with the
/// replica for the blocking threads and the disk.
pub(super) const HISTORY_READS_MAX: usize = 2;

/// A permit to read one page of the history. See [`HISTORY_READS_MAX`].
pub(super) struct HistoryPermit {
    history: Arc<History>,
    permit: OwnedSemaphorePermit,
}

impl HistoryPermit {
    /// Reads the page on a blocking thread. If the client disconnects, the read still runs to
    /// completion, and holds the permit until then.
    pub(super) async fn read<T: Send + 'static>(
        self,
        read: impl FnOnce(&History) -> T + Send + 'static,
    ) -> T {
        spawn_blocking(move || {
            let _permit = self.permit;
            read(&self.history)
        })
        .await
        .expect("reading the history does not panic")
    }
}

impl Service {
    /// Waits for a permit to read the history. Returns `None` if this node does not keep a history.
    pub(super) async fn history_permit(&self) -> Option<HistoryPermit> {
        let history = self.inner.settings.history.clone()?;
        let permit = Arc::clone(&self.inner.history_reads)
            .acquire_owned()
            .await
            .expect("the semaphore is never closed");
        Some(HistoryPermit { history, permit })
    }

    /// Waits until the history is as fresh as requested, and returns a reader for it.
    ///
    /// # Errors
    /// [`ServiceError::Unready`] if this node keeps no history, and the errors of
    /// [`Service::read`].
    pub async fn history(
        &self,
        freshness: Freshness,
    ) -> Result<ServiceResponse<HistoryReader>, ServiceError> {
        // The state machine applies an entry before the entry's events are recorded in the history.
        // The read below can therefore return a revision that the history does not contain yet.
        // `wait_applied` waits for the history to catch up: the replica reports a revision as
        // applied only after recording its events.
        let seen = self.read(freshness, |_, _| ()).await?;
        self.wait_applied(seen.revision).await?;
        match self.inner.settings.history.clone() {
            Some(history) => Ok(seen.map(|()| HistoryReader(history))),
            None => Err(ServiceError::unready("this node has no event history")),
        }
    }
}

/// Reads the event history from disk. The methods block, so they must not be called on an async
/// worker thread.
#[derive(Debug)]
pub struct HistoryReader(Arc<History>);

impl HistoryReader {
    /// Returns one page of events.
    ///
    /// # Errors
    /// [`ServiceError::Unready`] if the history cannot be read.
    pub fn page(&self, query: &HistoryQuery) -> Result<HistoryPage, ServiceError> {
        let page = self.0.read(query);
        page.map_err(|error| ServiceError::unready(error.to_string()))
    }
}
