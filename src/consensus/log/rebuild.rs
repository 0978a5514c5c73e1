//! Offline recovery and restore: reads the state of a cluster from a backup or from the data
//! directory of a stopped node, and writes that state as the data of a new cluster.
//!
//! The result is a later *generation* of the same cluster, with a single member. A generation is
//! identified by a timestamp: the Unix time in milliseconds at which the cluster was created,
//! recovered or restored (see [`ClusterIncarnation`]). Nodes that have data from an earlier
//! generation stop when they come into contact with the new cluster.
//!
//! The new cluster skips ahead in its fencing tokens and revisions, so that it does not reuse any
//! that the old cluster has issued ([`Machine::skip_numbers`]).
//!
//! Data in an earlier format is converted by [`migration`] while it is read.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;

use lockring_core::{
    Command, EndSession, Entry, Event, Machine, NodeId, Op, Reason, SessionId, SnapshotSummary,
    limits,
};
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, LogIdOptionExt};

use super::invariants::precedes;
use super::snapshot;
use super::store::{self, LogStore};
use crate::clock;
use crate::consensus::raft::{
    LogEntry, LogId, Member, Membership, SnapshotMeta, Vote, seed_counters_if_first_entry,
};
use crate::consensus::wire;
use crate::migration;
use crate::network::ClusterIncarnation;
use crate::storage::disk::Disk;
use crate::storage::snapshots::{LatestSnapshot, SnapshotError, SnapshotReader, Snapshots};
use crate::storage::wal::{self, ReadOnlyLog, Wal};
use crate::storage::{Poison, SNAPSHOTS_DIR, WAL_DIR};

/// The state of a cluster, read from a backup or a data directory.
#[derive(Debug)]
pub struct SavedState {
    pub machine: Machine,
    /// The members of the cluster.
    pub members: BTreeMap<NodeId, Member>,
    /// The wall-clock time of the last log entry after the snapshot, in milliseconds since the Unix
    /// epoch, or 0 if there is no such entry. Always 0 for a backup, which contains only a
    /// snapshot.
    pub wall_ms: u64,
    /// Why entries may be missing from the end of the log, such as a missing WAL segment, as a
    /// message for the operator. `None` if no loss was detected.
    pub lost_end: Option<String>,
    /// The revision of the snapshot, or 0 if there is none.
    pub snapshot_revision: u64,
    /// The events of the log entries after the snapshot.
    pub events: Vec<Event>,
    /// The last log entry that `machine` includes.
    last_applied: Option<LogId>,
}

impl SavedState {
    /// Reads a backup, or any other snapshot file.
    pub fn from_backup(path: &Path) -> io::Result<Self> {
        let reader = SnapshotReader::of_file(path).map_err(io::Error::other)?;
        Self::from_snapshot(reader)
    }

    fn from_snapshot(mut reader: SnapshotReader) -> io::Result<Self> {
        let meta = read_meta(&mut reader)?;
        let state = migration::state(snapshot::read_payload(reader)?)?;
        let machine = Machine::thaw(&state).map_err(io::Error::other)?;
        Ok(Self {
            snapshot_revision: machine.revision(),
            events: Vec::new(),
            machine,
            members: members(&meta.last_membership),
            wall_ms: 0,
            lost_end: None,
            last_applied: meta.last_log_id,
        })
    }

