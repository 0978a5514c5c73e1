//! Thin wrappers for the HTTP API, with one method per endpoint.
//!
//! The methods that operate on a raw session are `#[doc(hidden)]`. The `lockring` command needs
//! them, but they are easy to misuse: the client does not renew such a session, and two callers
//! that share the session would be granted the same lease. Applications use [`Client::lock`]
//! instead.

use std::time::Duration;

use lockring_core::{Fence, LockName, Reason, SessionId};
use serde::Serialize;

use crate::client::Client;
use crate::countdown::millis;
use crate::error::Error;
use crate::session::{self, Sessions};
use crate::transport::acquire::Acquiring;
use crate::transport::connection::{Connection, Method};
use crate::transport::request::to_json;
use crate::transport::result::from_json;
use crate::wire::{
    Acquire, AcquireAll, AcquireAny, AddNode, Break, Broken, ChangeSlots, Check, Checkpoint,
    CheckpointDeleted, CheckpointPage, CheckpointSaved, CheckpointsQuery, Closed, Cluster,
    ConfirmSlots, DeleteCheckpointQuery, DrainMember, ErrorCode, Granted, GrantedAll, HistoryPage,
    HistoryQuery, InitCluster, JoinRing, Lock, LockPage, LocksQuery, Lookup, LookupQuery,
    NewLeader, OpenSession, Opened, Release, Released, Renewed, Revoke, Revoking, Ring,
    RingChanged, RingList, SaveCheckpoint, Session, SessionPage, SessionsQuery, SetValue, Top,
    TopQuery, TransferLeader, ValueSet, Why, WhyQuery, route,
};

/// The administrative API of a cluster, returned by [`Client::admin`].
#[derive(Clone, Copy, Debug)]
pub struct Admin<'a>(&'a Client);

impl Admin<'_> {
    fn sessions(&self) -> &Sessions {
        self.0.sessions()
    }
}

