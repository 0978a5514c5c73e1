//! The `ring` workload, in which some clients join a ring as cache nodes do, and the remaining
//! clients only read the ring. The rules are in the submodules.
//!
//! A ring member keeps a session alive, reads the ring from random nodes, takes the slots that are
//! assigned to it, and releases the slots that migrate to other members. The member does not serve
//! real requests. Instead, it records which slots it would serve, and a rule detects any slot that
//! two members would have served at the same time. The rule assumes that a member stops serving as
//! soon as its session may have expired.

mod slots;
mod tables;

use std::collections::HashMap;
use std::time::Duration;

use lockring_client::wire::{TableParts, route};
use lockring_client::{MemberName, Method, SlotRange};
use rand::RngExt;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::checker::rule::Rule;
use crate::client::{self, Client, Outcome, Request, Session, select_fields};
use crate::history::Event;

pub(super) const RULES: [Rule; 3] = [tables::EPOCHS, tables::JOINS, slots::RULE];

/// The ring that all clients share.
const RING: &str = "jepsen-lite";
/// Only every 16th slot is recorded, to keep histories small. This still covers each migration
/// batch of 128 slots.
const SLOT_SAMPLE_STRIDE: u16 = 16;
/// The typical number of table reads before a long-lived member leaves.
const LONG_LIVED_STEPS: u64 = 60;
/// The typical number of table reads before a short-lived member leaves.
const SHORT_LIVED_STEPS: u64 = 12;
/// The number of table reads during which a draining member hands off its slots.
const DRAIN_STEPS: u64 = 20;

pub(super) async fn run(mut client: Client) {
    match client.number % 3 {
        2 => observe(&mut client).await,
        // Mix long-lived and short-lived members.
        0 => join_and_leave(&mut client, LONG_LIVED_STEPS).await,
        _ => join_and_leave(&mut client, SHORT_LIVED_STEPS).await,
    }
}

/// Creates the history event for a request to the ring. `f` is the function name to record.
fn draft(f: &str, session: Option<&Session>, sent: Value) -> Event {
    Event {
        value: Some(sent),
        ..client::draft(f, RING, session)
    }
}

async fn observe(client: &mut Client) {
    while client.is_running() {
        client.use_random_node();
        read_ring(client, None).await;
        client.think_briefly(2).await;
    }
}

/// The state of a client that has joined the ring.
struct Member {
    name: String,
    session: Session,
    /// The epoch of the latest slot table that the member has seen. The member ignores older
    /// tables.
    epoch: u64,
    /// The slots that the member has released, with the epoch of each slot at that time.
    ///
    /// A release request may take effect late, even if a later table still assigns the slot to this
    /// member. The member therefore serves such a slot only after taking it again, which gives the
    /// slot a new epoch.
    released: HashMap<u16, u64>,
}

/// The actions that a slot table requires of a member.
#[derive(Debug, Default, PartialEq, Eq)]
struct SlotPlan {
    epoch: u64,
    /// The slots that the member may serve.
    serves: Vec<u16>,
    /// The slots to take. Other members may still be serving some of them, and the cluster must
    /// ignore the request for those slots.
    takes: Vec<u16>,
    /// The slots to release, with their epochs.
    releases: Vec<(u16, u64)>,
}

impl Member {
    /// Returns the actions that the ring's table requires, or `None` if the member has already seen
    /// a newer table.
    fn plan(&self, ring: &Value) -> Option<SlotPlan> {
        let table = TableParts::deserialize(&ring["table"]).ok()?;
        (table.epoch >= self.epoch).then(|| plan(&table, &self.name, &self.released))
    }
}

/// The state of a slot from one member's point of view.
///
/// `is_owner` means that the table assigns the slot to the member, and `is_server` means that the
/// member currently serves the slot. The two differ while the slot is migrating.
#[derive(Clone, Copy, Default)]
struct SlotState {
    is_owner: bool,
    is_server: bool,
    epoch: u64,
}

