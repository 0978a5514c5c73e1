//! The public API for joining a ring and serving a share of its keys.
//!
//! A service implements [`SlotHandler`] to load and save data when slots migrate, and calls
//! [`Membership::serve`] for each request. A background task, the [`Keeper`], runs the ring
//! protocol and shares its state with the `Membership` through [`Shared`].

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use futures_core::Stream;
use lockring_core::{Addresses, MemberName, Weight, slot_of};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::heartbeat::Heartbeat;
use super::keeper::{JoinSettings, Keeper};
use super::slot_gates::SlotGates;
use super::view::RingView;
use crate::durations;
use crate::error::Error;
use crate::unfold::Unfold;
use crate::watch::wait_until;

/// A group of slots that this member takes over, gives up or loses in one [`SlotHandler`] call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotSet {
    epoch: u64,
    /// Pairs of a slot number and the slot's epoch before this member took it, sorted by slot.
    slots: Vec<(u16, u64)>,
}

impl SlotSet {
    pub(super) const fn new(epoch: u64, slots: Vec<(u16, u64)>) -> Self {
        Self { epoch, slots }
    }

    /// Returns `true` if `key` hashes to one of the slots in this set.
    #[must_use]
    pub fn contains(&self, key: impl AsRef<[u8]>) -> bool {
        let slot = slot_of(key.as_ref());
        self.slots
            .binary_search_by_key(&slot, |(slot, _)| *slot)
            .is_ok()
    }

    /// Returns the epoch in which this member took the slots.
    ///
    /// The epoch is a fencing token: every member that served these slots earlier had a lower
    /// epoch. Send it with each write to a store that the members share, so that the store can
    /// reject late writes from those members.
    #[must_use]
    pub const fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns an iterator over `(slot, previous_epoch)` pairs in ascending slot order.
    ///
    /// `previous_epoch` is meaningful only in [`SlotHandler::take_over`], where it is the epoch in
    /// which the slot was last taken before this takeover. If this process still has the slot's
    /// data from that epoch, no other member has served the slot in the meantime, and the data is
    /// up to date.
    pub fn iter(&self) -> impl Iterator<Item = (u16, u64)> {
        self.slots.iter().copied()
    }

    /// Returns the number of slots in this set.
    #[must_use]
    pub const fn count(&self) -> usize {
        self.slots.len()
    }
}

/// Callbacks that let a service load, save and discard data when its ring member gains or loses
/// slots.
///
/// All methods do nothing by default. A stateless service can use `()` as its handler.
///
/// Calls for the same slot never overlap, and no [`SlotGuard`] for a slot exists during a call for
/// that slot. Calls for different slots can run concurrently.
///
/// If an operation on your data store fails, retry until it succeeds. The slots are unavailable in
/// the meantime. If the store rejects the epoch as stale, return from the call, because another
/// member has taken over the slots.
///
/// If a call panics or exceeds the [stall timeout](MembershipBuilder::stall_timeout), the member
/// leaves the ring and [`Membership::left`] returns. The process should then exit.
pub trait SlotHandler: Send + Sync + 'static {
    /// Prepares to serve `slots`, for example by loading their data. The member starts serving the
    /// slots when the future completes.
    ///
    /// Write the new [`SlotSet::epoch`] to your store for each slot before you load the slot's
    /// data. Until the store has the new epoch, a late write from the previous member can still
    /// change the data.
    ///
    /// Replace any data that the service still has for these slots, because other members may have
    /// changed it. [`SlotSet::iter`] describes how to detect that the data is still current.
    fn take_over(&self, slots: &SlotSet) -> impl Future<Output = ()> + Send {
        let _ = slots;
        async {}
    }

    /// Hands off `slots`, for example by saving their data. The next member can take the slots only
    /// after the future completes, unless this member's session ends first.
    fn give_up(&self, slots: &SlotSet) -> impl Future<Output = ()> + Send {
        let _ = slots;
        async {}
    }

    /// Discards this process's data for `slots` after the member has lost its session. Do not save
    /// the data, because another member may already be serving the slots.
    fn lose(&self, slots: &SlotSet) -> impl Future<Output = ()> + Send {
        let _ = slots;
        async {}
    }

    /// Limits how many migrating slots are handed off at a time.
    ///
    /// `slots` lists the slots that are waiting to be handed off. Return `Some(n)`, where `n` is at
    /// least 1, to stop serving and give up only the first `n` slots. The member keeps serving the
    /// remaining slots until [`Self::give_up`] has returned. With `None`, the default, the member
    /// stops serving each slot as soon as the slot starts to migrate.
    ///
    /// This method exists for the lockring cache and can change in any version.
    #[doc(hidden)]
    fn pace_give_up(&self, slots: &[u16]) -> Option<usize> {
        let _ = slots;
        None
    }
}

