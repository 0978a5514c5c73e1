//! `lockring locks`

use clap::{Args, Subcommand};
use lockring_client::Client;
use lockring_client::wire::{self, LocksQuery};

use super::options::CallOptions;
use super::{duration, mode, print};

/// List locks with their holders and waiters
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
#[command(after_help = "\
Examples:
  lockring locks
  lockring locks --prefix db/ --json
  lockring locks show db/primary")]
pub(super) struct Locks {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    list: List,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the locks that are in use (default)
    List(List),
    /// Show the holders and the queue of a lock
    Show(Show),
}

#[derive(Debug, Args)]
struct List {
    /// List only locks whose names start with this prefix
    #[arg(long)]
    prefix: Option<String>,
    /// Maximum number of locks to list [default: all]
    #[arg(long, value_name = "N")]
    limit: Option<usize>,
    #[command(flatten)]
    options: CallOptions,
}

#[derive(Debug, Args)]
struct Show {
    /// Lock name
    name: String,
    #[command(flatten)]
    options: CallOptions,
}

/// Locks per request.
const PAGE_SIZE: usize = 1000;

impl Locks {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        match self.command {
            None => self.list.run().await,
            Some(Command::List(list)) => list.run().await,
            Some(Command::Show(show)) => show.run().await,
        }
    }
}

impl List {
    async fn run(self) -> anyhow::Result<()> {
        let limit = self.limit.unwrap_or(usize::MAX);
        // One more lock shows whether the list is complete.
        let mut locks = self
            .fetch(&self.options.client()?, limit.saturating_add(1))
            .await?;
        if locks.len() > limit {
            locks.truncate(limit);
            print::message("further locks were omitted; raise --limit, or use --prefix");
        }
        if self.options.json {
            return print::json(&locks);
        }

        let rows = locks.iter().map(|lock| {
            let holder = lock.holders.first();
            let text = |field: fn(&wire::Holder) -> String| holder.map(field).unwrap_or_default();
            // The row shows the first holder; `locks show` lists all of them.
            let more = match lock.holders_total {
                0 | 1 => String::new(),
                holders => format!(" +{}", holders - 1),
            };
            let mode = match lock.permits {
                Some(permits) => format!("{}/{}", permits.used, permits.total),
                None => text(|holder| mode::format(holder.mode)) + &more,
            };
            [
                lock.lock.to_string(),
                mode,
                text(|holder| holder.fence.to_string()),
                text(|holder| holder.owner.to_string()),
                text(|holder| holder.session.clone()),
                text(|holder| duration::format(holder.held_ms)),
                text(|holder| duration::format_lifetime(holder.expires_in_ms)),
                lock.queue_total.to_string(),
            ]
        });
        let titles = "LOCK  MODE  FENCE  OWNER  SESSION  HELD  EXPIRES IN  WAITING";
        print::table(titles, rows)?;

        for line in locks.iter().filter_map(describe_delay) {
            print::line(line)?;
        }
        Ok(())
    }

    async fn fetch(&self, client: &Client, limit: usize) -> anyhow::Result<Vec<wire::Lock>> {
        let mut locks = Vec::new();
        let mut after = None;
        loop {
            let rows = (limit - locks.len()).min(PAGE_SIZE);
            if rows == 0 {
                return Ok(locks);
            }
            let query = LocksQuery {
                prefix: self.prefix.clone(),
                after,
                limit: Some(u32::try_from(rows).expect("a page is small")),
                ..LocksQuery::default()
            };
            let page = client.list_locks(&query).await?;
            locks.extend(page.locks);
            after = page.next;
            if after.is_none() {
                return Ok(locks);
            }
        }
    }
}

impl Show {
    async fn run(self) -> anyhow::Result<()> {
        let lock = self.options.client()?.get_lock(&self.name).await?;
        print::omitted(lock.holders.len(), lock.holders_total, "holders");
        print::omitted(lock.queue.len(), lock.queue_total, "waiters");
        if self.options.json {
            return print::json(&lock);
        }

        if let Some(delayed) = describe_delay(&lock) {
            print::line(delayed)?;
        } else if lock.holders.is_empty() {
            print::line(format_args!("{} is free", lock.lock))?;
        }
        if !lock.holders.is_empty() {
            print::line(format_args!("{} is held by", lock.lock))?;
            print_holders(&lock.holders)?;
        }
        if let Some(permits) = lock.permits {
            print::line(format_args!("{permits} in use"))?;
        }
        if !lock.queue.is_empty() {
            print::line(format_args!("\n{} waiting", lock.queue_total))?;
            print_queue(&lock.queue)?;
        }
        Ok(())
    }
}

/// Describes until when a lock is delayed, and why. Returns `None` if the lock is not delayed.
fn describe_delay(lock: &wire::Lock) -> Option<String> {
    let time = crate::timestamp::format_until(lock.delayed_for_ms?);
    let cause = lock.delay_cause?;
    Some(format!("{} is delayed {time}: {cause}", lock.lock))
}

fn print_holders(holders: &[wire::Holder]) -> anyhow::Result<()> {
    let rows = holders.iter().map(|holder| {
        [
            mode::format_with_index(holder.mode, holder.index),
            holder.fence.to_string(),
            holder.owner.to_string(),
            holder.session.clone(),
            duration::format(holder.held_ms),
            duration::format_lifetime(holder.expires_in_ms),
            print::printable(holder.value.as_deref().unwrap_or_default()),
        ]
    });
    print::table("MODE  FENCE  OWNER  SESSION  HELD  EXPIRES IN  VALUE", rows)
}

fn print_queue(queue: &[wire::Waiter]) -> anyhow::Result<()> {
    let rows = queue.iter().zip(1..).map(|(waiter, position): (_, u32)| {
        [
            position.to_string(),
            mode::format(waiter.mode),
            waiter.owner.to_string(),
            waiter.session.clone(),
            duration::format(waiter.waited_ms),
            duration::format(waiter.ends_in_ms),
        ]
    });
    print::table("POSITION  MODE  OWNER  SESSION  WAITED  TIMES OUT IN", rows)
}
