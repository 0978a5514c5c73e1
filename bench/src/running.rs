//! The running cluster of any system, so that the systems can take turns at each workload.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::future::LocalBoxFuture;
use lockring_load::Figures;
use tokio::time::{sleep, timeout};

use crate::servers::Servers;
use crate::systems::{Cluster, Etcd, Handler, Lockring, Redis, RedisProtocol, System, ZooKeeper};
use crate::workload::{Scale, Workload};

/// The pause before a measurement, in which the previous system finishes its background work.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// Timeout for one workload. No workload should take this long.
const TIMEOUT: Duration = Duration::from_secs(900);

/// A cluster and its servers. Dropping it kills the servers and deletes their data.
pub(crate) trait Running {
    fn run(&mut self, workload: Workload, scale: Scale) -> LocalBoxFuture<'_, Result<Figures>>;
}

impl<C: Cluster> Running for (C, Servers) {
    fn run(&mut self, workload: Workload, scale: Scale) -> LocalBoxFuture<'_, Result<Figures>> {
        let (cluster, servers) = self;
        Box::pin(async move {
            // The file system frees the blocks of deleted files asynchronously. That can delay
            // every fsync on the disk by 40 ms, which is enough to determine a p99 latency.
            rustix::fs::sync();
            sleep(scale.measured.min(SETTLE_TIME)).await;

            let measured = timeout(TIMEOUT, workload.run(cluster, servers, scale));
            tokio::select! {
                figures = measured => {
                    figures.with_context(|| format!("timed out after {TIMEOUT:?}"))?
                }
                error = cluster.background_load() => Err(error),
            }
        })
    }
}

/// Starts a cluster that is ready for `workload`.
pub(crate) async fn start(
    system: System,
    workload: Workload,
    scale: Scale,
    data: &Path,
) -> Result<Box<dyn Running>> {
    let servers = Servers::new(data, workload.round_trip())?;
    let mut running = match system {
        System::Lockring => start_servers::<Lockring>(servers).await,
        System::Etcd => start_servers::<Etcd>(servers).await,
        System::ZooKeeper => start_servers::<ZooKeeper>(servers).await,
        System::Redlock => start_servers::<Redis<3>>(servers).await,
        System::Redis => start_servers::<Redis<1>>(servers).await,
        System::RedisProtocol => start_servers::<RedisProtocol>(servers).await,
        System::Handler => start_servers::<Handler>(servers).await,
    }?;

    if workload.needs_warm_up() {
        let scale = Scale {
            measured: scale.warm_up,
            ..scale
        };
        let figures = running.run(Workload::Clients256, scale).await;
        eprintln!(
            "  warm-up, {}: {}",
            system.name(),
            figures.context("warm-up")?
        );
    }
    Ok(running)
}

async fn start_servers<C: Cluster + 'static>(mut servers: Servers) -> Result<Box<dyn Running>> {
    let cluster = C::start(&mut servers).await?;
    servers.wait_until(async || cluster.leader().await).await?;
    Ok(Box::new((cluster, servers)))
}