impl SlotHandler for () {}

impl<H: SlotHandler> SlotHandler for Arc<H> {
    fn take_over(&self, slots: &SlotSet) -> impl Future<Output = ()> + Send {
        H::take_over(self, slots)
    }

    fn give_up(&self, slots: &SlotSet) -> impl Future<Output = ()> + Send {
        H::give_up(self, slots)
    }

    fn lose(&self, slots: &SlotSet) -> impl Future<Output = ()> + Send {
        H::lose(self, slots)
    }

    fn pace_give_up(&self, slots: &[u16]) -> Option<usize> {
        H::pace_give_up(self, slots)
    }
}

/// A builder that configures a ring member before it joins. Created by [`RingView::member`].
#[derive(Clone, Debug)]
#[must_use = "call `join` to join the ring"]
pub struct MembershipBuilder {
    ring: RingView,
    member: String,
    ttl: Duration,
    stall_timeout: Duration,
    renews_on_client_thread: bool,
    weight: u64,
    addresses: BTreeMap<String, String>,
}

impl RingView {
    /// Returns a builder for joining the ring under the given member name.
    ///
    /// ```no_run
    /// # use std::error::Error;
    /// use std::sync::Arc;
    ///
    /// use lockring_client::{Client, NotServed, SlotHandler, SlotSet};
    ///
    /// struct Carts { /* the carts of the slots that this process serves */ }
    ///
    /// impl SlotHandler for Carts {
    ///     async fn take_over(&self, slots: &SlotSet) { /* load their carts */ }
    ///     async fn give_up(&self, slots: &SlotSet) { /* save their carts */ }
    /// }
    ///
    /// # async fn example(client: Client, carts: Arc<Carts>) -> Result<(), Box<dyn Error>> {
    /// let ring = client.follow_ring("carts").await?;
    /// let member = ring.member("host-3").address("http", "10.0.0.3:8080").join(carts).await?;
    ///
    /// // For each request:
    /// match member.serve("cart:42") {
    ///     Ok(slot) => { /* change the cart; answer if slot.is_valid() */ }
    ///     Err(NotServed::Elsewhere(other)) => { /* redirect to this member */ }
    ///     Err(_) => { /* ask the client to try again in a moment */ }
    /// }
    ///
    /// // Before the process ends:
    /// member.drain().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn member(&self, name: impl Into<String>) -> MembershipBuilder {
        MembershipBuilder {
            ring: self.clone(),
            member: name.into(),
            ttl: Duration::from_secs(10),
            stall_timeout: Duration::from_secs(20),
            renews_on_client_thread: false,
            weight: 1,
            addresses: BTreeMap::new(),
        }
    }
}

impl MembershipBuilder {
    /// Sets the TTL of the member's session. If the member does not renew its session within this
    /// time, the cluster reassigns its slots to other members. Default: 10 s.
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Sets how long the member can remain stalled before it leaves the ring. Default: 20 s.
    ///
    /// The cluster marks a member as stalled when a [`SlotHandler`] call or an in-flight request
    /// has delayed a slot migration for 10 s. The timeout starts when the member sees this mark.
    pub const fn stall_timeout(mut self, timeout: Duration) -> Self {
        self.stall_timeout = timeout;
        self
    }

    /// Renews the session on the client's background thread instead of the caller's runtime.
    ///
    /// The member then keeps its session while the runtime is overloaded, but also if the runtime
    /// hangs. This method exists for the lockring cache and can change in any version.
    #[doc(hidden)]
    pub const fn renew_on_client_thread(mut self) -> Self {
        self.renews_on_client_thread = true;
        self
    }

    /// Sets the member's weight, from 1 to 16, which determines its share of the slots relative to
    /// the other members. Default: 1.
    pub const fn weight(mut self, weight: u64) -> Self {
        self.weight = weight;
        self
    }

