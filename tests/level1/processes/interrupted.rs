//! The leader is killed during an operation: nothing is lost or happens twice, and all waiters keep
//! their positions.

use std::collections::HashSet;
use std::time::Duration;

use jepsen_lite::Cluster;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::support::calls::{Caller, LONG_MS};
use crate::support::three_nodes;

const TIMEOUT: Duration = Duration::from_secs(60);

/// The events of one kind in the history of a lock, in order. The history must have no gaps.
async fn history(caller: &Caller, lock: &str, kind: &str) -> Vec<Value> {
    let path = format!("/v1/locks/{lock}/history?limit=1000");
    let page = caller.get(&path).await;
    assert_eq!(page["gaps"], json!([]), "{page}");
    assert!(page.get("next").is_none(), "{page}");
    let events = page["events"].as_array().unwrap().iter();
    let of_kind = events.filter(|event| event["event"] == kind);
    of_kind.cloned().collect()
}

fn fences(rows: &[Value]) -> Vec<u64> {
    let fences = rows.iter().map(|row| row["fence"].as_u64().unwrap());
    fences.collect()
}

/// The tickets in the queue of a lock, in order.
async fn tickets(caller: &Caller, lock: &str) -> Vec<u64> {
    let seen = caller.lock(lock).await;
    let queue = seen["queue"].as_array().unwrap().iter();
    queue.map(|row| row["ticket"].as_u64().unwrap()).collect()
}

/// Kills the leader, and waits for another one.
async fn kill_leader(cluster: &mut Cluster) {
    let leader = cluster.leader().await.unwrap();
    cluster.kill(leader).unwrap();
    cluster.leader_among(&cluster.others(leader)).await.unwrap();
}

#[tokio::test]
async fn queue_is_served_once_and_in_order() {
    const WAITERS: usize = 50;
    let mut cluster = three_nodes().await;
    let caller = Caller::of(&cluster);
    let holder = caller.open("holder").await;
    let held = caller.acquire(&holder, "db", 0).await;
    let (send, mut received) = mpsc::channel(WAITERS);
    let mut waiting = JoinSet::new();
    for nth in 0..WAITERS {
        let waiter = caller.clone();
        let send = send.clone();
        let session = caller.open(&format!("waiter {nth}")).await;
        waiting.spawn(async move {
            let lease = waiter.acquire(&session, "db", LONG_MS).await;
            send.send((nth, lease.fence)).await.unwrap();
            waiter.release(&lease).await;
        });
        caller.wait_queued("db", nth + 1).await;
    }
    drop(send);
    let before = tickets(&caller, "db").await;
    assert!(before.len() == WAITERS && before.is_sorted(), "{before:?}");

    // Kill the leader while the waiters get the lock one after the other.
    caller.release(&held).await;
    let mut served = Vec::new();
    while served.len() < WAITERS / 3 {
        served.push(received.recv().await.unwrap());
    }
    kill_leader(&mut cluster).await;
    while let Some(next) = received.recv().await {
        served.push(next);
    }
    while let Some(done) = waiting.join_next().await {
        done.unwrap();
    }

    let order: Vec<_> = served.iter().map(|(nth, _)| *nth).collect();
    assert_eq!(order, (0..WAITERS).collect::<Vec<_>>());
    let mut granted = vec![held.fence];
    granted.extend(served.iter().map(|(_, fence)| *fence));
    assert!(granted.is_sorted_by(|one, next| one < next), "{granted:?}");
    let recorded = history(&caller, "db", "granted").await;
    assert_eq!(fences(&recorded), granted, "each is granted once");
    let released = history(&caller, "db", "released").await;
    assert_eq!(fences(&released), granted, "each is released once");
    assert_eq!(caller.lock("db").await["state"], "free");
}

