//! Sets of error codes for the OpenAPI document.
//!
//! Each handler lists the set of errors that it can return in the `responses` of its
//! `#[utoipa::path]` attribute. [`super::openapi`] adds the errors that are common to all
//! endpoints.

use std::collections::BTreeMap;

use lockring_client::wire::{self, ErrorCode};
use utoipa::IntoResponses;
use utoipa::openapi::{Content, Ref, RefOr, Response};

pub(super) type Responses = BTreeMap<String, RefOr<Response>>;

/// Defines a type for each entry of the form `SetName: Code Code …;`. The type documents one
/// response for each HTTP status of the listed codes.
macro_rules! errors {
    ($($set:ident: $($code:ident)+;)+) => {$(
        pub(super) struct $set;

        impl IntoResponses for $set {
            fn responses() -> Responses {
                let mut responses = Responses::new();
                $(add(&mut responses, ErrorCode::$code);)+
                responses
            }
        }
    )+};
}

errors! {
    ReadErrors: Unready;
    SessionReadErrors: SessionGone Unready;
    LeaseReadErrors: FenceStale Unready;
    WriteErrors: Unready Indeterminate;
    OperatorErrors: FenceStale UpgradeIncomplete Unready Indeterminate;
    SessionWriteErrors: SessionGone Unready Indeterminate;
    CloseErrors: SessionGone NotFound Unready Indeterminate;
    AcquireErrors: Held ModeConflict Delayed WaitTimeout LeaseEnded Superseded Revoked SessionGone
        UpgradeIncomplete Unready Indeterminate;
    AcquireAllErrors: Held ModeConflict Delayed LeaseEnded SessionGone UpgradeIncomplete Unready
        Indeterminate;
    AcquireAnyErrors: Held ModeConflict Delayed WaitTimeout LeaseEnded SessionGone UpgradeIncomplete
        Unready Indeterminate;
    CheckpointReadErrors: NotFound Unready;
    CheckpointWriteErrors: FenceStale VersionStale UpgradeIncomplete Unready Indeterminate;
    CheckpointDeleteErrors: VersionStale UpgradeIncomplete Unready Indeterminate;
    ReleaseErrors: FenceStale VersionStale SessionGone UpgradeIncomplete Unready Indeterminate;
    LeaseWriteErrors: FenceStale SessionGone Unready Indeterminate;
    ClusterChangeErrors: NotFound Unready Indeterminate;
    MemberChangeErrors: NotFound FenceStale Unready Indeterminate;
    JoinRingErrors: Held SessionGone Unready Indeterminate;
    SlotChangeErrors: NotFound SessionGone FenceStale Unready Indeterminate;
}

/// Adds an error code to the documented responses. Codes with the same HTTP status share one
/// response.
pub(super) fn add(responses: &mut Responses, code: ErrorCode) {
    let line = format!("`{code}`: {}", code.title());
    let status = code.status().to_string();
    match responses.get_mut(&status) {
        Some(RefOr::T(response)) => response.description += &format!("; {line}"),
        _ => {
            let mut response = Response::new(line);
            let schema = Ref::from_schema_name("Problem");
            let content = RefOr::T(Content::new(Some(schema)));
            response
                .content
                .insert(wire::CONTENT_TYPE.to_owned(), content);
            responses.insert(status, RefOr::T(response));
        }
    }
}
