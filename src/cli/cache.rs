//! `lockring cache`

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use lockring_cache::{Config, ListenAddresses, Tls};
use lockring_client::text;
use lockring_core::{MemberName, RingName, Weight};
use serde::Serialize;

use super::exit::Exit;
use super::options::{Endpoints, read_secret};
use super::{duration, print};
use crate::config::is_pem_text;
use crate::server::{self, Logging, Shutdown, ShutdownReason};

/// Run a cache node that speaks the Redis protocol
///
/// Keys are sharded across the nodes of a cache. Clients can connect to any node and do not need to
/// support Redis Cluster. When a node joins or leaves, keys migrate to their new nodes.
///
/// Each node serves its clients on a single thread. To use more CPU cores, start more nodes.
///
/// Do not use the cache for locks, because entries can be evicted or lost. Use `lockring exec` or
/// the HTTP API instead.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lockring cache --member a --listen 10.0.0.1:6379 --password-file /etc/lockring/cache-password
  lockring cache --member b --listen 0.0.0.0:6379 --announce cache-b.internal --memory 4GiB \\
    --password-file /etc/lockring/cache-password
  lockring cache --member c --origin http://127.0.0.1:9000/values

To use TLS, create the certificates with `lockring cert`, and connect as follows:
  redis-cli --tls --cacert ca.pem -h 10.0.0.3

SIGTERM or SIGINT drains the node, which migrates its keys to the other nodes before it exits. A
second signal stops the node immediately.")]
pub(super) struct Cache {
    /// Name of the hash ring
    #[arg(long, value_name = "NAME", env = "LOCKRING_RING")]
    #[arg(default_value = "cache", value_parser = RingName::parse)]
    ring: RingName,
    /// Name of this node on the ring [default: host name]
    #[arg(long, value_name = "NAME", env = "LOCKRING_MEMBER")]
    member: Option<String>,
    /// This node's share of the keys relative to other nodes, from 1 to 16
    #[arg(long, default_value_t = 1, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=16))]
    weight: u16,
    /// Listen address for clients and other cache nodes
    #[arg(long, default_value = "127.0.0.1:6379", value_name = "ADDR:PORT")]
    listen: String,
    /// Listen address for /metrics, /readyz and /healthz [default: none]
    #[arg(long, value_name = "ADDR:PORT")]
    metrics: Option<String>,
    /// Address to advertise to the other cache nodes [default: --listen]
    #[arg(long, value_name = "HOST[:PORT]")]
    announce: Option<String>,
    /// Memory limit for cached entries, such as 512MiB
    ///
    /// The process uses more memory than this limit. For sizing advice, see
    /// docs/cache/deployment.md in the repository.
    #[arg(long, default_value = "256MiB", value_name = "SIZE", value_parser = parse_memory)]
    memory: u64,
    /// Time after which the other nodes take over the keys of a failed node
    ///
    /// Until then, reads of the failed node's keys return a cache miss, and writes fail.
    ///
    /// A node that is paused for longer than this time also loses its keys to the other nodes.
    /// Increase the time if your hosts can pause.
    #[arg(
        long,
        default_value = "3s",
        value_name = "TIME",
        env = "LOCKRING_CACHE_TTL"
    )]
    #[arg(value_parser = duration::parse)]
    ttl: Duration,
    /// Base URL for read-through caching; a miss is fetched with GET URL/KEY [default: none]
    #[arg(long, value_name = "URL")]
    origin: Option<String>,
    /// Password required by AUTH; must be the same on all cache nodes [default: none]
    ///
    /// Other local users can see the command line of a process, so prefer the environment variable.
    #[arg(long, env = "LOCKRING_CACHE_PASSWORD", hide_env_values = true)]
    password: Option<String>,
    /// Read the password from a file
    #[arg(long, value_name = "FILE", env = "LOCKRING_CACHE_PASSWORD_FILE")]
    #[arg(conflicts_with = "password")]
    password_file: Option<PathBuf>,
    /// TLS certificate of this node (PEM), valid for its announced host name or IP address
    ///
    /// With this option, clients and other cache nodes must connect with TLS. Enable TLS either on
    /// all cache nodes of a ring or on none. The --metrics address does not use TLS.
    #[arg(long, value_name = "FILE", env = "LOCKRING_CACHE_TLS_CERTIFICATE")]
    #[arg(requires_all = ["tls_key", "tls_ca"])]
    #[arg(hide_env_values = true, allow_hyphen_values = true)]
    tls_certificate: Option<PathBuf>,
    /// Private key of the TLS certificate (PEM)
    #[arg(long, value_name = "FILE", env = "LOCKRING_CACHE_TLS_KEY")]
    #[arg(
        requires = "tls_certificate",
        hide_env_values = true,
        allow_hyphen_values = true
    )]
    tls_key: Option<PathBuf>,
    /// CA certificate (PEM) used to verify the other cache nodes
    #[arg(long, value_name = "FILE", env = "LOCKRING_CACHE_TLS_CA")]
    #[arg(requires = "tls_certificate")]
    tls_ca: Option<PathBuf>,
    /// Host name for which the certificates of all cache nodes are valid [default: each node's
    /// announced host]
    #[arg(long, value_name = "NAME", env = "LOCKRING_CACHE_TLS_NAME")]
    #[arg(requires = "tls_certificate")]
    tls_name: Option<String>,
    /// Allow listening on a non-loopback address without a password
    #[arg(long, env = "LOCKRING_INSECURE")]
    insecure: bool,
    /// Print the listen addresses as JSON when the node is ready
    #[arg(long)]
    json: bool,
    /// Log level, optionally with a level for each module
    #[arg(long, value_name = "FILTER", env = "LOCKRING_LOG")]
    #[arg(default_value = "info")]
    log: String,
    /// Stop when standard input closes, which happens when the parent process exits
    #[arg(long, hide = true)]
    exit_with_parent: bool,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Serialize)]
