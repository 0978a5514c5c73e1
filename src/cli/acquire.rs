//! `lockring acquire NAME...`

use std::time::Duration;

use clap::Args;
use lockring_client::wire::{self, AcquireAny, AnyOf, LockName, Owner, SessionId, Want, Wants};

use super::any::{AnyOptions, NONE_AVAILABLE};
use super::exit::Exit;
use super::mode::{self, ModeOptions};
use super::options::CallOptions;
use super::suggestion::Suggestion;
use super::waiting::{WaitReport, interruptible};
use super::{duration, print};

/// Acquire one or more locks
///
/// Without --session, a new session is opened for the lock. The session expires after --ttl unless
/// you renew it with `lockring session renew`.
///
/// If you specify multiple locks, they are acquired atomically: either all of them are granted, or
/// none. To acquire only one lock of a list, use --any.
///
/// To hold a lock while a command runs, use `lockring exec` instead, which renews the session
/// automatically.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lockring acquire deploy --ttl 5m
  lockring acquire deploy --wait 30s --json
  lockring acquire staging --no-expiry --owner anna
  lockring acquire --any staging/1,staging/2 --ttl 2h --wait 10m --json

  # Safe to run again: a second run takes over the lease of the first
  lockring acquire deploy/staging --owner pipeline-4711 --reclaim --ttl 2h --wait 30m

  # Hold multiple locks in one session
  session=$(lockring session open --ttl 1m --json | jq -r .session)
  lockring acquire accounts/7 accounts/9 --session $session
  lockring acquire catalogue --session $session --shared
  lockring acquire licences --session $session --permits 2/10

Exits with code 3 if the lock is held by another client.")]
pub(super) struct Acquire {
    /// Lock name; multiple names require --session
    #[arg(
        value_name = "NAME",
        required_unless_present = "list",
        conflicts_with = "list"
    )]
    names: Vec<String>,
    #[command(flatten)]
    any: AnyOptions,
    #[command(flatten)]
    mode: ModeOptions,
    /// Acquire the lock in this existing session
    #[arg(long, value_name = "ID", value_parser = SessionId::parse)]
    session: Option<SessionId>,
    /// Time after which the lock expires unless it is renewed [default: set by the cluster]
    #[arg(long, value_parser = duration::parse, value_name = "TIME", conflicts_with = "session")]
    ttl: Option<Duration>,
    /// Hold the lock until it is released or broken
    #[arg(long, conflicts_with_all = ["session", "ttl"])]
    no_expiry: bool,
    /// Maximum time to wait in the queue if the lock is held
    #[arg(long, value_parser = duration::parse, value_name = "TIME", default_value = "0")]
    wait: Duration,
    /// Hold the lock for at most TIME, even if its session is renewed
    #[arg(long, value_parser = duration::parse, value_name = "TIME")]
    max_hold: Option<Duration>,
    /// Value to attach to the lease
    #[arg(long)]
    value: Option<String>,
    /// Owner name that other clients see
    #[arg(long, conflicts_with = "session", value_parser = Owner::parse)]
    owner: Option<Owner>,
    /// Take over the lease or the wait of an earlier --reclaim with the same --owner
    ///
    /// The new lease has a higher fencing token, and the previous holder may still be running. The
    /// earlier request must have used the same access token. You can release the lease with
    /// `lockring release --owner`.
    ///
    /// If two commands with the same owner run at the same time, either one can end up with the
    /// lock. Stop the earlier command first.
    #[arg(long, requires = "owner", conflicts_with_all = ["session", "shared", "permits", "list"])]
    reclaim: bool,
    #[command(flatten)]
    options: CallOptions,
}

