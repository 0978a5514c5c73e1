//! `lockring why NAME`

use clap::Args;
use lockring_client::wire::{Fence, WhyQuery};

use super::options::CallOptions;
use super::print;

/// Explain why a lock was lost
///
/// Finds the most recent lease that its holder lost. Reports why the lease ended, when it was last
/// renewed, whether the cluster had a leader at the time, and who acquired the lock next.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lockring why reports/nightly
  lockring why reports/nightly --owner 'worker-7/*'
  lockring why reports/nightly --fence 8172372361234")]
pub(super) struct Why {
    /// Lock name
    name: String,
    /// Explain the lease with this fencing token
    #[arg(long)]
    fence: Option<u64>,
    /// Consider only leases of this owner; a trailing `*` matches any suffix
    #[arg(long)]
    owner: Option<String>,
    #[command(flatten)]
    options: CallOptions,
}

impl Why {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let query = WhyQuery {
            fence: self.fence.map(Fence::claimed),
            owner: self.owner,
            consistency: None,
        };
        let why = self
            .options
            .client()?
            .admin()
            .explain_loss(&self.name, &query)
            .await?;
        if self.options.json {
            print::json(&why)
        } else {
            // The first sentence states the cause, and the details are indented below it.
            print::line(
                Vec::from_iter(why.explanation.iter().map(|s| print::printable(s))).join("\n  "),
            )
        }
    }
}