/// Generates one async method for each declaration of the form
/// `fn name(arguments) -> Response = Method(path, body);`. The body is optional.
macro_rules! calls {
    (@json) => { Vec::new() };
    (@json $body:expr) => { to_json($body) };
    (impl $owner:ty, self: $receiver:ty; $(
        $(#[$doc:meta])*
        fn $name:ident($($argument:ident: $type:ty),*) -> $response:ty
            = $method:ident($path:expr $(, $body:expr)?);
    )*) => {
        impl $owner {$(
            $(#[$doc])*
            ///
            /// # Errors
            /// Returns an [`Error`] if an argument is invalid, the client is closed, or the cluster
            /// rejects the request or cannot be reached.
            pub async fn $name(
                self: $receiver,
                $($argument: $type),*
            ) -> Result<$response, Error> {
                self.sessions().check_open()?;
                let body = calls!(@json $($body)?);
                let transport = &self.sessions().transport;
                let mut request = transport.request(Method::$method, $path, body);
                Ok(transport.call(&mut request, from_json).await?.body)
            }
        )*}
    };
}

calls! {
    impl Client, self: &Self;

    /// Opens a session without renewing it.
    #[doc(hidden)]
    fn open_session(open: &OpenSession) -> Opened = Post(route::SESSIONS.to_owned(), open);

    /// Closes a session and releases its locks.
    #[doc(hidden)]
    fn close_session(session: SessionId) -> Closed = Delete(route::session(session));

    /// Abandons a session that its holder considers lost. The cluster treats the session's locks as
    /// lost rather than released, so their lock delay applies.
    #[doc(hidden)]
    fn give_up_session(session: SessionId) -> Closed = Delete(route::give_up_session(session));

    /// Gets a session by its full ID.
    #[doc(hidden)]
    fn get_session(session: SessionId) -> Session = Get(route::session(session));

    /// Acquires multiple locks atomically. If any of the locks is not free, none is acquired.
    #[doc(hidden)]
    fn acquire_locks(acquire: &AcquireAll) -> GrantedAll
        = Post(route::ACQUIRE.to_owned(), acquire);

    /// Gets a lock's state, holders and queue. A lock that is not in use has the state `free`.
    fn get_lock(lock: &str) -> Lock = Get(route::lock(valid_name(lock)?));

    /// Lists the locks in use, one page at a time.
    fn list_locks(filter: &LocksQuery) -> LockPage = Get(with_query(route::LOCKS, filter));

    /// Lists checkpoints, one page at a time.
    fn list_checkpoints(filter: &CheckpointsQuery) -> CheckpointPage
        = Get(with_query(route::CHECKPOINTS, filter));

    /// Sets the value of a lease. Fails with `fence_stale` if the lease has ended.
    #[doc(hidden)]
    fn set_value(lock: &str, value: &SetValue) -> ValueSet
        = Put(route::value(valid_name(lock)?), value);

    /// Lists all rings that have members.
    fn list_rings() -> RingList = Get(route::RINGS.to_owned());

    /// Gets a ring's members and slot table. To keep a local copy up to date, use
    /// [`Client::follow_ring`].
    fn get_ring(ring: &str) -> Ring = Get(route::ring(ring));

    /// Looks up the ring member that serves a key.
    fn look_up(ring: &str, lookup: &LookupQuery) -> Lookup
        = Get(with_query(&route::ring_part(ring, "lookup"), lookup));

    /// Adds a member to a ring, or updates the member's settings. Fails with `held` if another
    /// session is using the member's name.
    #[doc(hidden)]
    fn join_ring(ring: &str, member: &str, join: &JoinRing) -> RingChanged
        = Put(route::ring_member(ring, member), join);

    /// Takes slots that no other member is serving, which permits this member to serve them.
    #[doc(hidden)]
    fn take_slots(ring: &str, member: &str, slots: &ChangeSlots) -> RingChanged
        = Post(route::ring_member(ring, member) + "/take", slots);

    /// Confirms that a member is serving the slots it has taken, so that it can be assigned more.
    #[doc(hidden)]
    fn confirm_slots(ring: &str, member: &str, confirm: &ConfirmSlots) -> RingChanged
        = Post(route::ring_member(ring, member) + "/confirm", confirm);

    /// Reports that a member has stopped serving slots that are migrating to other members.
    #[doc(hidden)]
    fn release_slots(ring: &str, member: &str, slots: &ChangeSlots) -> RingChanged
        = Post(route::ring_member(ring, member) + "/release", slots);
}

calls! {
    impl Admin<'_>, self: Self;

    /// Terminates a session as an operator. `short_id` consists of the first 8 hex characters of
    /// the session's ID.
    fn end_session(short_id: &str, reason: &str) -> Closed
        = Delete(route::end_session(short_id, reason));

    /// Lists live sessions, one page at a time.
    fn list_sessions(filter: &SessionsQuery) -> SessionPage
        = Get(with_query(route::SESSIONS, filter));

    /// Gets the cluster's nodes and its Raft leader.
    fn cluster() -> Cluster = Get(route::CLUSTER.to_owned());

    /// Bootstraps a new cluster. Has no effect if the node already belongs to a cluster.
    fn init_cluster(init: &InitCluster) -> Cluster = Post(route::CLUSTER.to_owned(), init);

    /// Adds a node to the cluster, or replaces a node that has lost its data.
    ///
    /// `api` is the node's address for clients, such as `http://10.0.0.4:7420`. `peer` is its
    /// address for other nodes, such as `10.0.0.4:7421`.
    fn add_node(id: u64, api: &str, peer: &str) -> Cluster = Post(
        route::CLUSTER_NODES.to_owned(),
        &AddNode { id, api: api.to_owned(), peer: peer.to_owned() }
    );

    /// Removes a node from the cluster.
    fn remove_node(id: u64) -> Cluster = Delete(route::node(id));

    /// Transfers Raft leadership to the node `to`.
    ///
    /// If `to` is `None`, the leader chooses a reachable voter, preferring healthy nodes and then
    /// the highest `leader_priority`. On slow disks, the transfer can take longer than the default
    /// attempt timeout.
    fn transfer_leader(to: Option<u64>) -> NewLeader
        = Post(route::CLUSTER_TRANSFER.to_owned(), &TransferLeader { to });

    /// Asks the holders of a lock to release it within the given time, after which the cluster ends
    /// any remaining leases.
    ///
    /// The `reason` is shown to the holders and recorded in the history.
    ///
    /// A holder may be unreachable and unaware of the revocation, so the cluster also waits until
    /// the holder's current TTL has run out. [`Revoking::deadline_in_ms`] reports the resulting
    /// deadline.
    fn revoke_lock(lock: &str, reason: &str, within: Duration) -> Revoking = Post(
        route::revoke(valid_name(lock)?),
        &Revoke { reason: parse_reason(reason)?, deadline_ms: millis(within), fence: None }
    );

    /// Like [`Self::revoke_lock`], but revokes only the lease with this fencing token. Fails with
    /// `fence_stale` if that lease has ended.
    fn revoke_lease(lock: &str, fence: Fence, reason: &str, within: Duration) -> Revoking = Post(
        route::revoke(valid_name(lock)?),
        &Revoke { reason: parse_reason(reason)?, deadline_ms: millis(within), fence: Some(fence) }
    );

    /// Ends all leases on a lock immediately.
    ///
    /// The holders do not detect the loss immediately. Until they do, only the fencing token
    /// protects the resource from their writes.
    fn break_lock(lock: &str, reason: &str) -> Broken = Post(
        route::break_now(valid_name(lock)?),
        &Break { reason: parse_reason(reason)?, fence: None }
    );

    /// Like [`Self::break_lock`], but ends only the lease with this fencing token, so that a late
    /// call cannot affect the next holder. Fails with `fence_stale` if that lease has ended.
    fn break_lease(lock: &str, fence: Fence, reason: &str) -> Broken = Post(
        route::break_now(valid_name(lock)?),
        &Break { reason: parse_reason(reason)?, fence: Some(fence) }
    );

    /// Deletes the checkpoint of a lock without holding the lock. With a `version`, fails with
    /// `version_stale` if the checkpoint has changed since.
    fn delete_checkpoint(lock: &str, version: Option<u64>) -> CheckpointDeleted = Delete(
        with_query(&route::checkpoint(valid_name(lock)?), &DeleteCheckpointQuery { version })
    );

    /// Gets the history of a lock, one page at a time.
    fn lock_history(lock: &str, filter: &HistoryQuery) -> HistoryPage
        = Get(with_query(&route::history(valid_name(lock)?), filter));

    /// Searches the history of all locks, one page at a time.
    fn search_history(filter: &HistoryQuery) -> HistoryPage
        = Get(with_query(route::HISTORY, filter));

    /// Explains why a lock was lost.
    fn explain_loss(lock: &str, filter: &WhyQuery) -> Why
        = Get(with_query(&route::why(valid_name(lock)?), filter));

    /// Lists the most active locks of the last few minutes.
    fn top_locks(filter: &TopQuery) -> Top = Get(with_query(route::TOP, filter));

    /// Migrates a ring member's slots to the other members in batches. The member leaves the ring
    /// after the last batch.
    fn drain_member(ring: &str, member: &str, drain: &DrainMember) -> RingChanged
        = Post(route::ring_member(ring, member) + "/drain", drain);
}

impl Client {
    /// Returns the administrative API, which manages the cluster, ends other clients' leases and
    /// reads the history.
    ///
    /// ```no_run
    /// # async fn example(client: lockring_client::Client) -> Result<(), lockring_client::Error> {
    /// println!("the leader is node {:?}", client.admin().cluster().await?.leader);
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub const fn admin(&self) -> Admin<'_> {
        Admin(self)
    }

    /// Renews a session. Fails with `session_gone` if it has ended.
    ///
    /// # Errors
    /// Returns an [`Error`] if the client is closed, or if the cluster rejects the request or
    /// cannot be reached.
    #[doc(hidden)]
    pub async fn renew_session(&self, session: SessionId) -> Result<Renewed, Error> {
        self.sessions().check_open()?;
        // A renewal needs no idempotency key, because it is idempotent.
        let mut request = self
            .transport()
            .request_without_key(Method::Post, route::renew(session));
        Ok(self.transport().call(&mut request, from_json).await?.body)
    }

    /// Checks whether a fencing token belongs to a current lease on the lock.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request fails. A stale fencing token is not an error; it is
    /// reported in [`Check::current`].
    pub async fn check_fence(&self, lock: &str, fence: Fence) -> Result<Check, Error> {
        self.sessions().check_open()?;
        let path = route::check(valid_name(lock)?, fence);
        let mut request = self.transport().request(Method::Get, path, Vec::new());

        match self.transport().call(&mut request, from_json).await {
            Ok(response) => Ok(response.body),
            Err(error) if error.code() == Some(ErrorCode::FenceStale) => Ok(Check {
                current: false,
                highest_fence: error
                    .problem()
                    .and_then(|problem| problem.highest_fence)
                    .flatten(),
            }),
            Err(error) => Err(error),
        }
    }

    /// Gets the checkpoint of a lock without holding the lock, or `None` if it has none.
    ///
    /// # Errors
    /// Returns an [`Error`] if the name is invalid, the client is closed, or the cluster rejects
    /// the request or cannot be reached.
    pub async fn get_checkpoint(&self, lock: &str) -> Result<Option<Checkpoint>, Error> {
        self.sessions().check_open()?;
        let path = route::checkpoint(valid_name(lock)?);
        let mut request = self.transport().request(Method::Get, path, Vec::new());
        match self.transport().call(&mut request, from_json).await {
            Ok(response) => Ok(Some(response.body)),
            Err(error) if error.code() == Some(ErrorCode::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Renews a session, and returns for how long it has held `lock`, if it holds it.
    #[doc(hidden)]
    pub async fn held_for(
        &self,
        session: SessionId,
        lock: &str,
    ) -> Result<Option<Duration>, Error> {
        self.sessions().check_open()?;
        let transport = self.transport();
        let mut request = transport.request_without_key(Method::Post, route::renew(session));
        request.body = to_json(&serde_json::json!({ "awaited": lock }));
        let renewed: Renewed = transport.call(&mut request, from_json).await?.body;
        let held_ms = renewed.granted.and_then(|lease| lease.held_ms);
        Ok(held_ms.map(Duration::from_millis))
    }

    /// Writes a checkpoint in a raw session. If the version is stale, uses the current one, unless
    /// `is_newer` is true for the tag of the last write.
    #[doc(hidden)]
    pub async fn save_checkpoint(
        &self,
        lock: &str,
        save: &SaveCheckpoint,
        is_newer: impl Fn(u64) -> bool,
    ) -> Result<CheckpointSaved, Error> {
        self.sessions().check_open()?;
        self.transport()
            .save_checkpoint(valid_name(lock)?, save, is_newer)
            .await
    }

    /// Deletes this host's liveness files for the cluster that has responded to this client. Call
    /// this only once that cluster has been discarded.
    #[cfg(unix)]
    #[doc(hidden)]
    pub fn delete_liveness_files(&self) {
        if let Some(cluster) = self.transport().endpoints.cluster_number() {
            crate::session::liveness::delete_files(cluster);
        }
    }

    /// Releases a lock. Fails with `fence_stale` if the lease has ended.
    #[doc(hidden)]
    pub async fn release_lock(&self, lock: &str, release: &Release) -> Result<Released, Error> {
        self.sessions().check_open()?;
        self.transport().release(valid_name(lock)?, release).await
    }

    /// Acquires a lock, waiting in its queue for up to `acquire.wait_ms`. If the future is dropped,
    /// the session may still be granted the lock.
    #[doc(hidden)]
    pub async fn acquire_lock(&self, lock: &str, acquire: &Acquire) -> Result<Granted, Error> {
        let path = route::acquire(valid_name(lock)?);
        self.acquire(path, to_json(acquire), acquire.wait_ms).await
    }

    /// Like [`Self::acquire_lock`], for any one lock of a list.
    #[doc(hidden)]
    pub async fn acquire_any_lock(&self, acquire: &AcquireAny) -> Result<Granted, Error> {
        let path = route::ACQUIRE_ANY.to_owned();
        self.acquire(path, to_json(acquire), acquire.wait_ms).await
    }

    async fn acquire(
        &self,
        path: String,
        body: Vec<u8>,
        wait_ms: Option<u64>,
    ) -> Result<Granted, Error> {
        self.sessions().check_open()?;
        let transport = self.transport();
        let request = transport.request(Method::Post, path, body);
        let wait = Duration::from_millis(wait_ms.unwrap_or(0));
        let (_sent, granted) = Acquiring::new(transport, request, wait).grant().await?;
        Ok(granted)
    }

    /// Ends the session of a dead process. See [`session::report_death`].
    #[doc(hidden)]
    pub async fn report_death(&self, session: SessionId) -> Result<(), Error> {
        session::report_death(self.transport().clone(), session).await
    }

    /// Sends a GET request without retries. Returns the connection, from which the caller reads the
    /// response body, and the revision in the response.
    #[doc(hidden)]
    pub async fn open_stream(&self, path: &str) -> Result<(Connection, Option<u64>), Error> {
        self.sessions().check_open()?;
        let server = self.transport().endpoints.pick();
        self.transport().open_stream_at(&server, path).await
    }
}

/// Returns the lock name if it is valid.
fn valid_name(lock: &str) -> Result<&str, Error> {
    match LockName::parse(lock) {
        Ok(_) => Ok(lock),
        Err(error) => Err(Error::invalid("lock name", error)),
    }
}

fn parse_reason(reason: &str) -> Result<Reason, Error> {
    Reason::parse(reason).map_err(|error| Error::invalid("reason", error))
}

/// Appends the fields of `query` to `path` as a query string, omitting fields that are `None`.
fn with_query(path: &str, query: &impl Serialize) -> String {
    let fields = serde_json::to_value(query).expect("queries contain only text and numbers");
    let mut path = path.to_owned();
    let fields = fields.as_object().into_iter().flatten();
    for (field, value) in fields.filter(|(_, value)| !value.is_null()) {
        let value = value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned);
        path.push(if path.contains('?') { '&' } else { '?' });
        path += &format!("{field}={}", route::segment(&value));
    }
    path
}
