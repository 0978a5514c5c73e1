//! `lockring history [NAME]`

use clap::Args;
use lockring_client::wire::{Event, Gap, HistoryOrder, HistoryQuery};
use serde::Serialize;

use super::options::CallOptions;
use super::{event, print, timestamp};

/// Show the event history of one lock or of all locks
///
/// Lists each grant, release, expiry, revocation and break, with its time, owner, fencing token and
/// cause. Retention is limited by the `[history]` section of the node configuration.
///
/// Events are listed in chronological order. By default, the command shows the most recent events,
/// up to --limit. With --since or --after, it shows the earliest events from that point instead.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lockring history db/primary
  lockring history db/primary --after 48211 --limit 20
  lockring history --prefix db/ --since 2h
  lockring history --owner 'worker-7/*' --since '2026-11-24 03:00' --until '2026-11-24 03:30'
  lockring history db/primary --json | jq '.events[] | select(.event == \"expired\")'")]
pub(super) struct History {
    /// Lock name [default: all locks that the access token may read]
    name: Option<String>,
    /// Show only locks whose names start with this prefix
    #[arg(long, conflicts_with = "name")]
    prefix: Option<String>,
    /// Show only events of this owner; a trailing `*` matches any suffix
    #[arg(long)]
    owner: Option<String>,
    /// Show only events at or after this time, given as a UTC timestamp or an age such as 2h
    #[arg(long, value_name = "TIME", value_parser = timestamp::parse)]
    since: Option<u64>,
    /// Show only events before this time
    #[arg(long, value_name = "TIME", value_parser = timestamp::parse)]
    until: Option<u64>,
    /// Show only events after this revision
    #[arg(long, value_name = "REVISION")]
    after: Option<u64>,
    /// Maximum number of events to show
    #[arg(long, default_value_t = 1000, value_name = "N")]
    limit: usize,
    #[command(flatten)]
    options: CallOptions,
}

/// The command's output, collected from one or more pages of the history.
#[derive(Default, Serialize)]
struct Events {
    events: Vec<Event>,
    gaps: Vec<Gap>,
    /// The revision to pass to `--after` to continue, if there are more events.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<u64>,
    /// Whether earlier events were omitted because of the limit.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    has_earlier: bool,
}

/// Events per request.
const PAGE_SIZE: usize = 1000;

impl History {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let history = if self.after.is_some() || self.since.is_some() {
            self.fetch(HistoryOrder::OldestFirst, self.limit).await?
        } else {
            self.fetch_latest().await?
        };
        self.options.print(&history, print_table)?;

        if let Some(next) = history.next {
            print::message(format_args!(
                "more events are available; to show them, use --after {next}"
            ));
        }
        if history.has_earlier {
            print::message("earlier events were omitted; raise --limit, or use --since or --until");
        }
        Ok(())
    }

    /// Fetches the most recent events, and returns them in chronological order.
    async fn fetch_latest(&self) -> anyhow::Result<Events> {
        // Fetch one event more than the limit to find out whether earlier events exist.
        let wanted = self.limit.saturating_add(1);
        let mut history = self.fetch(HistoryOrder::NewestFirst, wanted).await?;
        history.has_earlier = history.events.len() > self.limit;
        history.next = None;
        history.events.truncate(self.limit);
        history.events.reverse();
        history.gaps.sort_by_key(|gap| gap.from);
        Ok(history)
    }

    async fn fetch(&self, order: HistoryOrder, limit: usize) -> anyhow::Result<Events> {
        let client = self.options.client()?;
        let mut history = Events::default();
        let mut after = self.after;
        loop {
            let rows = limit.saturating_sub(history.events.len()).min(PAGE_SIZE);
            if rows == 0 {
                return Ok(history);
            }

            let query = HistoryQuery {
                prefix: self.prefix.clone(),
                owner: self.owner.clone(),
                since_ms: self.since,
                until_ms: self.until,
                order: Some(order),
                after,
                limit: Some(u32::try_from(rows).expect("a page is small")),
                ..HistoryQuery::default()
            };
            let page = match &self.name {
                Some(name) => client.admin().lock_history(name, &query).await?,
                None => client.admin().search_history(&query).await?,
            };

            history.events.extend(page.events);
            for gap in page.gaps {
                // Multiple pages can report the same gap.
                if !history.gaps.contains(&gap) {
                    history.gaps.push(gap);
                }
            }

            after = page.next;
            history.next = after;
            if after.is_none() {
                return Ok(history);
            }
        }
    }
}

fn print_table(history: &Events) -> anyhow::Result<()> {
    let rows = history.events.iter().map(|event| {
        let [time, kind, fence, mode, owner, session, cause] = event::row(event);
        let lock = event
            .lock
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default();
        [time, kind, lock, fence, mode, owner, session, cause]
    });
    let titles = "TIME  EVENT  LOCK  FENCE  MODE  OWNER  SESSION  CAUSE";
    print::table(titles, rows)?;
    for gap in &history.gaps {
        print::message(event::gap(gap));
    }
    Ok(())
}