    /// Reads a data directory: loads the latest snapshot, and applies all log entries that follow
    /// it.
    ///
    /// This includes entries that the node does not know to be committed, because clients may
    /// already have received the replies. If log files are missing, the entries are applied up to
    /// the first gap, and [`Self::lost_end`] is set.
    ///
    /// No file is modified, because the operator has not confirmed the recovery yet.
    pub fn from_directory(disk: &Arc<dyn Disk>, dir: &Path) -> io::Result<Self> {
        let snapshots = Snapshots::read_only(Arc::clone(disk), &dir.join(SNAPSHOTS_DIR));
        let latest = match snapshots.latest() {
            Err(SnapshotError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                LatestSnapshot::default()
            }
            latest => latest.map_err(io::Error::other)?,
        };
        let mut saved = match latest.valid {
            Some(snapshot) => Self::from_snapshot(snapshot)?,
            None => Self {
                machine: Machine::new(),
                snapshot_revision: 0,
                events: Vec::new(),
                members: BTreeMap::new(),
                wall_ms: 0,
                lost_end: None,
                last_applied: None,
            },
        };

        let next = saved.last_applied.next_index();
        let log = ReadOnlyLog::open(&**disk, &dir.join(WAL_DIR), next).map_err(io::Error::other)?;
        for index in next..log.entries().end {
            let entry: LogEntry = store::decode(&migration::log_entry(&log.read(index)?)?)?;
            // If the WAL segment that recorded a truncation is lost, the truncated entries
            // reappear. Stop at an entry that cannot follow the current state, such as an entry
            // from an earlier term than the snapshot.
            if !precedes(saved.last_applied, Some(entry.log_id)) {
                break;
            }
            saved.apply(entry);
        }
        // A corrupt snapshot may be the reason why the missing entries were needed, so report both.
        saved.lost_end = log.lost_end.map(|lost| match latest.corrupt.first() {
            Some(corrupt) => format!("{corrupt}, and {lost}"),
            None => lost.to_string(),
        });
        Ok(saved)
    }

    fn apply(&mut self, entry: LogEntry) {
        self.last_applied = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Normal(proposal) => {
                let entry_term = entry.log_id.leader_id.term;
                let applied = self.machine.apply(entry_term, proposal.entry());
                self.events.extend(applied.events);
                self.wall_ms = proposal.entry().stamp.wall_ms;
            }
            EntryPayload::Membership(membership) => {
                seed_counters_if_first_entry(&mut self.machine, entry.log_id, &membership);
                self.members = members(&Membership::new(self.last_applied, membership));
            }
        }
    }

    /// Ends all sessions, including their leases and queued requests. Returns the resulting events,
    /// which carry `reason`.
    pub fn end_all_sessions(&mut self, reason: &Reason) -> Vec<Event> {
        let sessions = self.machine.sessions(None, None, usize::MAX);
        let sessions: Vec<_> = sessions.into_iter().map(|view| view.session).collect();
        self.end_sessions(&sessions, reason)
    }

    /// Ends the sessions of ring members, except for sessions that also hold a lock.
    ///
    /// A member's table can be newer than this state. If its renewals kept succeeding, the member
    /// would go on serving slots that the new cluster assigns to another member. As for any session
    /// that an operator ends, the slots stay reserved until the session would have expired.
    fn end_ring_sessions(&mut self) {
        let mut sessions = self.machine.ring_sessions();
        sessions.retain(|session| self.machine.locks_held_by(*session).next().is_none());
        let reason = Reason::parse("the cluster was restored or recovered").expect("it is short");
        self.end_sessions(&sessions, &reason);
    }

    fn end_sessions(&mut self, sessions: &[SessionId], reason: &Reason) -> Vec<Event> {
        const SESSIONS_PER_ENTRY: usize = 1_000;
        // These entries are never stored in a log, so their term is arbitrary. The stamp and the
        // call to `apply` must use the same term, or the entry would be ignored.
        const OFFLINE_TERM: u64 = 0;
        let end = |&session: &SessionId| Command {
            request: None,
            quotas: None,
            op: Op::EndSession(EndSession {
                session,
                reason: reason.clone(),
            }),
        };

        let mut events = Vec::new();
        let mut chunks = sessions.chunks(SESSIONS_PER_ENTRY);
        loop {
            let chunk = chunks.next().unwrap_or_default();
            // One entry ends only a limited number of leases and queued requests. The remainder
            // shows up as a deadline that is already due, so keep applying entries until no
            // deadline is due.
            let next_deadline = self.machine.next_deadline();
            let is_due = next_deadline.is_some_and(|at| at <= self.machine.clock());
            if chunk.is_empty() && !is_due {
                return events;
            }
            let entry = Entry {
                // Keep all stored outcomes. The new cluster's first entry sets the real window.
                idempotency_window: limits::IDEMPOTENCY_WINDOW_MAX,
                commands: chunk.iter().map(end).collect(),
                ..Entry::tick(OFFLINE_TERM, self.machine.clock(), clock::wall_ms())
            };
            events.extend(self.machine.apply(OFFLINE_TERM, &entry).events);
        }
    }

    /// The Raft term of the last entry.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.last_applied.map_or(0, |last| last.leader_id.term)
    }

    /// The incarnation of the cluster that this state was read from.
    #[must_use]
    pub fn cluster_incarnation(&self) -> ClusterIncarnation {
        cluster_incarnation(&self.members)
    }

    /// Writes the log and the snapshot of a new cluster to `dir`, with node `id` as the only
    /// member. Returns the state of the new cluster.
    pub fn create_cluster(
        mut self,
        disk: Arc<dyn Disk>,
        dir: &Path,
        id: NodeId,
        mut member: Member,
    ) -> io::Result<Machine> {
        // Do not carry over node replacements that the old cluster had not finished.
        member.rejoining.clear();
        self.end_ring_sessions();
        // The generation is a timestamp, from which the new fencing tokens and revisions derive.
        let generation_wall_ms = member.cluster_incarnation.generation;
        self.machine.skip_numbers(generation_wall_ms);
        // The new cluster's log starts after the old log: one term and one index later.
        let term = self.term() + 1;
        let index = self.last_applied.map_or(0, |last| last.index) + 1;
        let leader = openraft::alias::LeaderIdOf::<crate::consensus::raft::Types>::new(term, id);
        let snapshot_log_id = LogId::new(leader.to_committed(), index);

        let options = wal::Options::default();
        let poison = Poison::new();
        let (wal, _) = Wal::open(
            Arc::clone(&disk),
            &dir.join(WAL_DIR),
            options,
            poison.clone(),
        )
        .map_err(io::Error::other)?;
        LogStore::create(&wal, &Vote::new(term, id), snapshot_log_id)?;
        // Closing waits for the writes. A failed write is recorded in `poison`.
        wal.close();
        poison.check()?;

        let voters = vec![BTreeSet::from([id])];
        let membership = openraft::Membership::new(voters, BTreeMap::from([(id, member)]))
            .map_err(io::Error::other)?;
        let meta = SnapshotMeta {
            last_log_id: Some(snapshot_log_id),
            last_membership: Membership::new(Some(snapshot_log_id), membership),
        };
        let write_snapshot = || {
            let files = Snapshots::open(disk, &dir.join(SNAPSHOTS_DIR))?;
            let name = snapshot::new_name(meta.last_log_id);
            let frozen = self.machine.freeze();
            files.write(&name, &wire::encode(&meta), |sink| frozen.encode(sink))
        };
        write_snapshot().map_err(io::Error::other)?;
        Ok(self.machine)
    }
}

