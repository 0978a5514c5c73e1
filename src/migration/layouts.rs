//! The layouts of the types that format 5 stores.
//!
//! They describe commit `cfc4e2cb`, whose source code explains the fields. The layouts must not
//! follow changes to the current types.

use std::io;

use lockring_core::UNKNOWN_DIGEST;
use serde::{Deserialize, Serialize};

use super::shape::Shape::{self, Custom, Enum, List, Optional, Struct, Text, Tuple};
use super::shape::{Converter, UNIT};

/// Short, because most fields are numbers.
const N: Shape = Shape::Number;

// The Raft log and the metadata of a snapshot.

pub(super) const LOG_ENTRY: Shape = Struct(&[LOG_ID, Enum(&[UNIT, Custom(proposal), MEMBERSHIP])]);
pub(super) const SNAPSHOT_META: Shape = Struct(&[
    Optional(&LOG_ID),
    Struct(&[Optional(&LOG_ID), MEMBERSHIP]),
    Text,
]);

const LOG_ID: Shape = Struct(&[N, N]);
const MEMBERSHIP: Shape = Struct(&[List(&List(&N)), List(&Tuple(&[N, NODE]))]);
const NODE: Shape = Struct(&[
    Text,
    Text,
    N,
    Struct(&[N, N]),
    List(&Tuple(&[N, Struct(&[Text, Text])])),
]);

/// Converts an entry of the state machine, which the log stores as a string of bytes.
fn proposal(converter: &mut Converter<'_>) -> io::Result<()> {
    let mut entry = Converter::new(converter.read()?);
    entry.convert(Struct(&[STAMP, N, N, N, List(&COMMAND)]))?;
    converter.write(&entry.finish()?);
    Ok(())
}

// Commands.

const STAMP: Shape = Struct(&[N, N, N]);
const COMMAND: Shape = Struct(&[
    Optional(&Struct(&[N, N, N])),
    Optional(&Struct(&[N, N, N, N, N])),
    OP,
]);
const OP: Shape = Enum(&[
    NEW_SESSION,                                                             // Open
    Struct(&[List(&N)]),                                                     // Renew
    Struct(&[N, N]),                                                         // Close
    Struct(&[Enum(&[N, NEW_SESSION]), Text, MODE, N, Optional(&N), Text]),   // Acquire
    Struct(&[N, List(&Struct(&[Text, MODE])), Optional(&N)]),                // AcquireAll
    Struct(&[N, Text, N, N]),                                                // Abandon
    Struct(&[N, Text, N, N]),                                                // Release
    Struct(&[N, Text, N, Text]),                                             // SetValue
    Struct(&[Text, Text, N]),                                                // Revoke
    Struct(&[Text, Text]),                                                   // Break
    Struct(&[N, Text]),                                                      // EndSession
    RING_OP,                                                                 // Ring
    Struct(&[N, Text, N, List(&KEY_STEP), List(&Struct(&[Text, Text])), N]), // Keys
]);
const NEW_SESSION: Shape = Struct(&[N, N, Text, N, N]);
const MODE: Shape = Enum(&[UNIT, UNIT, Struct(&[N, N])]);
const RING_OP: Shape = Enum(&[
    Struct(&[Text, Text, N, N, ADDRESSES]), // Join
    Struct(&[Text, Text, Optional(&N)]),    // Drain
    MEMBER_SLOTS,                           // Take
    MEMBER_SLOTS,                           // Release
    Struct(&[Text, Text, N, N]),            // Confirm
]);
const ADDRESSES: Shape = List(&Tuple(&[Text, Text]));
const MEMBER_SLOTS: Shape = Struct(&[Text, Text, N, List(&Tuple(&[N, N])), N]);
const KEY_STEP: Shape = Struct(&[
    Text,
    Optional(&Struct(&[Optional(&N), N, N, N])),
    Optional(&KEY_CHANGE),
]);
const KEY_CHANGE: Shape = Enum(&[
    Struct(&[Optional(&N), Text, N]), // Set
    UNIT,                             // Release
    Struct(&[Text]),                  // Break
    N,                                // Extend
]);

