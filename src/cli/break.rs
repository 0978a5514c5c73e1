//! `lockring break NAME`

use clap::Args;
use lockring_client::wire::{Fence, Reason};

use super::options::CallOptions;
use super::{duration, print};

/// Force-release a lock without waiting for its holders
///
/// Ends one lease, or all leases of the lock, immediately. The next waiter can acquire the lock
/// before the previous holders detect that they have lost it. Until they do, only the fencing token
/// protects against their writes. If you can afford to wait, use `lockring revoke`, which asks the
/// holders to release the lock first.
///
/// After a successful run of `lockring exec --once-per`, the lock is delayed until the next run is
/// due. A break without --fence shortens this delay to at most one minute, so that the job can run
/// again.
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  lockring break db/primary --fence 41 --reason 'node 7 hangs, see ticket 4711'

Exits with code 4 if the lease with that fencing token has already ended.")]
pub(super) struct Break {
    /// Lock name
    name: String,
    /// End only the lease with this fencing token, as shown by `lockring locks` [default: all]
    ///
    /// Without this option, the command also ends a lease that was granted after you looked.
    #[arg(long, value_name = "N")]
    fence: Option<u64>,
    /// Reason to send to the holders and record in the history
    #[arg(long, value_parser = Reason::parse)]
    reason: Reason,
    #[command(flatten)]
    options: CallOptions,
}

impl Break {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let client = self.options.client()?;
        let (admin, reason) = (client.admin(), self.reason.as_str());
        let broken = match self.fence.map(Fence::claimed) {
            Some(fence) => admin.break_lease(&self.name, fence, reason).await?,
            None => admin.break_lock(&self.name, reason).await?,
        };
        if self.options.json {
            return print::json(&broken);
        }

        let name = self.name;
        let summary = match broken.leases {
            0 => format!("{name} was not held"),
            1 => format!("ended 1 lease of {name}"),
            leases => format!("ended {leases} leases of {name}"),
        };
        if broken.leases > 0 {
            warn_of_overlap();
        }

        // The break has already succeeded, so ignore errors from this read. For example, the access
        // token may lack permission to read locks.
        let lock = client.get_lock(&name).await.ok();
        match lock.and_then(|lock| lock.delayed_for_ms) {
            Some(ms) => {
                let time = duration::format(ms);
                print::line(format_args!("{summary}; it stays delayed for {time}"))
            }
            None => print::line(summary),
        }
    }
}

/// Warns that the previous holders may still be using locks whose leases an operator has just
/// ended.
pub(super) fn warn_of_overlap() {
    print::message(
        "The previous holders may still use their locks until they detect the loss, even after \
         other clients have acquired the locks. To avoid this overlap, use `lockring revoke`.",
    );
}
