//! `lockring election`

use std::time::Duration;

use clap::{Args, Subcommand};
use futures_util::TryStreamExt;
use lockring_client::{Leader, LockGuard};
use serde_json::json;

use super::exit::{Exit, REJECTED};
use super::options::CallOptions;
use super::revoke::RevokeRequest;
use super::waiting::WaitReport;
use super::{duration, print};
use crate::server::Signals;

/// The exit code of `election show` if there is no leader. It differs from the codes of all errors,
/// so that a script can distinguish a vacant election from an unavailable cluster.
const EXIT_NO_LEADER: u8 = 6;

/// Elect a leader, or find the current one
///
/// An election is an ordinary lock. The holder of the lock is the leader, and the value of its
/// lease is the leader's address or name.
///
/// To run a command only while this host is the leader, use `lockring exec --value`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lockring election campaign scheduler --value http://10.0.0.7:8080
  lockring election show scheduler --json | jq -r .value
  lockring election observe scheduler
  lockring election resign scheduler --reason 'node 7 is being drained'")]
pub(super) struct Election {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Campaign(Campaign),
    /// Show the current leader
    #[command(after_help = "\
Exit codes:
  0  there is a leader
  6  there is no leader")]
    Show(ElectionName),
    /// Print the current leader and every subsequent leader change
    Observe(ElectionName),
    /// Ask the leader to resign
    Resign(Resign),
}

#[derive(Debug, Args)]
struct ElectionName {
    /// Election name
    name: String,
    #[command(flatten)]
    options: CallOptions,
}

/// Become the leader, and remain the leader until interrupted or asked to resign
#[derive(Debug, Args)]
#[command(after_help = "\
Exit codes:
  0  resigned, or interrupted before being elected
  3  not elected within --wait
  4  leadership lost")]
struct Campaign {
    /// Election name
    name: String,
    /// Address or name of this candidate, which other clients see while it is the leader
    #[arg(long, default_value = "", hide_default_value = true)]
    value: String,
    /// Time after which an unreachable leader is replaced
    #[arg(long, value_parser = duration::parse, value_name = "TIME", default_value = "10s")]
    ttl: Duration,
    /// Maximum time to wait to be elected [default: no limit]
    #[arg(long, value_parser = duration::parse, value_name = "TIME")]
    wait: Option<Duration>,
    /// Owner name that other clients see
    #[arg(long)]
    owner: Option<String>,
    #[command(flatten)]
    options: CallOptions,
}

#[derive(Debug, Args)]
struct Resign {
    /// Election name
    name: String,
    #[command(flatten)]
    request: RevokeRequest,
}

impl Election {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        print::show_why_waiting();
        match self.command {
            Command::Campaign(campaign) => campaign.run().await,
            Command::Show(election) => election.show().await,
            Command::Observe(election) => election.observe().await,
            Command::Resign(Resign { name, request }) => {
                let message = format!("asked the leader of {name} to resign");
                request.send(&name, &message, "no leader").await
            }
        }
    }
}

impl ElectionName {
    async fn show(self) -> anyhow::Result<()> {
        let leader = self.options.client()?.leader(&self.name).await?;
        print_leader(leader.as_ref(), &self.options)?;
        match leader {
            Some(_) => Ok(()),
            None => Err(Exit::silent(EXIT_NO_LEADER).into()),
        }
    }

    async fn observe(self) -> anyhow::Result<()> {
        let client = self.options.client()?;
        let mut observer = client.observe(&self.name);
        while let Some(leader) = observer.try_next().await? {
            print_leader(leader.as_ref(), &self.options)?;
            print::stop_without_reader()?;
        }
        Ok(())
    }
}

fn print_leader(leader: Option<&Leader>, options: &CallOptions) -> anyhow::Result<()> {
    if options.json {
        let leader = leader.map(|leader| {
            json!({
                "session": leader.session,
                "owner": leader.owner,
                "value": leader.value,
                "fence": leader.fence,
            })
        });
        return print::json(&leader);
    }
    let Some(leader) = leader else {
        return print::line("no leader");
    };

    let owner = &leader.owner;
    let session = &leader.session;
    let fence = leader.fence;
    let value = print::printable(&leader.value);
    let text = format!("leader {owner} ({session})  fence {fence}  {value}");
    print::line(text)
}

impl Campaign {
    async fn run(self) -> anyhow::Result<()> {
        let mut signals = Signals::listen();
        let client = self.options.client()?;
        let wait = self.wait.unwrap_or(Duration::MAX);
        let mut campaign = client
            .campaign(&self.name, &self.value)
            .follow_events()
            .ttl(self.ttl)
            .wait(wait);
        if let Some(owner) = &self.owner {
            campaign = campaign.owner(owner);
        }

        let campaign = WaitReport::new(&self.name).during(&client, wait, campaign);
        tokio::select! {
            elected = campaign => self.lead(elected?, &mut signals).await,
            () = signals.next() => Ok(()),
        }
    }

    async fn lead(&self, leadership: LockGuard, signals: &mut Signals) -> anyhow::Result<()> {
        self.print_state("leads", &leadership)?;
        print::check_delivered()?;
        tokio::select! {
            cause = leadership.lost() => {
                let message = format!("lost leadership of {}: {cause}", self.name);
                return Err(Exit { code: REJECTED, message }.into());
            }
            revocation = leadership.revoke_requested() => {
                print::message(format_args!("asked to resign: {}", revocation.reason));
            }
            () = signals.next() => {}
        }
        self.print_state("resigns", &leadership)?;
        Ok(leadership.release().await?)
    }

    /// Prints `leads` or `resigns`; scripts rely on these words in the JSON.
    fn print_state(&self, state: &str, leadership: &LockGuard) -> anyhow::Result<()> {
        let election = &self.name;
        let fence = leadership.fence().number();
        if self.options.json {
            return print::json(&json!({
                "election": election,
                "state": state,
                "fence": fence,
            }));
        }
        print::line(format_args!("{state} {election}, fence {fence}"))
    }
}
