//! Fills a cluster with data for the dashboard: 300 locks, long names, names that are HTML, a
//! queue, a broken lock, a busy one, a delayed one, a full semaphore, and a ring whose slots are
//! moving.

use std::time::Duration;

use jepsen_lite::{Api, wait_for};
use serde_json::{Value, json};
use tokio::task::JoinSet;

const LOCKS: usize = 300;
const CONTENDED: &str = "/v1/locks/billing%2Fclose-month";
const WAITERS: usize = 12;
const TIMEOUT: Duration = Duration::from_secs(30);

async fn session(api: &Api, owner: &str) -> Value {
    let body = json!({ "owner": owner, "ttl_ms": 600_000 });
    let opened = api.post("/v1/sessions", body).await.unwrap();
    opened.expect(201).unwrap()["session"].clone()
}

async fn post(api: &Api, path: &str, body: Value) {
    let answer = api.post(path, body).await.unwrap();
    answer.expect(200).unwrap();
}

async fn hold(api: &Api, owner: &str, names: &[String]) {
    let locks: Vec<_> = names.iter().map(|lock| json!({ "lock": lock })).collect();
    let body = json!({ "session": session(api, owner).await, "locks": locks });
    post(api, "/v1/acquire", body).await;
}

/// Fills the cluster. The calls of the waiters end when the returned set is dropped.
pub(crate) async fn fill(api: &Api) -> JoinSet<()> {
    // The longest possible name: 512 bytes.
    let long = "audit/".to_owned() + &"x".repeat(506);
    let odd = ["<img src=x onerror=alert(1)>".to_owned(), long];
    hold(api, "<b>bold</b>", &odd).await;
    for (permits, of) in [(1, 8), (3, 4)] {
        let mode = json!({ "permits": permits, "of": of });
        let body = json!({ "session": session(api, "trainer").await, "mode": mode });
        post(api, "/v1/locks/gpus/acquire", body).await;
    }
    complete_job(api).await;
    // With these and the lock of `contend`, the cluster has `LOCKS` locks.
    let orders: Vec<_> = (odd.len() + 3..LOCKS)
        .map(|n| format!("orders/{n:05}"))
        .collect();
    for (nth, names) in orders.chunks(60).enumerate() {
        hold(api, &format!("worker-{nth:02}.example.net"), names).await;
    }
    let waiting = contend(api).await;
    ring(api).await;
    keep_busy(api).await;
    waiting
}

/// One lock that is delayed until the next run of its job.
async fn complete_job(api: &Api) {
    let session = session(api, "cron").await;
    let acquire = json!({ "session": session });
    let granted = api.post("/v1/locks/nightly/acquire", acquire).await;
    let fence = &granted.unwrap().body["fence"];
    let release = json!({ "session": session, "fence": fence, "once_per_ms": 72_000_000 });
    post(api, "/v1/locks/nightly/release", release).await;
}

/// One lock with more events than the page has rows for.
async fn keep_busy(api: &Api) {
    let session = session(api, "clerk").await;
    for _ in 0..120 {
        let acquire = json!({ "session": session });
        let granted = api.post("/v1/locks/counter/acquire", acquire).await;
        let release = json!({ "session": session, "fence": granted.unwrap().body["fence"] });
        post(api, "/v1/locks/counter/release", release).await;
    }
}

/// One lock that an operator took from its first holder, and for which others wait.
async fn contend(api: &Api) -> JoinSet<()> {
    let acquire = format!("{CONTENDED}/acquire");
    let first = json!({ "session": session(api, "deploy-7").await });
    post(api, &acquire, first).await;
    let reason = json!({ "reason": "deploy-7 hangs, see ticket 4711" });
    post(api, &format!("{CONTENDED}/break"), reason).await;
    let second = json!({ "session": session(api, "deploy-8").await, "value": "December" });
    post(api, &acquire, second).await;

    let mut waiting = JoinSet::new();
    for nth in 1..=WAITERS {
        let session = session(api, &format!("report-{nth}")).await;
        let api = api.clone();
        let acquire = acquire.clone();
        waiting.spawn(async move {
            let body = json!({ "session": session, "wait_ms": 600_000 });
            // The test does not need the answer.
            let _ = api
                .post_idempotent(&acquire, &crate::support::calls::fresh_key(), body)
                .await;
        });
    }
    let all = async || {
        let lock = api.get(CONTENDED).await.ok()?;
        (lock.body["queue_total"] == WAITERS).then_some(())
    };
    wait_for("a queue of all waiters", TIMEOUT, all)
        .await
        .unwrap();
    waiting
}

/// Four members share the slots. The fifth one joins later, and is still receiving its slots.
async fn ring(api: &Api) {
    for nth in 1..=5 {
        let path = format!("/v1/rings/cache/members/cache-{nth}.example.net");
        let session = session(api, "cache").await;
        let joined = api.put(&path, json!({ "session": session })).await.unwrap();
        let epoch = joined.expect(200).unwrap()["epoch"].clone();
        // The others do not respond, so their slots keep moving to them.
        if nth == 1 {
            let take = json!({ "session": session, "epoch": epoch, "ranges": [[0, 16_383]] });
            post(api, &format!("{path}/take"), take).await;
            let confirm = json!({ "session": session, "epoch": 1_u64 << 52 });
            post(api, &format!("{path}/confirm"), confirm).await;
        }
    }
}
