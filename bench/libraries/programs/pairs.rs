//! Takes and releases the locks that standard input names; see `../README.md`.

use std::env::var;
use std::time::{Duration, Instant};

use anyhow::Result;
use lockring_client::Client;
use rslock::LockManager;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    match var("REDIS_PORT") {
        Ok(port) => with_rslock(&port).await,
        Err(_) => with_lockring().await,
    }
}

async fn with_lockring() -> Result<()> {
    let client = Client::from_env()?;
    serve(async |line| {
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

async fn with_rslock(port: &str) -> Result<()> {
    let token = var("LOCKRING_TOKEN")?;
    let locks = LockManager::new(vec![format!("rediss://:{token}@127.0.0.1:{port}")]);
    serve(async |name| {
        let lock = locks.lock(name, Duration::from_secs(10)).await?;
        locks.unlock(&lock).await;
        Ok(0)
    })
    .await
}

async fn serve(pair: impl AsyncFn(&str) -> Result<u64>) -> Result<()> {
    for line in std::io::stdin().lines() {
        let begun = Instant::now();
        match pair(&line?).await {
            Ok(fence) => println!("{fence} {}", begun.elapsed().as_secs_f64()),
            Err(error) => println!("error {error}"),
        }
    }
    Ok(())
}
