//! The fuzz target for JSON request bodies. See `tests/fuzz`.

use lockring_client::wire;

use super::body::parse;
use super::extract::NoFields;

/// Parses `input` as each of the request body types below.
pub fn body(input: &[u8]) {
    let _ = parse::<NoFields>(input);
    let _ = parse::<wire::Acquire>(input);
    let _ = parse::<wire::AcquireAll>(input);
    let _ = parse::<wire::AddNode>(input);
    let _ = parse::<wire::Batch>(input);
    let _ = parse::<wire::Break>(input);
    let _ = parse::<wire::ChangeSlots>(input);
    let _ = parse::<wire::ConfirmSlots>(input);
    let _ = parse::<wire::DrainMember>(input);
    let _ = parse::<wire::InitCluster>(input);
    let _ = parse::<wire::JoinRing>(input);
    let _ = parse::<wire::LeaseCheck>(input);
    let _ = parse::<wire::OpenSession>(input);
    let _ = parse::<wire::Release>(input);
    let _ = parse::<wire::RenewSessions>(input);
    let _ = parse::<wire::Revoke>(input);
    let _ = parse::<wire::SetValue>(input);
    let _ = parse::<wire::TransferLeader>(input);
}

#[test]
fn corpus_and_its_mutations_are_read() {
    crate::replay::replay("tests/fuzz/corpus/body", 3_000, body);
}