/// Verifies the checksums of a backup, and returns its cluster and the summary in its header.
/// Unlike [`SavedState::from_backup`], this keeps only one chunk in memory.
///
/// The error has the kind `InvalidData` if the file is not a backup or is damaged.
pub fn inspect_backup(path: &Path) -> io::Result<(ClusterIncarnation, SnapshotSummary)> {
    let verify = || {
        let mut reader = SnapshotReader::of_file(path)?;
        reader.check()?;
        Ok((reader.next_chunk()?.unwrap_or_default(), reader))
    };
    let (start, mut reader) = verify().map_err(|error| match error {
        SnapshotError::Corrupt { .. } => io::Error::new(io::ErrorKind::InvalidData, error),
        _ => io::Error::other(error),
    })?;
    // The file is intact, so from here on, an error means that its format is not supported.
    let meta = read_meta(&mut reader).map_err(io::Error::other)?;
    let header = migration::state_header(&start).map_err(io::Error::other)?;
    let summary = SnapshotSummary::parse(&header).map_err(io::Error::other)?;
    Ok((
        cluster_incarnation(&members(&meta.last_membership)),
        summary,
    ))
}

fn read_meta(reader: &mut SnapshotReader) -> io::Result<SnapshotMeta> {
    reader.meta = migration::snapshot_meta(&reader.meta)?.into_owned().into();
    snapshot::read_meta(reader)
}

fn cluster_incarnation(members: &BTreeMap<NodeId, Member>) -> ClusterIncarnation {
    let first = members.values().next();
    first
        .map(|member| member.cluster_incarnation)
        .unwrap_or_default()
}

fn members(stored: &Membership) -> BTreeMap<NodeId, Member> {
    stored
        .membership()
        .nodes()
        .map(|(id, member)| (*id, member.clone()))
        .collect()
}
