//! `lockring revoke NAME`

use std::time::Duration;

use clap::Args;
use lockring_client::Client;
use lockring_client::wire::{Fence, Reason};

use super::options::CallOptions;
use super::suggestion::Suggestion;
use super::{duration, print};

/// Ask the holders of a lock to release it
///
/// If a holder has not released the lock by the deadline (--within), the cluster ends its lease. A
/// command that runs under `lockring exec` receives SIGTERM immediately and is killed before the
/// deadline.
///
/// An unreachable holder may keep using the lock until its session would expire. The cluster
/// therefore does not end a lease before that time, even if the deadline is earlier. To end a lease
/// immediately, use `lockring break --fence`.
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  lockring revoke db/primary --fence 41 --reason 'maintenance of node 7' --within 1m

Exits with code 4 if the lease with that fencing token has already ended.")]
pub(super) struct Revoke {
    /// Lock name
    name: String,
    #[command(flatten)]
    request: RevokeRequest,
}

/// The options of a request to release a lock, or to resign as the leader of an election.
#[derive(Debug, Args)]
pub(super) struct RevokeRequest {
    /// Revoke only the lease with this fencing token [default: all leases]
    #[arg(long, value_name = "N")]
    fence: Option<u64>,
    /// Reason to send to the holder and record in the history
    #[arg(long, value_parser = Reason::parse)]
    reason: Reason,
    /// Time to allow for releasing the lock before the cluster ends the lease
    #[arg(long, value_parser = duration::parse, value_name = "TIME", default_value = "30s")]
    within: Duration,
    #[command(flatten)]
    options: CallOptions,
}

impl Revoke {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let Self { name, request } = self;
        let message = format!("asked the holders of {name} to release it");
        request
            .send(&name, &message, &format!("{name} was not held"))
            .await
    }
}

impl RevokeRequest {
    /// Sends the request, and prints `requested_message` with the time until the last lease ends,
    /// or `not_held_message` if there is no holder.
    pub(super) async fn send(
        self,
        name: &str,
        requested_message: &str,
        not_held_message: &str,
    ) -> anyhow::Result<()> {
        let client = self.options.client()?;
        let (admin, reason) = (client.admin(), self.reason.as_str());
        let revoking = match self.fence.map(Fence::claimed) {
            Some(fence) => admin.revoke_lease(name, fence, reason, self.within).await?,
            None => admin.revoke_lock(name, reason, self.within).await?,
        };

        if self.options.json {
            return print::json(&revoking);
        }
        if revoking.leases == 0 {
            return print::line(not_held_message);
        }

        let within = duration::format(revoking.deadline_in_ms);
        print::line(format_args!("{requested_message} within {within}"))?;
        if revoking.deadline_in_ms > duration::to_ms(self.within) {
            print::message(
                "The deadline is later than requested, because an unreachable holder may keep \
                 using the lock until then. `lockring break` ends a lease immediately, at the risk \
                 that two clients use the lock at the same time.",
            );
            for fence in self.revoked_leases(&client, name).await {
                let command = Suggestion::new("break", &self.options.endpoints);
                let command = command.option("fence", fence).option("reason", reason);
                print::message(format_args!("  {}", command.on(name)));
            }
        }
        if revoking.without_expiry > 0 {
            print::message(format_args!(
                "Leases without an expiry: {}. Their holders may not detect the revocation, and \
                 may keep using the lock after the next client has acquired it.",
                revoking.without_expiry
            ));
        }
        Ok(())
    }

    /// Returns the fencing tokens of the revoked leases, or none if the lock cannot be read.
    async fn revoked_leases(&self, client: &Client, name: &str) -> Vec<Fence> {
        if let Some(fence) = self.fence {
            return vec![Fence::claimed(fence)];
        }
        let lock = client.get_lock(name).await;
        let holders = lock.into_iter().flat_map(|lock| lock.holders);
        let revoked = holders.filter(|holder| holder.revoked.is_some());
        revoked.map(|holder| holder.fence).collect()
    }
}
