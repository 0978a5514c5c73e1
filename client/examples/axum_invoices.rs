//! An HTTP service whose handlers share one client, and exclude each other with a lock.
//!
//! Start a cluster with `lockring dev`, and this service:
//! `cargo run -p lockring-client --example axum_invoices`. Then send many
//! `curl -X POST http://127.0.0.1:8080/invoices/7` at once. No charge is lost.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Router, routing::post};
use lockring_client::{Client, Fence};
use tokio::sync::Mutex;

type Error = Box<dyn std::error::Error + Send + Sync>;

#[derive(Clone)]
struct App {
    locks: Client,
    /// Stands for a database: the highest fence and the total of each invoice.
    rows: Arc<Mutex<HashMap<u64, (Fence, u64)>>>,
}

impl App {
    /// Adds 1 to an invoice, and returns its total.
    async fn charge(&self, invoice: u64) -> Result<u64, Error> {
        let lock = self.locks.lock(format!("invoices/{invoice}"));
        let guard = lock.wait(Duration::from_secs(60)).await?;
        let add = async {
            let total = self.query(invoice, guard.fence(), None).await?;
            self.query(invoice, guard.fence(), Some(total + 1)).await
        };
        // Dropping the guard releases the lock, also if axum cancels the handler.
        guard.run(add).await?
    }

    /// Reads or writes a total, unless a later holder has done so.
    async fn query(&self, invoice: u64, fence: Fence, write: Option<u64>) -> Result<u64, Error> {
        tokio::time::sleep(Duration::from_millis(1)).await;
        let mut rows = self.rows.lock().await;
        let (highest, total) = rows.entry(invoice).or_insert((fence, 0));
        if fence < *highest {
            return Err("the fence is stale".into());
        }
        *highest = fence;
        *total = write.unwrap_or(*total);
        Ok(*total)
    }
}

async fn charge(State(app): State<App>, Path(invoice): Path<u64>) -> (StatusCode, String) {
    match app.charge(invoice).await {
        Ok(total) => (StatusCode::OK, total.to_string()),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
    }
}

pub fn router(locks: Client) -> Router {
    let router = Router::new().route("/invoices/{invoice}", post(charge));
    let rows = Arc::default();
    router.with_state(App { locks, rows })
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:8080").await?;
    Ok(axum::serve(listener, router(Client::from_env()?)).await?)
}