    /// Registers an address at which clients and other members can reach this member. `purpose` is
    /// a label that distinguishes the member's addresses, such as `http`.
    pub fn address(mut self, purpose: impl Into<String>, address: impl Into<String>) -> Self {
        self.addresses.insert(purpose.into(), address.into());
        self
    }

    /// Joins the ring, and starts a background task that maintains the membership and calls
    /// `handler`.
    ///
    /// If the cluster is unreachable, this method retries indefinitely. If the member name is in
    /// use by another session, this method waits until that session ends. This can happen after a
    /// restart, while the session of the previous process has not yet expired.
    ///
    /// # Errors
    /// Returns an [`Error`] only if retrying would not help, for example because a setting is
    /// invalid, permission is denied or the client is closed.
    pub async fn join(self, handler: impl SlotHandler) -> Result<Membership, Error> {
        durations::TTL.check(Some(self.ttl))?;
        let invalid = Error::invalid;
        let settings = JoinSettings {
            member: MemberName::parse(&self.member)
                .map_err(|error| invalid("member name", error))?,
            ttl: self.ttl,
            stall_timeout: self.stall_timeout,
            renews_on_client_thread: self.renews_on_client_thread,
            weight: Weight::parse(self.weight).map_err(|error| invalid("weight", error))?,
            addresses: Addresses::parse(self.addresses)
                .map_err(|error| invalid("addresses", error))?,
            ring: self.ring,
        };

        let mut work = settings.ring.client().sessions().start_work();
        let session = tokio::select! {
            biased;
            () = work.stopped() => return Err(Error::Closed),
            session = settings.join_first() => session?,
        };

        let shared = Arc::new(Shared {
            ring: settings.ring.clone(),
            member: settings.member.clone(),
            gates: Arc::new(SlotGates::new()),
            session: ArcSwapOption::new(Some(session.clone())),
            state: watch::Sender::new(MembershipState::Joined),
            left: OnceLock::new(),
            drain_requested: watch::Sender::new(false),
        });

        // A `JoinSet` aborts its task when dropped, so the keeper stops with the membership.
        let mut task = JoinSet::new();
        let task_shared = shared.clone();
        let keeper = Keeper::new(settings, shared.clone(), handler);
        task.spawn(async move {
            let closed = async {
                work.stopped().await;
                task_shared.left.get_or_init(|| LeftCause::Closed);
            };
            tokio::select! {
                biased;
                () = closed => {}
                () = keeper.run(session) => {}
            }
        });

        Ok(Membership {
            shared,
            _task: task,
        })
    }
}

/// The state of a [`Membership`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MembershipState {
    /// The member has joined the ring and has a valid session.
    Joined,
    /// The member serves no keys, because its session was not renewed before the local deadline or
    /// has ended. The member resumes or rejoins automatically, unless it is draining.
    Lost,
    /// The member has left the ring permanently, either because the [`Membership`] was dropped or
    /// for one of the reasons in [`LeftCause`].
    Left,
}

/// Why a member has left its ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LeftCause {
    /// The application or an operator drained the member, and the member handed off all its slots.
    #[error("the ring member was drained")]
    Drained,
    /// The member's session ended before the drain completed. Slot data may not have been saved.
    #[error("the session was lost before the drain completed; slot data may not have been saved")]
    Lost,
    /// The member was stalled for longer than [`MembershipBuilder::stall_timeout`].
    #[error(
        "the ring member stalled: a slot handler call or request did not finish within the stall \
         timeout"
    )]
    Stalled,
    /// A [`SlotHandler`] method panicked.
    #[error("the slot handler panicked")]
    Panicked,
    /// All endpoints now belong to a different cluster from the one that the member joined.
    #[error(
        "all nodes belong to a different cluster from the one this member joined; restart this \
         process to join the new cluster"
    )]
    OtherCluster,
    /// The client was closed.
    #[error("the client is closed")]
    Closed,
}

/// The state that a [`Membership`] shares with its keeper task.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) ring: RingView,
    pub(super) member: MemberName,
    pub(super) gates: Arc<SlotGates>,
    /// The member's current session. It is replaced with a new session only while all gates are
    /// closed.
    pub(super) session: ArcSwapOption<Heartbeat>,
    pub(super) state: watch::Sender<MembershipState>,
    pub(super) left: OnceLock<LeftCause>,
    /// Whether the application has called [`Membership::drain`].
    pub(super) drain_requested: watch::Sender<bool>,
}

