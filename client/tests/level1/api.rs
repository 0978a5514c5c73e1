//! Properties of the public types that programs rely on, and that a private field can take away.

use std::fmt::Debug;

use lockring_client::*;

#[test]
fn public_types_are_send_sync_and_debug() {
    fn check<T: Send + Sync + Unpin + Debug>() {}

    check::<(Client, ClientBuilder, Admin<'_>, Tls, TlsBuilder)>();
    check::<(LockRequest, LockGuard, MultiGuard, Revocation)>();
    check::<(Leader, Observer, Events, EventsBuilder, Notice)>();
    check::<(RingView, RingSnapshot, RingTable, SlotGuard, SlotSet)>();
    check::<(Membership, MembershipBuilder, MembershipStates)>();
}

#[test]
fn errors_can_be_boxed_and_sent_to_other_threads() {
    fn check<T: std::error::Error + Send + Sync + 'static>() {}

    check::<Error>();
    check::<LostCause>();
    check::<LeftCause>();
    check::<NotServed>();
    check::<fence::Stale>();
    check::<wire::Invalid>();
}
