//! Checks that the bytes of the peer protocol change only together with its version.
//!
//! `tests/formats` has samples for each version. `UPDATE=1` writes those of a new version.
//! `tests/level1/tidy/additions.rs` checks the fields and the variants, including those of
//! [`Command`], which are encoded by their positions.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio_util::codec::Encoder;

use crate::command::{Command, OwnedOperation};
use crate::entries::Rank;
use crate::peer::{
    self, Batch, Miss, MovingEntry, MovingSlot, Outcome, Peer, Peers, Request, RequestFrame,
    Response, ResponseFrame,
};
use crate::reply::Reply;
use crate::store::SlotVersion;

fn peer() -> Peer {
    Peer {
        member: "a".into(),
        session: "7c9e1f2e".into(),
        address: "10.0.0.7:6379".into(),
    }
}

fn requests() -> [Request; 3] {
    let operation = |command| {
        let args = [&b"key"[..], b"value"].into_iter();
        Arc::new(OwnedOperation::new(command, 300, Some(4), args))
    };
    let batch = Batch {
        epoch: 1 << 40,
        room: 1 << 20,
        earlier_reply_bytes: 200,
        operations: [Command::Get, Command::Fill, Command::Keys]
            .map(operation)
            .into(),
    };
    let rank = serde_json::json!({"idle_us": 1_000, "uses": 200});
    let entry = MovingEntry {
        key: "key".into(),
        value: "value".into(),
        ttl_ms: u64::MAX,
        rank: serde_json::from_value::<Rank>(rank).unwrap(),
    };
    let slot = MovingSlot {
        slot: 300,
        epoch: 1 << 40,
        entries: vec![entry],
    };
    [
        Request::Run(batch),
        Request::Import(vec![slot]),
        Request::Probe(peer()),
    ]
}

fn responses() -> [Response; 5] {
    let replies = Reply::Array(vec![
        Reply::Simple("OK".into()),
        Reply::Map(vec![(Reply::Null, Reply::Integer(-2))]),
        Reply::Page(300, vec![Reply::Bulk("key".into())]),
        Reply::Text("text".into()),
        Reply::Error("ERR why".into()),
    ]);
    let miss = Miss {
        version: Some(SlotVersion {
            epoch: 1 << 40,
            changes: 200,
        }),
        expired: Some("value".into()),
    };
    let outcomes = vec![
        Outcome::Done(replies),
        Outcome::Missed(miss),
        Outcome::NotServed,
        Outcome::NeedsRoom(200),
        Outcome::Late,
    ];
    [
        Response::Ran(outcomes),
        Response::Lost,
        Response::Imported,
        Response::Probed(Ok(())),
        Response::Probed(Err("why".into())),
    ]
}

fn line(name: &str, bytes: &[u8]) -> String {
    let digits: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{name}: {digits}\n")
}

fn frame(name: &str, body: Bytes) -> String {
    let mut bytes = BytesMut::new();
    peer::codec().encode(body, &mut bytes).unwrap();
    line(name, &bytes)
}

#[test]
fn formats_of_the_peer_protocol_are_unchanged() {
    let peers = Peers::new("ring", Some("password"), None);
    let mut text = line("proof", &peers.proof("side", &peer(), [b"one", b"two"]));
    for request in requests() {
        let request = RequestFrame {
            id: 200,
            deadline_ms: 1_000,
            request,
        };
        text += &frame("request", peer::encode(&request));
    }
    let responses = responses().map(|response| Some((200, response)));
    for response in responses.into_iter().chain([None]) {
        let clock = 1_000;
        text += &frame("response", peer::encode(&ResponseFrame { clock, response }));
    }

    let file = format!("../tests/formats/cache-{}-messages.txt", peer::VERSION);
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(file);
    if std::env::var_os("UPDATE").is_some() && !path.exists() {
        fs::write(&path, &text).unwrap();
    }
    let known = fs::read_to_string(path).expect("write the samples with UPDATE=1");
    assert_eq!(text, known, "increase `peer::VERSION`, and use UPDATE=1");
}