/// Decides which slots `member` serves, takes and releases. `released` is the member's record of
/// released slots; see [`Member::released`].
fn plan(table: &TableParts, member: &str, released: &HashMap<u16, u64>) -> SlotPlan {
    let mut slots = vec![SlotState::default(); SlotRange::ALL.slots()];
    let is_member = |name: &Option<MemberName>| name.as_ref().is_some_and(|n| n.as_str() == member);
    let indexes = |first: u16, last: u16| usize::from(first)..=usize::from(last);

    for (first, last, owner) in &table.ranges {
        slots[indexes(*first, *last)].fill(SlotState {
            is_owner: is_member(owner),
            is_server: is_member(owner),
            epoch: 0,
        });
    }
    for row in &table.moving {
        for slot in &mut slots[indexes(row.first, row.last)] {
            slot.is_server = is_member(&row.from);
        }
    }
    for (first, last, epoch) in &table.epochs {
        for slot in &mut slots[indexes(*first, *last)] {
            slot.epoch = *epoch;
        }
    }

    let mut plan = SlotPlan {
        epoch: table.epoch,
        ..SlotPlan::default()
    };
    for (slot, state) in (0..).zip(slots) {
        let SlotState {
            is_owner,
            is_server,
            epoch,
        } = state;
        if is_owner && is_server && released.get(&slot) != Some(&epoch) {
            plan.serves.push(slot);
        } else if is_owner {
            plan.takes.push(slot);
        } else if is_server {
            plan.releases.push((slot, epoch));
        }
    }

    plan
}

/// Reads the ring. If `member` is given, returns the actions that the table requires of that
/// member.
async fn read_ring(client: &mut Client, member: Option<&Member>) -> Option<SlotPlan> {
    // Half of the reads request `stale` consistency.
    let consistency = if client.percent_chance(50) {
        "stale"
    } else {
        "linearizable"
    };
    let request = Request::get(format!("{}?consistency={consistency}", route::ring(RING)));
    let name = member.map(|member| &member.name);
    let sent = json!({"member": name, "consistency": consistency});
    let event = draft("ring", member.map(|member| &member.session), sent);

    let outcome = client
        .call(event, &request, |ring| {
            let mut value = json!({
                "epoch": ring["table"]["epoch"],
                "table": table_hash(&ring["table"]),
                "members": select_fields(&ring["members"], &["member", "session"]),
            });
            // If the table is outdated, record no `serves` field. The member then keeps serving the
            // slots of its previous table.
            if let Some(mut plan) = member.and_then(|member| member.plan(ring)) {
                plan.serves.retain(|slot| slot % SLOT_SAMPLE_STRIDE == 0);
                value["serves"] = json!(plan.serves);
            }
            Some(value)
        })
        .await;

    match outcome {
        Outcome::Done(response) => member?.plan(&response.body),
        Outcome::Refused(_) | Outcome::Unavailable => None,
    }
}

/// A hash of a table (FNV-1a of its JSON text).
fn table_hash(table: &Value) -> u64 {
    let add = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    let text = table.to_string();
    text.bytes().fold(0xcbf2_9ce4_8422_2325, add)
}

/// Repeatedly joins the ring, serves for between half and twice `steps` iterations, and leaves.
async fn join_and_leave(client: &mut Client, steps: u64) {
    let name = format!("m{}", client.number);
    while client.is_running() {
        let Some(session) = client.open(client.spec.ttl_ms).await else {
            return;
        };

        let event = draft("join", Some(&session), json!({"join": name}));
        let body = json!({"session": session.id});
        let request = Request {
            method: Method::Put,
            ..Request::post(route::ring_member(RING, &name), body)
        };
        let joined = client
            .call(event, &request, |body| {
                Some(json!({"epoch": body["epoch"]}))
            })
            .await;

        let mut member = Member {
            name: name.clone(),
            session,
            epoch: 0,
            released: HashMap::new(),
        };
        if let Outcome::Done(response) = joined {
            member.epoch = response.body["epoch"].as_u64().unwrap_or(0);
            let steps = client.rng.random_range(steps / 2..=steps * 2);
            if serve(client, &mut member, steps).await {
                leave(client, &mut member).await;
            }
        }

        client.close(&member.session).await;
        client.think().await;
    }
}

