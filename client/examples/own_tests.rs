//! Testing a service that uses locks, with a throw-away cluster.
//!
//! Run it with `cargo run -p lockring-client --features testing --example own_tests`. The program
//! `lockring` must be in the `PATH`, or `LOCKRING_PROGRAM` must name it. In your project, write a
//! function with `#[tokio::test]` instead of `main`.

use lockring_client::testing::TestCluster;
use lockring_client::{Client, Error};

/// A part of your service: only one process at a time may send an invoice. Returns whether this
/// process has sent it.
async fn send_invoice(client: &Client, invoice: &str) -> Result<bool, Error> {
    let guard = match client.try_lock(format!("invoices/{invoice}")).await {
        Err(error) if error.is_held() => return Ok(false),
        acquired => acquired?,
    };
    // The invoice would be sent here, with guard.fence().
    guard.release().await?;
    Ok(true)
}

/// An invoice is not sent while another process sends it.
pub async fn test(cluster: &TestCluster) -> Result<(), Error> {
    let client = cluster.client();
    let guard = client.lock("invoices/7").await?;
    assert!(!send_invoice(&client, "7").await?);
    guard.release().await?;
    assert!(send_invoice(&client, "7").await?);
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    test(&TestCluster::start()?).await?;
    Ok(())
}