struct ReadyMessage<'a> {
    ready: bool,
    member: &'a str,
    address: String,
    metrics: Option<String>,
    pid: u32,
}

/// The lowest accepted value of `--memory`.
const MEMORY_BYTES_MIN: u64 = 1 << 20;

impl Cache {
    pub(super) fn run(self) -> anyhow::Result<()> {
        let logging = Logging {
            filter: &self.log,
            ..Logging::default()
        };
        let _telemetry = server::start_logging(logging).map_err(Exit::usage)?;
        super::serve::enable_planted_bug()?;
        server::raise_open_file_limit();
        // Use a single worker thread. More threads would contend for the store's single mutex, and
        // glibc would retain freed values in a separate malloc arena for each thread.
        let runtime = server::runtime(1)?;
        let result = runtime.block_on(self.serve());
        runtime.shutdown_background();
        result
    }

    async fn serve(self) -> anyhow::Result<()> {
        let json = self.json;
        let shutdown = Shutdown::new(self.exit_with_parent);
        let config = self.config()?;
        let member = config.member.as_str().to_owned();

        let (shutdown_sender, shutdown_receiver) = tokio::sync::oneshot::channel();
        let drain = async {
            let (reason, signals) = shutdown.requested().await;
            tracing::info!(?reason, "draining");
            // The receiver lives as long as the node runs.
            let _ = shutdown_sender.send((reason, signals));
        };
        let stop_immediately = async {
            match shutdown_receiver.await {
                Ok((ShutdownReason::Signal, mut signals)) => signals.next().await,
                // The parent process has exited, so there is no point in draining.
                Ok((ShutdownReason::ParentExited, _)) => {}
                // The node is exiting without having been asked to drain. Never complete, so that
                // the `select!` below returns the node's own result.
                Err(_) => std::future::pending().await,
            }
        };

        let on_ready = |listening: &ListenAddresses| {
            // Keep serving even if standard output is closed.
            let _ = print_ready(&member, listening, json);
        };
        let node = lockring_cache::run(config, drain, on_ready);
        tokio::select! {
            // The text of a `ServeError` already includes the error that caused it. Keep only that
            // text and drop the `source()` chain, or the cause would be printed twice.
            result = node => result.map_err(anyhow::Error::msg),
            () = stop_immediately => anyhow::bail!("stopped without draining"),
        }
    }

    fn config(self) -> anyhow::Result<Config> {
        let member = self.member.unwrap_or_else(host_name);
        let invalid = |option: &str, error| Exit::usage(format!("{option} {error}"));

        let password = match &self.password_file {
            Some(path) => Some(read_secret(path, "password")?),
            None => self.password.as_deref().map(text::clean),
        };
        let tls = match (self.tls_certificate, self.tls_key, self.tls_ca) {
            (Some(certificate), Some(key), Some(ca)) => {
                if [&certificate, &key, &ca]
                    .into_iter()
                    .any(|path| is_pem_text(path))
                {
                    return Err(Exit::usage("the TLS options take paths, not PEM text").into());
                }
                let tls = Tls::load(&certificate, &key, &ca).map_err(Exit::usage)?;
                Some(tls.with_shared_name(self.tls_name))
            }
            // clap ensures that either all three options are set or none is.
            _ => None,
        };

        Ok(Config {
            client: self.endpoints.client()?,
            ring: self.ring,
            member: MemberName::parse(&member).map_err(|error| invalid("--member", error))?,
            weight: Weight::parse(self.weight.into())
                .map_err(|error| invalid("--weight", error))?,
            ttl: self.ttl,
            listen: self.listen,
            metrics: self.metrics,
            announce: self.announce,
            memory: self.memory,
            password,
            tls,
            insecure: self.insecure,
            origin: self.origin,
        })
    }
}

fn host_name() -> String {
    let name = rustix::system::uname();
    name.nodename().to_string_lossy().into_owned()
}

fn print_ready(member: &str, listening: &ListenAddresses, json: bool) -> anyhow::Result<()> {
    let address = listening.clients.to_string();
    if json {
        return print::json(&ReadyMessage {
            ready: true,
            member,
            address,
            metrics: listening.metrics.map(|address| address.to_string()),
            pid: std::process::id(),
        });
    }
    print::line(format_args!(
        "cache node {member} is ready at redis://{address}"
    ))
}

/// Parses a memory limit such as `64MiB` or `2000000`.
fn parse_memory(text: &str) -> Result<u64, String> {
    let digits = text.trim_end_matches(|c: char| !c.is_ascii_digit());
    let unit: u64 = match &text[digits.len()..] {
        "" | "B" => 1,
        "KiB" => 1 << 10,
        "MiB" => 1 << 20,
        "GiB" => 1 << 30,
        unit => {
            return Err(format!(
                "unknown unit {unit:?}, expected B, KiB, MiB or GiB"
            ));
        }
    };
    let number = digits.parse::<u64>().map_err(|error| error.to_string())?;
    number
        .checked_mul(unit)
        .filter(|bytes| *bytes >= MEMORY_BYTES_MIN)
        .ok_or_else(|| "must be at least 1MiB and less than 2^64 bytes".to_owned())
}

#[cfg(test)]
mod tests {
    use super::parse_memory;

    #[test]
    fn memory_limit_has_a_known_unit_and_a_minimum() {
        assert_eq!(parse_memory("64MiB"), Ok(64 << 20));
        assert_eq!(parse_memory("2000000"), Ok(2_000_000));
        for invalid in ["64MB", "1KiB", ""] {
            assert!(parse_memory(invalid).is_err(), "{invalid}");
        }
    }
}