impl Shared {
    pub(super) fn set_state(&self, new: MembershipState) {
        self.state.send_if_modified(|state| {
            // `Left` is final. An aborted renewal task can still be finishing its last poll on
            // another thread, and must not overwrite that state.
            if *state == MembershipState::Left || *state == new {
                return false;
            }
            *state = new;
            true
        });
        if new != MembershipState::Joined {
            self.gates.closing.notify_waiters();
        }
    }
}

/// This process's membership in a ring. Created by [`MembershipBuilder::join`].
///
/// Dropping the membership closes its session, and the cluster reassigns the slots to other members
/// without waiting for the TTL to expire. Call [`Self::drain`] first, so that the service can save
/// its data and hand off the slots.
#[derive(Debug)]
pub struct Membership {
    pub(super) shared: Arc<Shared>,
    _task: JoinSet<()>,
}

/// Why this member does not serve a key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NotServed {
    /// The key belongs to the member with this name. Send the request to that member.
    #[error("the key belongs to ring member {0}")]
    Elsewhere(MemberName),
    /// The key's slot is still migrating to this member, this member has no valid session, or the
    /// ring has no members. Retry after a short delay.
    #[error("the key is temporarily unavailable; retry shortly")]
    Unavailable,
}

impl Membership {
    /// Checks that this member may serve `key`, and returns a guard to hold for the duration of the
    /// request.
    ///
    /// No other member serves the key until the guard is dropped or this member's session ends.
    /// This method does not block or contact the cluster.
    ///
    /// # Errors
    /// Returns [`NotServed`] if this member may not serve the key. The variant indicates whether to
    /// redirect the request or to retry it later.
    pub fn serve(&self, key: impl AsRef<[u8]>) -> Result<SlotGuard, NotServed> {
        self.serve_slot(slot_of(key.as_ref()))
    }

    /// Like [`Self::serve`], but takes a slot number. The guard covers all keys in the slot.
    ///
    /// # Errors
    /// See [`Self::serve`].
    ///
    /// # Panics
    /// If `slot` is not less than [`SLOTS`](crate::SLOTS).
    pub fn serve_slot(&self, slot: u16) -> Result<SlotGuard, NotServed> {
        let shared = &self.shared;
        // Load the session before entering the gate. If the member rejoins between the two steps,
        // the guard has the old session and reports itself as invalid. In the opposite order, the
        // guard could combine the old epoch with the new, valid session.
        let session = shared
            .session
            .load_full()
            .filter(|session| session.is_valid());
        if let Some(session) = session
            && let Some(epoch) = shared.gates.enter(slot)
        {
            return Ok(SlotGuard {
                gates: shared.gates.clone(),
                session,
                slot,
                epoch,
            });
        }

        let owner = shared
            .ring
            .with_snapshot(|snapshot| snapshot.table.owner(slot).cloned());
        Err(match owner.filter(|owner| *owner != shared.member) {
            Some(owner) => NotServed::Elsewhere(owner),
            None => NotServed::Unavailable,
        })
    }

    /// Hands off all slots to the other members in batches, and leaves the ring. Returns when the
    /// member has left.
    ///
    /// Draining waits for in-flight requests and for [`SlotHandler::give_up`], or for
    /// [`SlotHandler::lose`] if the session is lost. This can take a long time, so apply a timeout.
    /// If you drop the future, the drain continues in the background until the membership is
    /// dropped.
    ///
    /// # Errors
    /// Returns the [`LeftCause`] if the member left for a reason other than [`LeftCause::Drained`].
    /// In that case, the data of some slots may not have been saved.
    pub async fn drain(&self) -> Result<(), LeftCause> {
        // Each notification makes the keeper send a request, so only the first call notifies.
        let request = |is_requested: &mut bool| !std::mem::replace(is_requested, true);
        self.shared.drain_requested.send_if_modified(request);

        match self.left().await {
            LeftCause::Drained => Ok(()),
            cause => Err(cause),
        }
    }

    /// Waits until the member reaches the state [`MembershipState::Left`], and returns the reason.
    pub async fn left(&self) -> LeftCause {
        let mut states = self.shared.state.subscribe();
        let has_left = |state: &MembershipState| *state == MembershipState::Left;
        wait_until(&mut states, has_left).await;
        // The keeper records no cause if the session was lost during a drain.
        *self.shared.left.get_or_init(|| LeftCause::Lost)
    }

