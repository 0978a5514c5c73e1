//! Sends a snapshot to a member that needs entries which are no longer in the log.
//!
//! The file is sent over a stream of its own. After an interruption, the transfer resumes, because
//! the receiver keeps the part that it has. The receiver installs the snapshot when it is complete,
//! valid and durable, and then replies.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use openraft::raft::SnapshotResponse;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::io::InspectWriter;

use crate::consensus::log::applier::Raft;
use crate::consensus::log::snapshot::{Snapshot, SnapshotStore};
use crate::consensus::raft::{SnapshotMeta, Types, Vote};
use crate::consensus::status::Role;
use crate::consensus::wire;
use crate::network::transfer::{self, Offer, SendTimeouts, TransferError};
use crate::network::{Dialer, FrameStream, Target};
use crate::storage::offload::offload;
use crate::storage::snapshots::{IncomingSnapshot, SnapshotName, SnapshotReader};

/// The timeout for each message of a transfer, for example a chunk.
const STEP_WITHIN: Duration = Duration::from_secs(10);

/// The timeout for checking and installing the complete file.
const INSTALL_WITHIN: Duration = Duration::from_secs(120);

/// The description of the offered snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotDescription {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
    pub(crate) index: u64,
    pub(crate) id: String,
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

/// Sends a snapshot, and waits until it is installed.
pub(crate) async fn send(
    dialer: &Dialer,
    target: &Target,
    vote: Vote,
    meta: SnapshotMeta,
    reader: SnapshotReader,
) -> Result<SnapshotResponse<Types>, String> {
    let name = &reader.name;
    let mut file = reader.stream();
    let description = SnapshotDescription {
        vote,
        meta,
        index: name.index,
        id: name.id().to_owned(),
    };
    let offer = Offer {
        bytes: reader.length().map_err(text)?,
        description: wire::encode(&description),
    };
    let timeouts = SendTimeouts {
        step: STEP_WITHIN,
        verdict: INSTALL_WITHIN,
    };

    let stream = dialer.stream(target, wire::SNAPSHOT).await;
    let mut stream = stream.map_err(text)?;
    tracing::info!(
        peer = target.id,
        index = name.index,
        bytes = offer.bytes,
        "sending snapshot"
    );
    let verdict = transfer::send(&mut stream, &offer, &mut file, timeouts).await;
    wire::decode(&verdict.map_err(text)?)
}

/// Receives a snapshot from a leader and installs it.
pub(crate) async fn receive(
    raft: &Raft,
    role: &watch::Receiver<Role>,
    store: &SnapshotStore,
    mut stream: FrameStream,
) -> Result<(), String> {
    let offer = transfer::receive_offer(&mut stream, STEP_WITHIN).await;
    let offer = offer.map_err(text)?;
    let installed = install(raft, role, store, &mut stream, &offer).await;
    let verdict: Result<Bytes, String> = match &installed {
        Ok(response) => Ok(wire::encode(response)),
        Err(why) => Err(why.clone()),
    };
    let concluded = transfer::conclude(&mut stream, verdict, STEP_WITHIN).await;
    installed.and(concluded.map_err(text))
}

async fn install(
    raft: &Raft,
    role: &watch::Receiver<Role>,
    store: &SnapshotStore,
    stream: &mut FrameStream,
    offer: &Offer,
) -> Result<SnapshotResponse<Types>, String> {
    let SnapshotDescription {
        vote,
        meta,
        index,
        id,
    } = wire::decode(&offer.description)?;
    role.borrow().check_term(&vote)?;
    let name = SnapshotName::parse(index, &id).map_err(text)?;

    let permit = store.receiving.try_acquire();
    let _permit = permit.map_err(|_| "another snapshot is being received")?;

    // The node may have installed the snapshot and stopped before it could reply. Then it needs no
    // bytes of the file.
    if store.current().is_some_and(|(_, known)| known.name == name) {
        let discard = &mut tokio::io::sink();
        let received = transfer::receive(stream, offer, offer.bytes, discard, STEP_WITHIN);
        received.await.map_err(text)?;
    } else {
        receive_file(store, stream, offer, &name).await?;
    }

    let files = store.files().clone();
    let snapshot = Snapshot { name, files };
    let snapshot = openraft::Snapshot { meta, snapshot };
    let installed = raft.install_full_snapshot(vote, snapshot).await;
    installed.map_err(text)
}

/// Receives the file, and resumes if a part of it is already here.
async fn receive_file(
    store: &SnapshotStore,
    stream: &mut FrameStream,
    offer: &Offer,
    name: &SnapshotName,
) -> Result<(), String> {
    let mut incoming = begin(store, name, offer.bytes).await?;
    // A part that is longer than the whole file is damaged.
    if incoming.offset > offer.bytes {
        delete_part(incoming).await?;
        incoming = begin(store, name, offer.bytes).await?;
    }
    let mut file = InspectWriter::new(incoming.stream(), |bytes| {
        store.received_bytes.fetch_add(bytes.len() as u64, Relaxed);
    });
    let offset = incoming.offset;
    let received = transfer::receive(stream, offer, offset, &mut file, STEP_WITHIN).await;
    // After a failed write, the part cannot be trusted: bytes that can be read now may be missing
    // on the disk.
    if matches!(received, Err(TransferError::Copy(_))) {
        delete_part(incoming).await?;
        return received.map_err(text);
    }
    received.map_err(text)?;
    let finished = offload(move || incoming.finish()).await;
    finished.map_err(text)?.map(drop).map_err(text)
}

async fn delete_part(incoming: IncomingSnapshot) -> Result<(), String> {
    let deleted = offload(move || incoming.delete()).await;
    deleted.map_err(text)?.map_err(text)
}

async fn begin(
    store: &SnapshotStore,
    name: &SnapshotName,
    bytes: u64,
) -> Result<IncomingSnapshot, String> {
    let files = store.files().clone();
    let name = name.clone();
    let begun = offload(move || files.receive(&name, bytes)).await;
    begun.map_err(text)?.map_err(text)
}
