//! `lockring session`

use std::time::Duration;

use clap::{Args, Subcommand};
use lockring_client::wire::{self, OpenSession, Owner, SessionId, SessionsQuery};

use super::r#break::warn_of_overlap;
use super::exit::Exit;
use super::options::CallOptions;
use super::{duration, print};

/// Open, renew, inspect and close sessions
///
/// A session holds locks on behalf of one client. If the session is not renewed within its TTL, it
/// expires and its locks are released.
///
/// Keep the session ID secret, because anyone who knows the ID can use the session. Listings show
/// only the first 8 characters of each ID.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  session=$(lockring session open --ttl 1m --owner nightly --json | jq -r .session)
  lockring session renew $session
  lockring session list
  lockring session close $session
  lockring session close 7c9e1f2e --reason 'host was decommissioned'")]
pub(super) struct Session {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Open a session
    Open(Open),
    /// Renew a session, which restarts its TTL
    Renew(Id),
    /// Show a session, its leases and its queue positions
    Show(Id),
    /// List open sessions
    List(List),
    /// Close a session and release its locks, or terminate another client's session
    ///
    /// Terminating another client's session (--reason) frees its locks immediately, but that client
    /// may keep using them until it detects the loss. To avoid this overlap, use `lockring revoke`
    /// on each lock instead.
    Close(Close),
}

#[derive(Debug, Args)]
struct Open {
    /// Time after which the session expires unless it is renewed [default: set by the cluster]
    #[arg(long, value_parser = duration::parse, value_name = "TIME")]
    ttl: Option<Duration>,
    /// Keep the session open without renewals until it is closed
    #[arg(long, conflicts_with = "ttl")]
    no_expiry: bool,
    /// Owner name that other clients see
    #[arg(long, value_parser = Owner::parse)]
    owner: Option<Owner>,
    /// Keep a lock unavailable for TIME if this session loses the lock instead of releasing it
    #[arg(long, value_parser = duration::parse, value_name = "TIME")]
    lock_delay: Option<Duration>,
    #[command(flatten)]
    options: CallOptions,
}

#[derive(Debug, Args)]
struct Id {
    /// Session ID (32 hex characters)
    #[arg(value_parser = SessionId::parse)]
    id: SessionId,
    #[command(flatten)]
    options: CallOptions,
}

#[derive(Debug, Args)]
struct List {
    /// Show only sessions of this owner
    #[arg(long)]
    owner: Option<String>,
    #[command(flatten)]
    options: CallOptions,
}

#[derive(Debug, Args)]
struct Close {
    /// Session ID (32 hex characters) or, with --reason, the 8-character prefix shown in listings
    id: String,
    /// Terminate another client's session for this reason
    ///
    /// The session's locks are treated as lost rather than released, so their lock delay applies.
    /// The reason is sent to the client and recorded in the history.
    #[arg(long)]
    reason: Option<String>,
    #[command(flatten)]
    options: CallOptions,
}

/// Sessions per request.
const PAGE_SIZE: u32 = 1000;

impl Session {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        match self.command {
            Command::Open(open) => open.run().await,
            Command::Renew(id) => id.renew().await,
            Command::Show(id) => id.show().await,
            Command::List(list) => list.run().await,
            Command::Close(close) => close.run().await,
        }
    }
}

impl Open {
    async fn run(self) -> anyhow::Result<()> {
        let open = OpenSession {
            ttl_ms: self.ttl.map(duration::to_ms),
            no_expiry: self.no_expiry.then_some(true),
            owner: self.owner,
            lock_delay_ms: self.lock_delay.map(duration::to_ms),
        };
        let client = self.options.client()?;
        let opened = client.open_session(&open).await?;
        let printed = self.options.print(&opened, |opened| {
            let row = [
                opened.session.to_string(),
                duration::format_lifetime(opened.ttl_ms),
            ];
            print::table("SESSION  TTL", [row])
        });
        let delivered = printed.and_then(|()| print::check_delivered());
        if delivered.is_err() {
            // Nobody has learned the ID. If the request fails, the session holds no lock anyway.
            let _ = client.close_session(opened.session).await;
        }
        delivered
    }
}

impl Id {
    async fn renew(self) -> anyhow::Result<()> {
        let renewed = self.options.client()?.renew_session(self.id).await?;
        self.options.print(&renewed, |renewed| {
            let expires = duration::format_lifetime(renewed.expires_in_ms);
            print::line(format_args!("renewed, expires in {expires}"))?;
            for lease in &renewed.revoked {
                let lock = &lease.lock;
                let reason = &lease.reason;
                let ends = duration::format(lease.ends_in_ms);
                let text = format!("  {lock} was revoked ({reason}), ends in {ends}");
                print::line(text)?;
            }
            Ok(())
        })
    }

    async fn show(self) -> anyhow::Result<()> {
        let session = self.options.client()?.get_session(self.id).await?;
        print::omitted(session.leases.len(), session.leases_total, "leases");
        print::omitted(session.waits.len(), session.waits_total, "waits");
        if self.options.json {
            return print::json(&session);
        }

        let id = session.session;
        let owner = session.owner;
        let leases = session.leases_total;
        let ttl = duration::format_lifetime(session.ttl_ms);
        let expires = duration::format_lifetime(session.expires_in_ms);
        print::line(format_args!(
            "session     {id}\nowner       {owner}\nttl         {ttl}\nexpires in  {expires}\n\
             leases      {leases}"
        ))?;

        for lease in session.leases {
            let lock = lease.lock;
            let mode = lease.mode;
            let index = super::mode::index_suffix(lease.index);
            let fence = lease.fence;
            print::line(format_args!("  {lock}  {mode}{index}  fence {fence}"))?;
        }
        for wait in session.waits {
            let lock = wait.lock;
            let ahead = wait.position;
            let text = format!("  waiting for {lock}, {ahead} ahead in the queue");
            print::line(text)?;
        }
        Ok(())
    }
}

impl Close {
    async fn run(self) -> anyhow::Result<()> {
        let client = self.options.client()?;
        let closed = match &self.reason {
            Some(reason) => client.admin().end_session(&self.id, reason).await?,
            None => {
                let id = SessionId::parse(&self.id)
                    .map_err(|error| Exit::usage(format!("ID {error}")))?;
                client.close_session(id).await?
            }
        };

        // A node that has not been upgraded yet sends only the list.
        let released = closed.released.len().max(closed.released_total as usize);
        if self.reason.is_some() && !self.options.json && released > 0 {
            warn_of_overlap();
        }
        self.options.print(&closed, |_| {
            let text = format!("closed the session, released locks: {released}");
            print::line(text)
        })
    }
}

impl List {
    async fn run(self) -> anyhow::Result<()> {
        let client = self.options.client()?;
        let mut query = SessionsQuery {
            owner: self.owner,
            limit: Some(PAGE_SIZE),
            ..SessionsQuery::default()
        };
        let mut sessions = Vec::new();
        loop {
            let page = client.admin().list_sessions(&query).await?;
            sessions.extend(page.sessions);
            query.after = page.next;
            if query.after.is_none() {
                break;
            }
        }

        if self.options.json {
            return print::json(&sessions);
        }
        let rows = sessions.into_iter().map(|session: wire::SessionRow| {
            [
                session.session,
                session.owner.to_string(),
                duration::format_lifetime(session.ttl_ms),
                duration::format_lifetime(session.expires_in_ms),
                session.leases.to_string(),
            ]
        });
        print::table("SESSION  OWNER  TTL  EXPIRES IN  LEASES", rows)
    }
}