    /// Returns the current state of the membership.
    ///
    /// The result is [`MembershipState::Lost`] as soon as the session's local deadline passes,
    /// which is also when [`Self::serve`] starts to fail. [`Self::watch`] may report the change
    /// later.
    #[must_use]
    pub fn state(&self) -> MembershipState {
        let session = self.shared.session.load();
        let is_valid = session.as_ref().is_some_and(|session| session.is_valid());
        match *self.shared.state.borrow() {
            MembershipState::Joined if !is_valid => MembershipState::Lost,
            state => state,
        }
    }

    /// Returns a stream of the current state and its changes.
    ///
    /// ```no_run
    /// # async fn example(member: lockring_client::Membership) {
    /// use futures_util::StreamExt;
    ///
    /// let mut states = member.watch();
    /// while let Some(state) = states.next().await {
    ///     println!("membership: {state:?}");
    /// }
    /// # }
    /// ```
    pub fn watch(&self) -> MembershipStates {
        let mut receiver = self.shared.state.subscribe();
        receiver.mark_changed();
        MembershipStates(Some(Unfold::new(receiver, |mut receiver| {
            Box::pin(async move {
                let state = match receiver.changed().await {
                    Ok(()) => *receiver.borrow_and_update(),
                    // The membership was dropped.
                    Err(_) => MembershipState::Left,
                };
                (Ok(state), receiver)
            })
        })))
    }
}

/// A [`Stream`] of membership states. Created by [`Membership::watch`].
///
/// The first item is the current state. Each item is the latest state at the time of the poll, so a
/// slow consumer can miss intermediate states, and can see the same state twice in a row. The
/// stream ends after [`MembershipState::Left`].
#[derive(Debug)]
#[must_use = "streams do nothing unless they are polled"]
pub struct MembershipStates(Option<Unfold<watch::Receiver<MembershipState>, MembershipState>>);

impl Stream for MembershipStates {
    type Item = MembershipState;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(states) = &mut self.0 else {
            return Poll::Ready(None);
        };
        let state = ready!(states.poll_next(cx)).and_then(Result::ok);
        if state == Some(MembershipState::Left) {
            self.0 = None;
        }
        Poll::Ready(state)
    }
}

/// A guard that keeps a slot on this member while a request is being served. Created by
/// [`Membership::serve`].
///
/// As long as the guard exists and the member's session is valid, the slot does not migrate to
/// another member. Slots migrate in batches, so a guard can also delay the migration of this
/// member's other slots. Limit the duration of each request.
#[derive(Debug)]
#[must_use = "dropping the guard allows the slot to migrate"]
pub struct SlotGuard {
    gates: Arc<SlotGates>,
    session: Arc<Heartbeat>,
    slot: u16,
    epoch: u64,
}

impl Drop for SlotGuard {
    fn drop(&mut self) {
        self.gates.leave(self.slot);
    }
}

impl SlotGuard {
    /// Returns `true` if this member may still serve the slot. Check this immediately before each
    /// response and each write, because the session can expire during the request.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.session.is_valid()
    }

    /// Waits until the slot starts to migrate or this member may no longer serve it.
    ///
    /// A long-lived request, such as a WebSocket, should then disconnect its client and drop the
    /// guard.
    pub async fn moving(&self) {
        let is_moving = || self.gates.is_closed(self.slot) || !self.is_valid();
        self.wait_until(is_moving).await;
    }

    /// Waits until this member may no longer serve the slot.
    #[cfg(feature = "tower")]
    pub(super) async fn lost(&self) {
        self.wait_until(|| !self.is_valid()).await;
    }

    async fn wait_until(&self, condition: impl Fn() -> bool) {
        loop {
            // Subscribe before checking the condition, so that no notification is missed.
            let closing = self.gates.closing.notified();
            if condition() {
                return;
            }
            closing.await;
        }
    }

    /// Returns the slot's epoch, which serves as a fencing token. See [`SlotSet::epoch`].
    #[must_use]
    pub const fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns the number of the guarded slot.
    #[must_use]
    pub const fn slot(&self) -> u16 {
        self.slot
    }
}
