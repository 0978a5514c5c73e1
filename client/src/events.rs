//! Subscriptions to the events of locks and sessions. They continue after broken connections and
//! failovers.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures_core::Stream;

use crate::client::Client;
use crate::error::Error;
use crate::transport::stream::EventStream;
use crate::unfold::Unfold;
use crate::wire::{Event, Gap, route};

/// An item of a subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Notice {
    /// Something happened to a lock or session.
    Event(Box<Event>),
    /// Events of these revisions may be missing. Read the locks again if you follow their state.
    Gap(Gap),
}

/// Settings of a subscription, see [`Client::events`].
#[derive(Debug)]
#[must_use = "call `subscribe` to create the subscription"]
pub struct EventsBuilder(pub(crate) Subscription);

impl Client {
    /// Prepares a subscription to the events of locks and sessions.
    ///
    /// ```no_run
    /// use futures_util::TryStreamExt;
    /// use lockring_client::{Client, Notice};
    ///
    /// # async fn example(client: Client) -> Result<(), lockring_client::Error> {
    /// let mut events = client.events().prefix("invoices/").subscribe().await?;
    /// while let Some(notice) = events.try_next().await? {
    ///     match notice {
    ///         Notice::Event(event) => println!("{:?} {:?}", event.event, event.lock),
    ///         Notice::Gap(gap) => println!("missed revisions {} to {}", gap.from, gap.to),
    ///         _ => {}
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn events(&self) -> EventsBuilder {
        let path = route::EVENTS.to_owned();
        EventsBuilder(Subscription {
            stream: EventStream::new(self.transport(), path, None),
            client: self.clone(),
        })
    }
}

impl EventsBuilder {
    /// Only events of locks whose names start with this prefix, and no session events.
    pub fn prefix(mut self, prefix: &str) -> Self {
        self.0.stream.path = format!("{}?prefix={}", route::EVENTS, route::segment(prefix));
        self
    }

    /// Starts after the event with this id, see [`Events::last_id`], or after this revision.
    /// Default: only events that happen after [`Self::subscribe`].
    pub fn after(mut self, id: impl Into<String>) -> Self {
        self.0.stream.after = Some(id.into());
        self
    }

    /// Connects. The stream misses no event that happens after this call.
    ///
    /// # Errors
    /// [`Error`] if the subscription was rejected, or if no server accepted it within the client's
    /// timeout.
    pub async fn subscribe(mut self) -> Result<Events, Error> {
        self.0.connect().await?;
        let last_id = self.0.stream.after.clone();
        let notices = Unfold::new(self.0, |mut subscription| {
            Box::pin(async move {
                let notice = subscription.next().await;
                let id = subscription.stream.after.clone();
                (notice.map(|notice| (notice, id)), subscription)
            })
        });
        Ok(Events { notices, last_id })
    }
}

/// A [`Stream`] that yields each event once, in the order of revisions, and reports gaps. If the
/// connection breaks, it continues after the last event, at any server.
///
/// If that fails, it yields an error of [`EventsBuilder::subscribe`], and tries again for the next
/// item. It ends after an error that is not [temporary](Error::is_temporary).
#[derive(Debug)]
#[must_use = "streams do nothing unless they are polled"]
pub struct Events {
    notices: Unfold<Subscription, (Notice, Option<String>)>,
    last_id: Option<String>,
}

impl Events {
    /// The id of the last event, or the revision at which the subscription has begun. A later
    /// subscription can continue from there, see [`EventsBuilder::after`].
    #[must_use]
    pub fn last_id(&self) -> Option<&str> {
        self.last_id.as_deref()
    }
}

impl Stream for Events {
    type Item = Result<Notice, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.notices.poll_next(cx).map_ok(|(notice, id)| {
            self.last_id = id;
            notice
        })
    }
}

#[derive(Debug)]
pub(crate) struct Subscription {
    stream: EventStream,
    client: Client,
}

impl Subscription {
    /// Waits for the next event. Dropping the future loses no event.
    pub(crate) async fn next(&mut self) -> Result<Notice, Error> {
        loop {
            let event = tokio::select! {
                biased;
                () = self.client.sessions().stopped() => return Err(Error::Closed),
                event = self.stream.next() => event?,
            };
            let parsed = match event.kind.as_str() {
                "gap" => serde_json::from_str(&event.data).map(Notice::Gap),
                _ => serde_json::from_str(&event.data).map(Notice::Event),
            };
            match parsed {
                Ok(notice) => return Ok(notice),
                // Newer servers may send other kinds of events.
                Err(error) => tracing::debug!(%error, "ignored an invalid event"),
            }
        }
    }

    /// Connects, unless there is a connection. [`Self::next`] then misses no event that happens
    /// after this call.
    pub(crate) async fn connect(&mut self) -> Result<(), Error> {
        self.client.sessions().check_open()?;
        self.stream.connect().await
    }
}
