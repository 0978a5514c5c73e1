//! Event streams, which deliver the events of a [`Subject`] in order and without duplicates.
//!
//! One task per node delivers live events to all readers (see [`readers`]). A reader that resumes
//! from an earlier event first catches up from the node's event history. Live events that arrive
//! while the reader is reading the last page of the history are queued, so that no event is lost in
//! the switch from the history to live events. If an event arrives from both sources, the reader
//! recognizes the duplicate by its [`EventId`] and drops it.
//!
//! Wherever events may be missing, the stream contains a [`Notice::Gap`]. A gap occurs if the
//! history no longer contains the events, or if the reader was too slow and its queued batches were
//! dropped.

mod batch;
mod event_id;
mod readers;
mod session;

use std::sync::Arc;

use super::{READ_TIMEOUT, Service, ServiceError, ServiceResponse};
use crate::storage::history::{Gap, HistoryPage};

pub use batch::{Batch, Notice, Subject};
pub use event_id::EventId;
pub use session::{SessionNotice, SessionWatch};

use readers::Reader;
pub(super) use readers::{Readers, run};

/// The number of events that are read from the history and rendered at a time. A single revision
/// can contain thousands of events, and then spans multiple pages.
const PAGE_EVENTS: usize = 512;

/// One event stream.
#[derive(Debug)]
pub struct Watch {
    service: Service,
    subject: Subject,
    reader: Reader,
    /// The position up to which all events have been returned or skipped.
    position: EventId,
    /// Gaps up to this revision have been reported.
    gaps_up_to: u64,
    /// Whether the stream has caught up and switched to live events. Until then, the stream reads
    /// from the history.
    is_live: bool,
    /// A live batch that is held back until the gap that precedes it has been reported.
    held_back: Option<Arc<Batch>>,
}

impl Service {
    /// Opens an event stream that resumes after the event `after` or, if `after` is `None`, starts
    /// at the current revision.
    ///
    /// The revision in the response is the revision after which the stream starts.
    ///
    /// # Errors
    /// The same errors as [`Service::read`].
    pub async fn watch(
        &self,
        subject: Subject,
        after: Option<EventId>,
    ) -> Result<ServiceResponse<Watch>, ServiceError> {
        let inner = &self.inner;
        // Join before determining the start position, so that no event after that position is
        // missed.
        let reader = inner.readers.join(subject.clone());
        // Fail unless this node is in contact with the leader. A client often resumes because its
        // previous node lost the quorum, and must not end up on another partitioned node.
        inner.replica.read_barrier(READ_TIMEOUT).await?;

        let position = match after {
            None => EventId::last_of(self.revision()),
            // After the barrier, such an ID cannot be from this cluster. A wait would outlast the
            // client's timeout, so the client would never learn that the cluster is a new one.
            Some(id) if id.revision() > self.revision() => {
                let why = self.describe_unapplied(id.revision());
                return Err(ServiceError::unready(why));
            }
            Some(id) => {
                // The history can lag behind the state machine.
                self.wait_applied(id.revision()).await?;
                id
            }
        };

        Ok(ServiceResponse::new(
            position.revision(),
            Watch {
                service: self.clone(),
                subject,
                reader,
                position,
                gaps_up_to: position.complete_revision(),
                is_live: after.is_none(),
                held_back: None,
            },
        ))
    }
}

impl Watch {
    /// Returns the next non-empty batch of notices, or `None` when this node closes its streams.
    /// The client must then resume the stream on another node.
    ///
    /// This method is cancel-safe: the position never advances past a notice that has not been
    /// returned.
    pub async fn next(&mut self) -> Option<Arc<Batch>> {
        loop {
            let batch = self.advance().await?;
            if !batch.notices.is_empty() {
                return Some(batch);
            }
        }
    }

    /// Reads the next live batch or the next page of the history. The result can be empty.
    async fn advance(&mut self) -> Option<Arc<Batch>> {
        if self.is_live {
            let batch = match self.held_back.take() {
                Some(batch) => batch,
                None => self.reader.next().await?,
            };
            return Some(self.consume_live_batch(batch));
        }
        if self.service.is_unavailable() {
            return None;
        }
        let notices = self.read_history().await;
        Some(Arc::new(Batch::new(notices)))
    }