impl Acquire {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        match &self.names[..] {
            [] => self.acquire_one(&self.any.names()).await,
            [name] => self.acquire_one(&[name]).await,
            _ => self.acquire_all().await,
        }
    }

    /// Acquires one of `names`.
    async fn acquire_one(&self, names: &[&str]) -> anyhow::Result<()> {
        let request = wire::Acquire {
            open: None,
            session: self.session,
            ttl_ms: self.ttl.map(duration::to_ms),
            no_expiry: self.no_expiry.then_some(true),
            owner: self.owner.clone(),
            mode: self.mode.in_request(),
            wait_ms: Some(duration::to_ms(self.wait)),
            max_hold_ms: self.max_hold.map(duration::to_ms),
            value: self.value.clone(),
            reclaim: self.reclaim.then_some(true),
        };

        let client = self.options.client()?;
        let acquire = async {
            if let [name] = names {
                return Ok(client.acquire_lock(name, &request).await?);
            }
            let request = AcquireAny::new(any_of(names)?, request);
            client.acquire_any_lock(&request).await.map_err(|error| {
                if error.is_held() {
                    anyhow::Error::from(error).context(NONE_AVAILABLE)
                } else {
                    error.into()
                }
            })
        };
        let report = WaitReport::for_any(names);
        // The outer error is an interruption by a signal, and the inner error is a failed request.
        let granted = interruptible(report.during(&client, self.wait, acquire)).await??;
        let name = granted.lock.as_str();
        let session = granted.session;
        let fence = granted.fence;
        let release = Suggestion::new("release", &self.options.endpoints);
        let release = match self.owner.as_ref().filter(|_| self.reclaim) {
            Some(owner) => release.option("owner", owner),
            None => release.option("session", session),
        };
        let advice = format!("To release it: {}", release.option("fence", fence).on(name));

        let printed = self.options.print(&granted, |granted| {
            let row = [
                name.to_owned(),
                mode::format_with_index(granted.mode, granted.index),
                fence.to_string(),
                session.to_string(),
                duration::format_lifetime(granted.expires_in_ms),
            ];
            print::table("LOCK  MODE  FENCE  SESSION  EXPIRES IN", [row])
        });
        let Err(error) = printed.and_then(|()| print::check_delivered()) else {
            if !self.options.json {
                print::message(advice);
            }
            return Ok(());
        };

        // Nobody has learned the ID of a new session, so nobody could release its lock. An existing
        // session or a reclaiming owner may have held the lock before, and may be using it.
        let is_new = self.session.is_none() && !self.reclaim;
        if is_new && client.close_session(session).await.is_ok() {
            anyhow::bail!("{error:#}; {name} was released again");
        }
        anyhow::bail!(
            "{error:#}; session {} still holds {name}. {advice}",
            session.short()
        )
    }

    async fn acquire_all(self) -> anyhow::Result<()> {
        let Some(session) = self.session else {
            return Err(Exit::usage("acquiring multiple locks requires --session").into());
        };
        if self.value.is_some() {
            return Err(Exit::usage("--value can only be used with a single lock").into());
        }
        if !self.wait.is_zero() {
            let message = "--wait can only be used with a single lock; to wait for multiple locks, \
                           acquire them one at a time, sorted by name";
            return Err(Exit::usage(message).into());
        }

        let mode = self.mode.mode();
        let want = |lock: &String| {
            let lock = LockName::parse(lock)?;
            Ok(Want { lock, mode })
        };
        let locks = self
            .names
            .iter()
            .map(want)
            .collect::<Result<_, _>>()
            .and_then(Wants::parse)
            .map_err(|error| Exit::usage(format!("NAME {error}")))?;
        let request = wire::AcquireAll {
            session,
            locks,
            max_hold_ms: self.max_hold.map(duration::to_ms),
            open: None,
        };

        let granted = self.options.client()?.acquire_locks(&request).await?;
        self.options
            .print(&granted, |granted| {
                let rows = granted.leases.iter().map(|lease| {
                    let mode = mode::format_with_index(lease.mode, lease.index);
                    [lease.lock.to_string(), mode, lease.fence.to_string()]
                });
                print::table("LOCK  MODE  FENCE", rows)
            })
            .map_err(|error| anyhow::anyhow!("{error:#}; session {session} still holds the locks"))
    }
}

fn any_of(names: &[&str]) -> Result<AnyOf, Exit> {
    names
        .iter()
        .map(|name| LockName::parse(name))
        .collect::<Result<_, _>>()
        .and_then(AnyOf::parse)
        .map_err(|error| Exit::usage(format!("NAME {error}")))
}