/// Reads an event stream until the lock `last_lock` is released. If the stream ends, continues at
/// the next node, after the last event received. Returns the number of streams, and the events with
/// their ids.
async fn read_events(
    urls: Vec<String>,
    path: String,
    last_lock: String,
) -> (usize, Vec<(String, Value)>) {
    let mut streams = 0;
    let mut received = Vec::<(String, Value)>::new();
    for address in urls.iter().cycle() {
        let last = received.last().map(|(id, _)| id.clone());
        let Ok(mut lines) = subscribe(address, &path, last.as_deref()).await else {
            tokio::time::sleep(Duration::from_millis(20)).await;
            continue;
        };
        streams += 1;

        let mut id = None;
        while let Ok(Some(line)) = lines.next_line().await {
            if let Some(text) = line.strip_prefix("id: ") {
                id = Some(text.to_owned());
            } else if let Some(data) = line.strip_prefix("data: ") {
                let data: Value = serde_json::from_str(data).unwrap();
                let id = id.take().unwrap_or_else(|| panic!("a gap: {data}"));
                let ends = data["lock"] == *last_lock && data["event"] == "released";
                received.push((id, data));
                if ends {
                    return (streams, received);
                }
            }
        }
    }
    unreachable!("a cycle does not end")
}

type Lines = tokio::io::Lines<tokio::io::BufReader<tokio::net::TcpStream>>;

/// The rest of a successful response after its status line: headers, chunk sizes and events. The
/// caller ignores all but the events.
async fn subscribe(address: &str, path: &str, last: Option<&str>) -> std::io::Result<Lines> {
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    let mut connection = tokio::net::TcpStream::connect(address).await?;
    let resume = last.map_or(String::new(), |id| format!("last-event-id: {id}\r\n"));
    let request = format!("GET {path} HTTP/1.1\r\nhost: {address}\r\n{resume}\r\n");
    connection.write_all(request.as_bytes()).await?;
    let mut lines = BufReader::new(connection).lines();
    let status = lines.next_line().await?.unwrap_or_default();
    if !status.starts_with("HTTP/1.1 200") {
        return Err(std::io::Error::other(status));
    }
    Ok(lines)
}

#[tokio::test]
async fn event_stream_resumes_after_its_last_id() {
    const ROUNDS: usize = 30;
    let mut cluster = three_nodes().await;
    let caller = Caller::of(&cluster);
    let session = caller.open("worker").await;
    let first = caller.acquire(&session, "ev-first", 0).await;
    caller.release(&first).await;
    let started = history(&caller, "ev-first", "granted").await;
    let from = started[0]["revision"].as_u64().unwrap();

    // The reader starts at the node that will be killed.
    let leader = cluster.leader().await.unwrap();
    let ids = [leader].into_iter().chain(cluster.others(leader));
    let urls: Vec<_> = ids.map(|id| cluster.api(id).address().to_owned()).collect();
    let path = format!("/v1/events?prefix=ev-&after={from}");
    let reader = tokio::spawn(read_events(urls, path, "ev-last".to_owned()));
    let mut wanted = Vec::new();
    for round in 0..ROUNDS {
        if round == ROUNDS / 2 {
            cluster.kill(leader).unwrap();
        }
        let name = match round + 1 {
            ROUNDS => "ev-last".to_owned(),
            _ => format!("ev-{round}"),
        };
        let lease = caller.acquire(&session, &name, 0).await;
        wanted.push(("granted", lease.fence));
        caller.release(&lease).await;
        wanted.push(("released", lease.fence));
    }
    let (streams, received) = tokio::time::timeout(TIMEOUT, reader)
        .await
        .unwrap()
        .unwrap();
    assert!(streams >= 2, "the stream was never interrupted");
    let ids: HashSet<_> = received.iter().map(|(id, _)| id).collect();
    assert_eq!(ids.len(), received.len(), "an event was received twice");
    // The stream begins after the first grant, with its release.
    wanted.insert(0, ("released", first.fence));
    let received: Vec<_> = received
        .iter()
        .map(|(_, event)| {
            (
                event["event"].as_str().unwrap(),
                event["fence"].as_u64().unwrap(),
            )
        })
        .collect();
    assert_eq!(received, wanted);
}