    /// Advances the position to the end of a live batch, and returns the notices that the reader
    /// has not seen yet.
    ///
    /// If there is a gap before the batch, returns only the gap, and saves the batch in
    /// `self.held_back`.
    fn consume_live_batch(&mut self, batch: Arc<Batch>) -> Arc<Batch> {
        if let Some(gap) = self.report_gap(self.position.complete_revision(), batch.after) {
            self.position = EventId::last_of(batch.after);
            self.held_back = Some(batch);
            return Arc::new(Batch::new(vec![gap]));
        }

        let position = self.position;
        let is_new = |notice: &&Notice| notice.id() > Some(position);
        if let Some(last) = batch.notices.last().and_then(Notice::id) {
            self.position = position.max(last);
        }
        // The notices are sorted, so if the first notice is new, the entire batch is new.
        if batch.notices.first().as_ref().is_none_or(is_new) {
            return batch;
        }
        let new_notices = batch.notices.iter().filter(is_new).cloned().collect();
        Arc::new(Batch::new(new_notices))
    }

    /// Reads the next page of the history. After the last page, switches to live events.
    async fn read_history(&mut self) -> Vec<Notice> {
        let (page, live_after) = self.history_page().await;
        let (notices, is_last) = self.consume_page(&page);
        if is_last {
            self.is_live = true;
            self.position = self.position.max(EventId::last_of(live_after));
        }
        notices
    }

    /// Returns the next page of the history, and the revision after which the reader receives all
    /// events live. If the history is unavailable, the page consists of a single gap.
    async fn history_page(&self) -> (HistoryPage, u64) {
        let after = self.position.complete_revision();
        let permit = self.service.history_permit().await;
        // Discard the live batches that are queued so far, because the history covers their events.
        let live_after = self.reader.restart();
        if let Some(permit) = permit {
            match permit
                .read(move |history| history.since(after, PAGE_EVENTS))
                .await
            {
                Ok(page) => return (page, live_after),
                Err(error) => {
                    tracing::debug!(
                        %error,
                        "cannot read the event history, continuing the event stream without it"
                    )
                }
            }
        }

        let up_to = live_after.max(after);
        let page = HistoryPage {
            missing: vec![Gap { after, up_to }],
            ..HistoryPage::default()
        };
        (page, live_after)
    }

    /// Advances the position through a page of the history. Returns the subject's events together
    /// with any gaps, and whether the end of the history has been reached.
    fn consume_page(&mut self, page: &HistoryPage) -> (Vec<Notice>, bool) {
        let mut notices = Vec::new();
        let mut gaps = page.missing.iter().peekable();
        for events in page
            .events
            .chunk_by(|one, next| one.revision == next.revision)
        {
            let revision = events[0].revision;
            while let Some(gap) = gaps.next_if(|gap| gap.after < revision) {
                notices.extend(self.report_gap(gap.after, gap.up_to));
            }

            let events = events
                .iter()
                .enumerate()
                .filter(|(_, event)| self.subject.includes(event))
                .map(|(position, event)| (position, Arc::new(event.clone())))
                .collect();
            for notice in self.subject.assign_ids(revision, events) {
                if let Some(id) = notice.id().filter(|id| *id > self.position) {
                    if notices.len() >= PAGE_EVENTS {
                        return (notices, false);
                    }
                    notices.push(notice);
                    self.position = id;
                }
            }
            self.position = self.position.max(EventId::last_of(revision));
        }

        if page.next.is_none() {
            for gap in gaps {
                notices.extend(self.report_gap(gap.after, gap.up_to));
            }
        }
        (notices, page.next.is_none())
    }

    /// Returns the part of a gap that has not been reported yet, and marks it as reported.
    fn report_gap(&mut self, after: u64, up_to: u64) -> Option<Notice> {
        let from = after.max(self.gaps_up_to) + 1;
        self.gaps_up_to = self.gaps_up_to.max(up_to);
        (from <= up_to).then_some(Notice::Gap { from, to: up_to })
    }
}
