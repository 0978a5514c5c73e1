//! `lockring watch [PREFIX]`

use std::time::Duration;

use clap::Args;
use futures_util::StreamExt;
use lockring_client::{Client, Error, Events, LockName, Notice};
use serde_json::json;
use tokio::time::sleep;

use super::options::CallOptions;
use super::{event, print};

/// The delay before a retry. A server rejects requests immediately, for example after the access
/// token was removed, so retrying without a delay would be a busy loop.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Stream lock and session events
///
/// Prints each event once, in order, until interrupted. The stream resumes automatically after a
/// failover. If the cluster no longer retains some of the events, the command reports a gap.
///
/// Exits with code 5 if the cluster is replaced by a new one.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lockring watch
  lockring watch db/
  lockring watch db/ --json | jq -r 'select(.event == \"broken\") | .lock + \": \" + .reason'
  lockring watch --after 48211        # resume after a known event")]
pub(super) struct Watch {
    /// Show only locks whose names start with this prefix, and omit session events
    prefix: Option<String>,
    /// Start after the event with this ID [default: start with the next event]
    #[arg(long, value_name = "ID")]
    after: Option<String>,
    #[command(flatten)]
    options: CallOptions,
}

impl Watch {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let client = self.options.client()?;
        let mut events = self.subscribe(&client, self.after.as_deref()).await?;
        loop {
            while let Some(notice) = events.next().await {
                match notice {
                    Ok(notice) => self.print(&notice)?,
                    Err(error) => wait_before_retry(&client, error).await?,
                }
                print::stop_without_reader()?;
            }
            // Resubscribe even after a rejection, which can be temporary, for example while an
            // access token is being rotated.
            match self.subscribe(&client, events.last_id()).await {
                Ok(resumed) => events = resumed,
                Err(error) => wait_before_retry(&client, error).await?,
            }
        }
    }

    async fn subscribe(&self, client: &Client, after: Option<&str>) -> Result<Events, Error> {
        let mut events = client.events();
        if let Some(prefix) = &self.prefix {
            events = events.prefix(prefix);
        }
        if let Some(id) = after {
            events = events.after(id);
        }
        events.subscribe().await
    }

    fn print(&self, notice: &Notice) -> anyhow::Result<()> {
        match notice {
            Notice::Event(event) if self.options.json => print::json(event),
            Notice::Gap(gap) if self.options.json => print::json(&json!({ "gap": gap })),
            Notice::Gap(gap) => print::line(event::gap(gap)),
            Notice::Event(event) => {
                let [time, kind, fence, mode, owner, session, cause] = event::row(event);
                let lock = event.lock.as_ref().map_or("-", LockName::as_str);
                let lock = print::cell(lock, 20);
                let cause = print::cell(&cause, 0);
                let owner = format!("{} ({session})", print::cell(&owner, 0));
                let owner = owner.trim_start();
                let fence = match event.fence {
                    Some(_) => format!("fence {fence}"),
                    None => String::new(),
                };
                let text =
                    format!("{time}  {kind:<16}  {lock}  {fence:<19}  {mode:<9}  {owner}  {cause}");
                print::line(text.trim_end())
            }
            _ => Ok(()),
        }
    }
}

/// Prints an error, and waits for [`RETRY_DELAY`] before the caller retries. Returns the error if
/// the cluster was created anew, because the stream can then never resume.
async fn wait_before_retry(client: &Client, error: Error) -> Result<(), Error> {
    if client.is_cluster_replaced() {
        return Err(error);
    }
    print::message(format_args!("lockring: {error}; retrying"));
    sleep(RETRY_DELAY).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio::time::Instant;

    use super::super::options::Endpoints;
    use super::*;

    const FORBIDDEN: &str = r#"{"type": "", "title": "", "status": 403, "detail": "",
        "code": "forbidden", "certainty": "no_effect"}"#;

    /// Accepts a request, responds, and returns the time of the request.
    async fn respond(listener: &TcpListener, status: &str, body: &str) -> Instant {
        let (mut connection, _) = listener.accept().await.unwrap();
        let at = Instant::now();
        let mut request = Vec::new();
        while !request.ends_with(b"\r\n\r\n") {
            assert!(connection.read_buf(&mut request).await.unwrap() > 0);
        }
        let head = format!("HTTP/1.1 {status}\r\nlockring-revision: 1\r\n");
        let response = format!("{head}content-length: {}\r\n\r\n{body}", body.len());
        connection.write_all(response.as_bytes()).await.unwrap();
        at
    }

    #[tokio::test]
    async fn rejected_stream_is_retried_after_a_delay() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let endpoints = Endpoints {
            urls: vec![url],
            ..Endpoints::default()
        };
        let watch = Watch {
            prefix: None,
            after: None,
            options: CallOptions {
                json: false,
                endpoints,
            },
        };
        let server = async {
            // The first stream is accepted, and closes immediately.
            respond(&listener, "200 OK", "").await;
            let rejected = respond(&listener, "403 Forbidden", FORBIDDEN).await;
            respond(&listener, "403 Forbidden", FORBIDDEN).await - rejected
        };
        tokio::select! {
            ended = watch.run() => panic!("the command has ended: {ended:?}"),
            delay = server => assert!(delay >= RETRY_DELAY, "{delay:?}"),
        }
    }
}
