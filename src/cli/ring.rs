//! `lockring ring`

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, Subcommand};
use lockring_client::wire::{self, DrainMember, LookupQuery, MemberName};
use lockring_client::{Client, RingSnapshot};
use lockring_core::SLOTS;

use super::exit::{Exit, REJECTED, UNAVAILABLE};
use super::options::CallOptions;
use super::print;
use super::suggestion::Suggestion;

/// Inspect hash rings and drain their members
///
/// A ring shards keys across its members, such as the nodes of a cache. Each key hashes to one of
/// 16384 slots, and each slot is served by at most one member at a time.
///
/// A ring exists as long as it has members. Every change to a ring increases its epoch.
///
/// A member is shown as `stalled` if the ring has been waiting 10s for that member to load or hand
/// off slots.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lockring ring show cache
  lockring ring lookup cache user:42
  lockring ring drain cache cache-1
  lockring ring watch cache --json")]
pub(super) struct Ring {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List rings
    List(CallOptions),
    /// Show a ring and its members
    Show(RingArgs),
    /// Find the member that serves a key
    ///
    /// Exits with code 4 if the ring has no members.
    Lookup(Lookup),
    /// Print a line whenever a ring changes
    Watch(RingArgs),
    /// Migrate a member's slots to the other members, then remove it from the ring
    Drain(Member),
}

#[derive(Debug, Args)]
struct RingArgs {
    /// Ring name
    ring: String,
    #[command(flatten)]
    options: CallOptions,
}

#[derive(Debug, Args)]
struct Lookup {
    /// Ring name
    ring: String,
    /// Key to look up
    key: String,
    #[command(flatten)]
    options: CallOptions,
}

#[derive(Debug, Args)]
struct Member {
    /// Ring name
    ring: String,
    /// Member name
    member: String,
    #[command(flatten)]
    options: CallOptions,
}

impl Ring {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        match self.command {
            Command::List(options) => list(&options).await,
            Command::Show(ring) => ring.show().await,
            Command::Lookup(lookup) => lookup.run().await,
            Command::Watch(ring) => ring.watch().await,
            Command::Drain(member) => member.drain().await,
        }
    }
}

async fn list(options: &CallOptions) -> anyhow::Result<()> {
    let list = options.client()?.list_rings().await?;
    options.print(&list, |list| {
        let row = |row: &wire::RingRow| [row.ring.to_string(), row.epoch.to_string()];
        print::table("RING  EPOCH", list.rings.iter().map(row))
    })
}

impl RingArgs {
    async fn show(self) -> anyhow::Result<()> {
        let ring = self.options.client()?.get_ring(&self.ring).await?;
        self.options.print(&ring, print_ring)
    }

    async fn watch(self) -> anyhow::Result<()> {
        let client = self.options.client()?;
        let view = client.follow_ring(&self.ring).await?;
        let mut snapshot = view.snapshot();
        loop {
            if self.options.json {
                print::json(&snapshot.to_wire())?;
            } else {
                print_change(&snapshot)?;
            }
            print::stop_without_reader()?;
            snapshot = tokio::select! {
                newer = view.newer_than(snapshot.epoch()) => newer,
                exit = wait_for_new_cluster(&client) => return Err(exit.into()),
            };
        }
    }
}

/// Completes when the cluster has been created anew, so that a view receives no more changes.
async fn wait_for_new_cluster(client: &Client) -> Exit {
    while !client.is_cluster_replaced() {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    Exit {
        code: UNAVAILABLE,
        message: "all endpoints now belong to a different cluster".to_owned(),
    }
}

fn print_change(snapshot: &RingSnapshot) -> anyhow::Result<()> {
    let epoch = snapshot.epoch();
    let members = snapshot
        .members
        .iter()
        .map(|row| format!("{} {} {}", row.member, format_state(row), row.slots))
        .collect::<Vec<_>>()
        .join(", ");
    let migrations: String = migrations(snapshot.table.moving())
        .into_iter()
        .map(|line| format!("  {line}"))
        .collect();
    print::line(format_args!("epoch {epoch}: {members}{migrations}"))
}

fn format_state(row: &wire::RingMember) -> String {
    format!("{}{}", row.state, if row.stalled { ",stalled" } else { "" })
}

fn member_name(member: &Option<MemberName>) -> &str {
    member.as_ref().map_or("no member", MemberName::as_str)
}

/// Returns one line for each pair of source and target member, with the number of migrating slots.
fn migrations(moving: &[wire::Moving]) -> Vec<String> {
    let mut slots = BTreeMap::new();
    for row in moving {
        let moved = usize::from(row.last - row.first) + 1;
        *slots
            .entry((member_name(&row.from), member_name(&row.to)))
            .or_insert(0) += moved;
    }
    let line = |((from, to), slots)| format!("{slots} slots moving from {from} to {to}");
    slots.into_iter().map(line).collect()
}

fn print_ring(ring: &wire::Ring) -> anyhow::Result<()> {
    let name = &ring.table.ring;
    let epoch = ring.table.epoch;
    if ring.members.is_empty() {
        return print::line(format_args!("ring {name} has no members"));
    }

    print::line(format_args!("ring {name}  epoch {epoch}"))?;
    let rows = ring.members.iter().map(|row| {
        let addresses: Vec<_> = row
            .addresses
            .iter()
            .map(|(name, address)| format!("{name}={address}"))
            .collect();
        [
            row.member.to_string(),
            format_state(row),
            row.slots.to_string(),
            format!("{:.1}%", f64::from(row.slots) * 100.0 / SLOTS as f64),
            row.weight.units().to_string(),
            row.session.clone(),
            addresses.join(" "),
        ]
    });
    print::table(
        "MEMBER  STATE  SLOTS  SHARE  WEIGHT  SESSION  ADDRESSES",
        rows,
    )?;

    for line in migrations(&ring.table.moving) {
        print::line(line)?;
    }
    Ok(())
}

impl Lookup {
    async fn run(self) -> anyhow::Result<()> {
        let lookup = LookupQuery {
            key: self.key,
            ..LookupQuery::default()
        };
        let client = self.options.client()?;
        let location = client.look_up(&self.ring, &lookup).await?;
        if location.member.is_none() && client.get_ring(&self.ring).await?.members.is_empty() {
            let message = format!(
                "ring {} has no members; see `lockring ring list`",
                self.ring
            );
            return Err(Exit {
                code: REJECTED,
                message,
            }
            .into());
        }

        self.options
            .print(&location, |location| match &location.next {
                None => print::line(member_name(&location.member)),
                next => print::line(format_args!(
                    "{}, moving to {}",
                    member_name(&location.member),
                    member_name(next)
                )),
            })
    }
}

impl Member {
    async fn drain(self) -> anyhow::Result<()> {
        let client = self.options.client()?;
        let changed = client
            .admin()
            .drain_member(&self.ring, &self.member, &DrainMember::default())
            .await?;
        let watch = Suggestion::new("ring watch", &self.options.endpoints).on(&self.ring);
        let text = format!(
            "draining, ring epoch {}; `{watch}` shows the progress",
            changed.epoch
        );
        self.options.print(&changed, |_| print::line(text))
    }
}