// Outcomes.

pub(super) const OUTCOME: Shape = Enum(&[
    Struct(&[N, N, N]),                              // Opened
    List(&Tuple(&[N, Enum(&[N, N])])),               // Renewed
    Struct(&[List(&Tuple(&[Text, N]))]),             // Closed
    GRANT,                                           // Granted
    Struct(&[N, N, Optional(&N), List(&LEASE_ROW)]), // GrantedAll
    Struct(&[N, N, N, N, N]),                        // Queued
    N,                                               // Abandoned
    UNIT,                                            // Released
    UNIT,                                            // ValueSet
    Struct(&[N, N, N]),                              // Revoking
    Struct(&[N]),                                    // Broken
    Struct(&[N, N]),                                 // Ring
    REFUSAL,                                         // Refused
    UNIT,                                            // KeysChanged
]);
const GRANT: Shape = Struct(&[N, MODE, Optional(&N), N, N, Optional(&N)]);
const LEASE_ROW: Shape = Struct(&[Text, MODE, Optional(&N), N]);
pub(super) const REFUSAL: Shape = Enum(&[
    Struct(&[Text, List(&HOLDER), N]),       // Held
    Struct(&[Text, List(&HOLDER), N]),       // WaitTimeout
    Struct(&[Text, MODE]),                   // ModeConflict
    Struct(&[Text, N, N]),                   // Delayed
    Struct(&[N, N]),                         // SessionGone
    Struct(&[Optional(&N)]),                 // FenceStale
    Struct(&[LIMIT]),                        // Limit
    UNIT,                                    // RequestIdReused
    UNIT,                                    // StaleRequest
    Enum(&[UNIT, Struct(&[N]), UNIT, UNIT]), // Ring
    Struct(&[Text]),                         // KeyChanged
    Struct(&[Text, N]),                      // LeaseEnded
    Struct(&[Text]),                         // InvariantViolated
]);
const HOLDER: Shape = Struct(&[
    N,
    Text,
    MODE,
    Optional(&N),
    N,
    N,
    N,
    Optional(&N),
    Optional(&Text),
    Optional(&Text),
]);
const LIMIT: Shape = Enum(&[
    UNIT, UNIT, UNIT, UNIT, UNIT, UNIT, UNIT, UNIT, UNIT, UNIT, UNIT, N, N, N, N, N, N,
]);

// The event history.

pub(super) const GAPS: Shape = List(&Struct(&[N, N]));
pub(super) const EVENT: Shape = Struct(&[N, N, N, EVENT_DATA]);

const EVENT_DATA: Shape = Enum(&[
    Struct(&[N, Text]),                           // SessionOpened
    Struct(&[N, N, Optional(&Text)]),             // SessionEnded
    Struct(&[Text, GRANT, Text, N]),              // Granted
    LEASE_ENDED,                                  // LeaseEnded
    Struct(&[Text, N, N, Optional(&REFUSAL), N]), // WaitEnded
    Struct(&[Text, N, Text, N, Text, N]),         // RevokeRequested
    Struct(&[Text, N, Text, N, Optional(&Text)]), // ValueSet
    Struct(&[Text, N]),                           // Ring
]);
const LEASE_ENDED: Shape = Struct(&[
    Text,
    N,
    Text,
    MODE,
    Optional(&N),
    N,
    LEASE_END,
    Struct(&[N, N, N, Optional(&OUTAGE)]),
]);
const LEASE_END: Shape = Enum(&[
    UNIT,            // Released
    N,               // Session
    Struct(&[Text]), // EndedByOperator
    UNIT,            // MaxHold
    Struct(&[Text]), // Broken
    Struct(&[Text]), // Revoked
    UNIT,            // Replaced
]);
const OUTAGE: Shape = Struct(&[N, N, N, N]);

