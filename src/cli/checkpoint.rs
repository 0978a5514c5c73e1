//! `lockring checkpoint`

use clap::{ArgAction, Args, Subcommand};
use lockring_client::wire::{self, CheckpointText, CheckpointsQuery, Fence, SessionId};
use lockring_client::{BootTime, Client};

use super::exit::{Exit, REJECTED};
use super::options::CallOptions;
use super::{duration, print};

/// Save, show, list and delete checkpoints
///
/// A checkpoint is a text of up to 4 KiB that the holder of an exclusive lock leaves for the next
/// holder, such as the offset up to which a shard has been processed. It outlives the lease.
///
/// `lockring exec` passes the checkpoint to its command in LOCKRING_CHECKPOINT, and `lockring
/// acquire --json` prints it.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # In a job that runs under `lockring exec`
  lockring checkpoint save -- \"$offset\"

  lockring checkpoint list --prefix shards/
  lockring checkpoint show shards/7
  lockring checkpoint delete shards/7")]
pub(super) struct Checkpoint {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Save the checkpoint of a lock that you hold
    ///
    /// Under `lockring exec`, no options are needed. If the command fails with code 5, the
    /// checkpoint may still be saved, but never after a later save has succeeded. If two saves on
    /// one host overlap, the text of the one that has begun later remains, and both succeed. Saves
    /// that are started at the same time have no order.
    ///
    /// Exits with code 4 if the lease has ended, or if the quota for stored state is full.
    // `-h` would match any text that starts with these characters.
    #[command(disable_help_flag = true)]
    Save(Save),
    /// Delete the checkpoint of a lock that you hold
    Clear(Holder),
    /// Print the checkpoint of a lock
    ///
    /// Exits with code 4 if the lock has no checkpoint.
    Show(Named),
    /// List checkpoints
    List(List),
    /// Delete the checkpoint of a lock as an operator, without holding the lock
    ///
    /// Exits with code 4 if the checkpoint changes while the command runs. A current holder is not
    /// notified, and can save a new checkpoint.
    Delete(Named),
}

#[derive(Debug, Args)]
struct Save {
    /// New checkpoint
    #[arg(allow_hyphen_values = true)]
    text: String,
    /// Print help
    #[arg(long, action = ArgAction::HelpLong)]
    help: Option<bool>,
    #[command(flatten)]
    holder: Holder,
}

/// The lease with which to write.
#[derive(Debug, Args)]
struct Holder {
    /// Lock name
    #[arg(
        long,
        value_name = "NAME",
        env = "LOCKRING_LOCK",
        hide_env_values = true
    )]
    lock: String,
    /// Session that holds the lock
    #[arg(long, value_name = "ID", value_parser = SessionId::parse)]
    #[arg(env = "LOCKRING_SESSION", hide_env_values = true)]
    session: SessionId,
    /// Fencing token of the lease
    #[arg(long, value_name = "N", env = "LOCKRING_FENCE", hide_env_values = true)]
    fence: u64,
    #[command(flatten)]
    options: CallOptions,
}

#[derive(Debug, Args)]
struct Named {
    /// Lock name
    name: String,
    #[command(flatten)]
    options: CallOptions,
}

#[derive(Debug, Args)]
struct List {
    /// List only the checkpoints of locks whose names start with this prefix
    #[arg(long)]
    prefix: Option<String>,
    /// Maximum number of checkpoints to list [default: all]
    #[arg(long, value_name = "N")]
    limit: Option<usize>,
    #[command(flatten)]
    options: CallOptions,
}

/// Checkpoints per request.
const PAGE_SIZE: u32 = 1000;
/// The number of characters of each text that a table shows.
const SHOWN_CHARACTERS_MAX: usize = 60;

impl Checkpoint {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        match self.command {
            Command::Save(save) => save.holder.write(Some(parse_text(&save.text)?)).await,
            Command::Clear(holder) => holder.write(None).await,
            Command::Show(named) => named.show().await,
            Command::List(list) => list.run().await,
            Command::Delete(named) => named.delete().await,
        }
    }
}

/// Validates a checkpoint. As a value parser of clap, this would print the text in its error.
pub(super) fn parse_text(text: &str) -> Result<CheckpointText, Exit> {
    let bytes = text.len();
    CheckpointText::parse(text)
        .map_err(|error| Exit::usage(format!("the checkpoint {error}, got {bytes} bytes")))
}

