//! Troubleshooting hints for calls that failed because the cluster is unavailable.

use std::time::Duration;

use clap::{ArgMatches, FromArgMatches};
use lockring_client::Error;
use lockring_client::wire::ErrorCode;
use tokio::net::TcpStream;

use super::cluster::require_leader;
use super::options::Endpoints;

/// How long to wait for the status of the cluster. This is short, because the user has already
/// waited for the failed call.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

const NOT_RUNNING: &str = "Is the cluster running? Check --endpoints.";

const NOT_RUNNING_LOCALLY: &str =
    "Is the cluster running? Check --endpoints, or start a local one with `lockring dev`.";

const NO_LEADER: &str = "The nodes are reachable, but the cluster has no leader. Run `lockring \
                         cluster status` to see which nodes are down, and see \
                         docs/operations/troubleshooting.md.";

const NOT_IN_A_CLUSTER: &str = "The node that responded is not in a cluster. If this is a new \
                                cluster, create it with `lockring cluster init`.";

/// Returns the connection options of the invoked subcommand, or `None` if it does not have any.
pub(super) fn endpoints(mut matches: &ArgMatches) -> Option<Endpoints> {
    while let Some((_, subcommand)) = matches.subcommand() {
        matches = subcommand;
    }
    // `urls` is the clap ID of `--endpoints`. The lookup fails if the subcommand does not define
    // that option.
    if matches.try_contains_id("urls").is_err() {
        return None;
    }
    Endpoints::from_arg_matches(matches).ok()
}

/// Queries the cluster status to diagnose a failed call, and returns advice for the user. Returns
/// `None` if there is nothing to add to the error message.
pub(super) async fn hint(error: &Error, endpoints: &Endpoints) -> Option<&'static str> {
    let is_unready = error.code() == Some(ErrorCode::Unready);
    if !is_unready && !matches!(error, Error::NoAnswer { .. }) {
        return None;
    }
    let client = endpoints
        .client_with_timeouts(STATUS_TIMEOUT, STATUS_TIMEOUT)
        .ok()?;
    match client.admin().cluster().await {
        Ok(cluster) if cluster.nodes.is_empty() => Some(NOT_IN_A_CLUSTER),
        Ok(cluster) if require_leader(&cluster).is_err() => Some(NO_LEADER),
        Err(Error::NoAnswer { .. }) if is_default(endpoints) && !is_listening(endpoints).await => {
            Some(NOT_RUNNING_LOCALLY)
        }
        Err(Error::NoAnswer { .. }) => Some(NOT_RUNNING),
        Ok(_) | Err(_) => None,
    }
}

fn is_default(endpoints: &Endpoints) -> bool {
    endpoints
        .normalized()
        .iter()
        .eq(lockring_client::DEFAULT_ENDPOINTS.split(','))
}

/// Whether a process listens on any of the endpoints, even if it does not respond.
async fn is_listening(endpoints: &Endpoints) -> bool {
    for url in endpoints.normalized() {
        let address = url.trim_start_matches("http://");
        if TcpStream::connect(address).await.is_ok() {
            return true;
        }
    }
    false
}