// The state machine.

/// The feature level, and the header of a snapshot. The last six fields are the numbers of rows in
/// [`TABLES`].
pub(super) const HEADER: Shape = Tuple(&[
    N,
    Struct(&[
        N,
        N,
        STAMP,
        List(&Tuple(&[N, OUTAGE])),
        Struct(&[N]),
        N,
        N,
        N,
        N,
        N,
        N,
        N,
        N,
    ]),
]);

/// The row of each table, in the order of the tables in a snapshot.
pub(super) const TABLES: [Shape; 6] = [
    Tuple(&[N, Struct(&[CALL_ID, N])]), // waiting requests
    RECORD,                             // outcomes
    Tuple(&[N, Struct(&[N, N])]),       // ended sessions
    Tuple(&[N, SESSION]),
    Tuple(&[Text, LOCK]),
    RING,
];

const CALL_ID: Shape = Struct(&[N, Custom(digest), N, N]);
const RECORD: Shape = Struct(&[CALL_ID, N, OUTCOME]);
const SESSION: Shape = Struct(&[Text, N, N, N, N, SESSION_STATE, Optional(&RECORD)]);
const SESSION_STATE: Shape = Enum(&[
    UNIT,                                        // Open
    Text,                                        // Waiting
    Text,                                        // Holding
    Struct(&[N, Optional(&Text), Optional(&N)]), // Ended
    Text,                                        // Key
]);
const LOCK: Shape = Enum(&[
    Custom(lease),
    Struct(&[
        List(&Custom(lease)),
        Struct(&[List(&WAITER)]),
        Optional(&Struct(&[N, N, N])),
    ]),
]);
const WAITER: Shape = Struct(&[
    N,
    N,
    N,
    N,
    N,
    Struct(&[MODE, Optional(&N), Optional(&Text)]),
]);
const RING: Shape = Struct(&[
    Text,
    N,
    N,
    List(&Tuple(&[N, MEMBER])),
    Struct(&[RUNS, RUNS, RUNS]),
    Optional(&N),
]);
const RUNS: Shape = List(&Tuple(&[N, N]));
const MEMBER: Shape = Struct(&[
    Text,
    N,
    N,
    N,
    N,
    ADDRESSES,
    Enum(&[UNIT, UNIT, Struct(&[Optional(&N)])]),
    Optional(&N),
    Enum(&[UNIT, N, UNIT]),
]);

/// Replaces the digest of a request. It was computed from the operation's encoding in format 5, so
/// a retry would not match it, and the operation is not stored.
fn digest(converter: &mut Converter<'_>) -> io::Result<()> {
    converter.read::<u64>()?;
    converter.write(&UNKNOWN_DIGEST);
    Ok(())
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
enum Mode {
    #[default]
    Exclusive,
    Shared,
    Permits {
        permits: u32,
        of: u32,
    },
}

/// A lease in format 6.
#[derive(Serialize)]
struct Lease {
    session: u128,
    fence: u64,
    since_plus_1: u64,
    extras: Option<Extras>,
}

#[derive(Default, PartialEq, Serialize)]
struct Extras {
    mode: Mode,
    index: Option<u16>,
    attachment: u64,
    hold_until: Option<u64>,
    value: Option<String>,
    revoked: Option<String>,
}

/// Converts a lease, whose fields format 6 has rearranged.
fn lease(converter: &mut Converter<'_>) -> io::Result<()> {
    let (session, fence, since, attachment, mode, rare): (_, _, u64, _, _, Option<_>) =
        converter.read()?;
    let (hold_until, value, revoked, index) = rare.unwrap_or((None, None, None, None));
    let extras = Extras {
        mode,
        index,
        attachment,
        hold_until,
        value,
        revoked,
    };
    converter.write(&Lease {
        session,
        fence,
        since_plus_1: since.saturating_add(1),
        extras: (extras != Extras::default()).then_some(extras),
    });
    Ok(())
}
