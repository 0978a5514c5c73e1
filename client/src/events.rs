//! Subscriptions to the events of locks and sessions. They continue after broken connections and
//! failovers.

use crate::client::Client;
use crate::error::Error;
use crate::transport::stream::EventStream;
use crate::wire::{Event, Gap, route};

/// An item of a subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// Something happened to a lock or session.
    Event(Box<Event>),
    /// Events of these revisions may be missing. Read the locks again if you follow their state.
    Gap(Gap),
}

/// Settings of a subscription, see [`Client::events`].
#[derive(Debug)]
#[must_use = "call `subscribe` to create the subscription"]
pub struct EventsBuilder(EventStream, Client);

impl Client {
    /// Prepares a subscription to the events of locks and sessions.
    ///
    /// ```no_run
    /// use lockring_client::{Client, Notice};
    ///
    /// # async fn example(client: Client) -> Result<(), lockring_client::Error> {
    /// let mut events = client.events().prefix("invoices/").subscribe();
    /// loop {
    ///     match events.next().await? {
    ///         Notice::Event(event) => println!("{:?} {:?}", event.event, event.lock),
    ///         Notice::Gap(gap) => println!("missed revisions {} to {}", gap.from, gap.to),
    ///     }
    /// }
    /// # }
    /// ```
    pub fn events(&self) -> EventsBuilder {
        let path = route::EVENTS.to_owned();
        EventsBuilder(EventStream::new(self.transport(), path, None), self.clone())
    }
}

impl EventsBuilder {
    /// Only events of locks whose names start with this text, and none of sessions.
    pub fn prefix(mut self, prefix: &str) -> Self {
        self.0.path = format!("{}?prefix={}", route::EVENTS, route::segment(prefix));
        self
    }

    /// Starts after the event with this id, see [`Events::last_id`], or after this revision.
    /// Default: only events that happen after the subscription has connected.
    pub fn after(mut self, id: impl Into<String>) -> Self {
        self.0.after = Some(id.into());
        self
    }

    /// Creates the subscription. It connects with the first call of [`Events::next`].
    #[must_use]
    pub fn subscribe(self) -> Events {
        Events {
            stream: self.0,
            client: self.1,
        }
    }
}

/// A subscription. It returns each event once, in the order of revisions, and reports gaps. If the
/// connection breaks, it continues after the last event, at any server.
#[derive(Debug)]
pub struct Events {
    stream: EventStream,
    client: Client,
}

impl Events {
    /// Waits for the next event. Dropping the future loses no event.
    ///
    /// # Errors
    /// [`Error`] if the subscription was rejected, or if no server accepted it within the client's
    /// timeout. The next call tries again, and continues after the last event.
    pub async fn next(&mut self) -> Result<Notice, Error> {
        let mut work = self.client.sessions().begin_work();
        loop {
            let event = tokio::select! {
                biased;
                () = work.stopped() => return Err(Error::Closed),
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
    ///
    /// # Errors
    /// As [`Self::next`].
    pub async fn connect(&mut self) -> Result<(), Error> {
        self.client.sessions().check_open()?;
        self.stream.connect().await
    }

    /// The id of the last event, or the revision at which the subscription has begun. A later
    /// subscription can continue from there, see [`EventsBuilder::after`].
    #[must_use]
    pub fn last_id(&self) -> Option<&str> {
        self.stream.after.as_deref()
    }
}