/// Reads the ring's table and takes and releases slots accordingly, for `steps` iterations. Returns
/// `false` if the session has ended.
async fn serve(client: &mut Client, member: &mut Member, steps: u64) -> bool {
    for _ in 0..steps {
        if !client.is_running() {
            break;
        }
        if !client.keep_alive(&mut member.session).await {
            return false;
        }
        client.use_random_node();
        if let Some(plan) = read_ring(client, Some(member)).await {
            member.epoch = plan.epoch;
            let released: Vec<u16> = plan.releases.iter().map(|(slot, _)| *slot).collect();
            member.released.extend(plan.releases);
            change_slots(client, member, "release", &released).await;
            change_slots(client, member, "take", &plan.takes).await;
        }
        client.think().await;
    }
    true
}

/// Sends a `take` or `release` request for `slots`, which must be sorted.
async fn change_slots(client: &mut Client, member: &Member, change: &str, slots: &[u16]) {
    if slots.is_empty() {
        return;
    }
    let ranges: Vec<_> = slots
        .chunk_by(|slot, next| slot + 1 == *next)
        .map(|run| (run[0], run[run.len() - 1]))
        .collect();
    let body = json!({"session": member.session.id, "epoch": member.epoch, "ranges": ranges});
    let path = format!("{}/{change}", route::ring_member(RING, &member.name));
    let sent = json!({"epoch": member.epoch});
    let event = draft(&format!("{change}-slots"), Some(&member.session), sent);
    let request = Request::post(path, body);
    client
        .call(event, &request, |body| {
            Some(json!({"epoch": body["epoch"], "slots": body["slots"]}))
        })
        .await;
}

/// Leaves the ring in one of three ways: by draining, by letting the session expire, or by closing
/// the session.
async fn leave(client: &mut Client, member: &mut Member) {
    match client.rng.random_range(0..3) {
        0 => {
            let path = route::ring_member(RING, &member.name) + "/drain";
            let event = draft("drain", Some(&member.session), Value::Null);
            let request = Request::post(path, json!({"session": member.session.id}));
            client.call(event, &request, |_| None).await;
            serve(client, member, DRAIN_STEPS).await;
        }
        1 => {
            let ttl = Duration::from_millis(client.spec.ttl_ms);
            client.sleep(ttl + ttl / 2).await;
            // This renewal is expected to fail, which records the expiry in the history.
            client.renew(&mut member.session).await;
        }
        // The caller closes the session.
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_serves_slots_that_it_has_taken_and_not_released() {
        let table = json!({
            "ring": "r",
            "epoch": 9,
            "ranges": [[0, 99, "a"], [100, 199, "b"], [200, 299, "a"], [300, 16383, null]],
            "moving": [
                {"first": 10, "last": 11, "from": "b", "to": "a"},
                {"first": 98, "last": 99, "from": null, "to": "a"},
                {"first": 100, "last": 101, "from": "a", "to": "b"},
            ],
            "epochs": [[0, 199, 5], [200, 16383, 6]],
        });
        let table = TableParts::deserialize(table).unwrap();
        // Since the release, slot 200 was taken again, but slot 201 was not.
        let plan = plan(&table, "a", &HashMap::from([(200, 5), (201, 6)]));
        let serves = [0..10, 12..98, 200..201, 202..300];
        assert_eq!(
            plan.serves,
            serves.into_iter().flatten().collect::<Vec<_>>()
        );
        assert_eq!(plan.takes, [10, 11, 98, 99, 201]);
        assert_eq!(plan.releases, [(100, 5), (101, 5)]);
    }
}