impl Holder {
    async fn write(self, text: Option<CheckpointText>) -> anyhow::Result<()> {
        let begun = tag_of_now();
        let inherited = |variable| std::env::var(variable).ok();
        if inherited("LOCKRING_FENCE") == Some(self.fence.to_string())
            && let Some(held) = inherited("LOCKRING_LOCK").filter(|held| *held != self.lock)
        {
            let lock = &self.lock;
            let message = format!(
                "the lease in the environment is on {held}; for {lock}, also give its --session \
                 and --fence"
            );
            return Err(Exit::usage(message).into());
        }

        let request = wire::SaveCheckpoint {
            session: self.session,
            fence: Fence::claimed(self.fence),
            // The first rejection reveals the version, without the permission to read.
            version: 0,
            delete: text.is_none().then_some(true),
            text,
            tag: Some(begun),
        };
        let client = self
            .options
            .endpoints
            .or_those_of_exec(self.session)
            .client()?;
        let is_newer = |tag| begun < tag && tag <= tag_of_now();
        let saved = client
            .save_checkpoint(&self.lock, &request, is_newer)
            .await?;
        // Standard output belongs to the job.
        self.options.print(&saved, |_| Ok(()))
    }
}

/// Returns the time in microseconds, on a clock that the processes of this host share.
///
/// Each boot of a host starts this clock at a different value. A tag from another host therefore
/// does not fall into the time for which this command runs, and cannot count as newer by mistake.
fn tag_of_now() -> u64 {
    let micros = BootTime::now().nanos() / 1_000;
    let mut host = std::fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    host.extend(rustix::system::uname().nodename().to_bytes());
    (u64::from(crc32c::crc32c(&host)) << 20) + micros
}

impl Named {
    async fn show(self) -> anyhow::Result<()> {
        let checkpoint = self.options.client()?.get_checkpoint(&self.name).await?;
        let checkpoint = checkpoint.ok_or_else(|| Exit {
            code: REJECTED,
            message: format!("{} has no checkpoint", self.name),
        })?;
        self.options
            .print(&checkpoint, |it| print::verbatim(it.text.as_str()))
    }

    async fn delete(self) -> anyhow::Result<()> {
        let client = self.options.client()?;
        // With a version, a request that arrives late cannot delete a newer checkpoint. No
        // checkpoint has the version 0, so the rejection reveals the current version.
        let deleted = match client.admin().delete_checkpoint(&self.name, Some(0)).await {
            Err(error) if let Some(version) = error.problem().and_then(|it| it.version) => {
                let admin = client.admin();
                admin.delete_checkpoint(&self.name, Some(version)).await?
            }
            result => result?,
        };
        self.options.print(&deleted, |result| {
            let name = &self.name;
            if result.deleted {
                print::line(format_args!("deleted the checkpoint of {name}"))
            } else {
                print::line(format_args!("{name} had no checkpoint"))
            }
        })
    }
}

impl List {
    async fn run(self) -> anyhow::Result<()> {
        let limit = self.limit.unwrap_or(usize::MAX);
        let mut checkpoints = self.fetch(&self.options.client()?, limit).await?;
        if checkpoints.len() > limit {
            checkpoints.truncate(limit);
            print::message("further checkpoints were omitted; raise --limit, or use --prefix");
        }

        self.options.print(&checkpoints, |checkpoints| {
            let rows = checkpoints.iter().map(|checkpoint| {
                [
                    checkpoint.lock.to_string(),
                    checkpoint.fence.to_string(),
                    duration::format(checkpoint.age_ms),
                    shortened(checkpoint.text.as_str()),
                ]
            });
            print::table("LOCK  FENCE  AGE  CHECKPOINT", rows)
        })
    }

    /// Returns all checkpoints, or at least one more than `limit`.
    async fn fetch(&self, client: &Client, limit: usize) -> anyhow::Result<Vec<wire::Checkpoint>> {
        let mut checkpoints = Vec::new();
        let mut query = CheckpointsQuery {
            prefix: self.prefix.clone(),
            limit: Some(PAGE_SIZE),
            ..CheckpointsQuery::default()
        };
        loop {
            let page = client.list_checkpoints(&query).await?;
            checkpoints.extend(page.checkpoints);
            query.after = page.next;
            if query.after.is_none() || checkpoints.len() > limit {
                return Ok(checkpoints);
            }
        }
    }
}

fn shortened(text: &str) -> String {
    match text.char_indices().nth(SHOWN_CHARACTERS_MAX) {
        Some((end, _)) => print::printable(&text[..end]) + "…",
        None => print::printable(text),
    }
}
