//! `lockring release NAME`

use clap::Args;
use lockring_client::wire::{self, Fence, Owner, SessionId};

use super::checkpoint::parse_text;
use super::options::CallOptions;
use super::print;

/// Release a lock
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lockring release deploy --session $session --fence 41
  lockring release deploy --owner pipeline-4711 --fence 41
  lockring release shards/7 --session $session --fence 41 --checkpoint 1700

Exits with code 4 if the lease had already ended. In that case, another client may have held the
lock in the meantime. With --checkpoint, code 4 can also mean that the quota for stored state is
full, and that the lock is still held.")]
pub(super) struct Release {
    /// Lock name
    name: String,
    /// Session that holds the lock
    #[arg(long, value_name = "ID", value_parser = SessionId::parse)]
    #[arg(required_unless_present = "owner")]
    session: Option<SessionId>,
    /// Owner of a lease that was acquired with `lockring acquire --reclaim`
    #[arg(long, value_parser = Owner::parse, conflicts_with = "session")]
    owner: Option<Owner>,
    /// Fencing token of the lease
    #[arg(long, value_name = "N")]
    fence: u64,
    /// Save this checkpoint in the same write; if that fails, the lock is not released
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    checkpoint: Option<String>,
    #[command(flatten)]
    options: CallOptions,
}

impl Release {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let text = self.checkpoint.as_deref().map(parse_text).transpose()?;
        let request = wire::Release {
            session: self.session,
            owner: self.owner,
            fence: Some(Fence::claimed(self.fence)),
            once_per_ms: None,
            checkpoint: text.map(|text| wire::CheckpointWrite {
                // The first rejection reveals the version.
                version: 0,
                text: Some(text),
                delete: None,
            }),
        };
        let client = self.options.client()?;
        client.release_lock(&self.name, &request).await?;
        let released = wire::Released {
            released: true,
            replayed: false,
        };
        let text = format!("released {}", self.name);
        self.options.print(&released, |_| print::line(text))
    }
}
