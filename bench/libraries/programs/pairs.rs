//! Takes and releases locks as standard input says; see `../README.md`.

use std::cell::RefCell;
use std::collections::HashMap;
use std::env::var;
use std::time::{Duration, Instant};

use anyhow::Result;
use etcd_client::LockOptions;
use futures_util::future::try_join_all;
use lockring_client::Client;
use rslock::LockManager;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    match var("SYSTEM").as_deref() {
        Ok("etcd") => with_etcd(&var("ADDRESS")?).await,
        Ok("Redis") => with_rslock(&var("ADDRESS")?).await,
        _ => with_lockring().await,
    }
}

async fn with_lockring() -> Result<()> {
    let client = Client::from_env()?;
    serve(async |_, line| {
        let guard = match line.split_once(' ') {
            Some((name, owner)) => client.lock(name).owner(owner).await?,
            None => client.lock(line).await?,
        };
        let fence = guard.fence().number();
        guard.release().await?;
        Ok(fence)
    })
    .await
}

/// Each caller keeps its lease, which outlasts the benchmark and is never renewed.
async fn with_etcd(address: &str) -> Result<()> {
    let client = etcd_client::Client::connect([address], None).await?;
    let leases = RefCell::new(HashMap::new());
    serve(async |caller, name| {
        let known = leases.borrow().get(&caller).copied();
        let lease = match known {
            Some(lease) => lease,
            None => client.lease_client().grant(3_600, None).await?.id(),
        };
        leases.borrow_mut().insert(caller, lease);

        let mut locks = client.lock_client();
        let options = LockOptions::new().with_lease(lease);
        let lock = locks.lock(name, Some(options)).await?;
        locks.unlock(lock.key()).await?;
        Ok(0)
    })
    .await
}

async fn with_rslock(address: &str) -> Result<()> {
    let mut locks = LockManager::new(vec![format!("redis://{address}")]);
    locks.set_retry(u32::MAX, Duration::from_millis(2));
    serve(async |_, name| {
        let lock = locks.lock(name, Duration::from_secs(10)).await?;
        locks.unlock(&lock).await;
        Ok(0)
    })
    .await
}

async fn serve(pair: impl AsyncFn(usize, &str) -> Result<u64>) -> Result<()> {
    for line in std::io::stdin().lines() {
        let line = line?;
        let begun = Instant::now();
        let result = match line.split(' ').collect::<Vec<_>>()[..] {
            ["load", callers, locks, seconds] => {
                let end = begun + Duration::from_secs_f64(seconds.parse()?);
                load(&pair, callers.parse()?, locks.parse()?, end).await
            }
            _ => pair(0, &line).await,
        };
        match result {
            Ok(number) => println!("{number} {}", begun.elapsed().as_secs_f64()),
            Err(error) => println!("error {error}"),
        }
    }
    Ok(())
}

async fn load(
    pair: &impl AsyncFn(usize, &str) -> Result<u64>,
    callers: usize,
    locks: usize,
    end: Instant,
) -> Result<u64> {
    let run = async |caller| {
        let name = format!("load-{}", caller % locks);
        let mut count = 0;
        while Instant::now() < end {
            pair(caller, &name).await?;
            count += 1;
        }
        anyhow::Ok(count)
    };
    Ok(try_join_all((0..callers).map(run)).await?.iter().sum())
}
