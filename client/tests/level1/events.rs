//! Subscriptions: broken streams, gaps and rejections.

use std::time::Duration;

use futures_util::{FutureExt, StreamExt};
use lockring_client::wire::{ErrorCode, Gap};
use lockring_client::{Client, Error, Fence, Notice};
use tokio::time::timeout;

use crate::fake::{Act, Fake};

const TIMEOUT: Duration = Duration::from_secs(30);

/// An event of the stream.
fn granted(id: &str, fence: u64) -> String {
    let revision = id.split('.').next().unwrap();
    format!(
        "id: {id}\nevent: granted\ndata: {{\"revision\":{revision},\"event\":\"granted\",\
         \"at_ms\":1,\"wall_ms\":1,\"lock\":\"jobs/1\",\"fence\":{fence}}}\n\n"
    )
}

fn fence(notice: &Notice) -> Option<u64> {
    match notice {
        Notice::Event(event) => event.fence.map(Fence::number),
        _ => None,
    }
}

async fn next(events: &mut lockring_client::Events) -> Notice {
    let notice = timeout(TIMEOUT, events.next()).await.unwrap();
    notice.unwrap().unwrap()
}

#[tokio::test]
async fn broken_stream_continues_after_the_last_complete_event() {
    // Two events of revision 5, and the beginning of a third event.
    let cut = format!("{}{}data: half", granted("5.1", 3), granted("5", 4));
    let fake = Fake::script([
        Act::StreamAndClose(String::new(), cut),
        Act::Stream(String::new(), granted("6", 7)),
    ])
    .await;
    let client = Client::new([&*fake.url]).unwrap();
    let mut events = client.events().prefix("jobs/").subscribe().await.unwrap();
    for wanted in [3, 4, 7] {
        assert_eq!(fence(&next(&mut events).await), Some(wanted));
    }
    assert_eq!(events.last_id(), Some("6"));
    let requests = fake.seen().requests;
    assert_eq!(requests[0].line, "GET /v1/events?prefix=jobs%2F");
    assert_eq!(requests[1].line, "GET /v1/events?prefix=jobs%2F&after=5");
}

#[tokio::test]
async fn stream_without_events_continues_at_its_first_revision() {
    let header = "lockring-revision: 41\r\n".to_owned();
    let fake = Fake::script([
        Act::StreamAndClose(header, ": hello\n\n".to_owned()),
        Act::Stream(String::new(), granted("42", 7)),
    ])
    .await;
    let client = Client::new([&*fake.url]).unwrap();
    let mut events = client.events().subscribe().await.unwrap();
    assert_eq!(fence(&next(&mut events).await), Some(7));
    assert_eq!(fake.seen().requests[1].line, "GET /v1/events?after=41");
}

#[tokio::test]
async fn gaps_are_reported_and_unknown_events_are_ignored() {
    let text = format!(
        "event: gap\ndata: {{\"from\":2,\"to\":8}}\n\n\
         id: 9\nevent: painted\ndata: {{\"event\":\"painted\"}}\n\n{}",
        granted("10", 3)
    );
    let fake = Fake::script([Act::Stream(String::new(), text)]).await;
    let client = Client::new([&*fake.url]).unwrap();
    let mut events = client.events().after("1").subscribe().await.unwrap();
    let gap = next(&mut events).await;
    assert!(
        matches!(gap, Notice::Gap(Gap { from: 2, to: 8, .. })),
        "{gap:?}"
    );
    assert_eq!(fence(&next(&mut events).await), Some(3));
    assert_eq!(fake.seen().requests[0].line, "GET /v1/events?after=1");
}

#[tokio::test]
async fn rejected_subscription_ends() {
    let fake = Fake::script([
        Act::StreamAndClose(String::new(), String::new()),
        Act::code(ErrorCode::Unready),
        Act::code(ErrorCode::Forbidden),
        Act::Stream(String::new(), granted("5", 3)),
    ])
    .await;
    let client = Client::new([&*fake.url]).unwrap();
    let mut events = client.events().subscribe().await.unwrap();
    // The client itself retries after `unready`, but reports `forbidden`.
    let refused = timeout(TIMEOUT, events.next()).await.unwrap().unwrap();
    assert_eq!(refused.unwrap_err().code(), Some(ErrorCode::Forbidden));
    assert!(events.next().await.is_none());
}

#[tokio::test]
async fn observer_returns_each_leader_once() {
    let held = |owner: &str, fence: u64| {
        Act::ok(format!(
            r#"{{"lock":"jobs/1","state":"held","highest_fence":{fence},"queue":[],"holders":[{{
                "session":"0000000{fence}","owner":"{owner}","mode":"exclusive","fence":{fence},
                "held_ms":1,"expires_in_ms":400,"value":"at {owner}"}}]}}"#
        ))
    };
    let reads = std::sync::atomic::AtomicUsize::new(0);
    let fake = Fake::start(move |request| {
        if request.line.starts_with("GET /v1/events") {
            return Act::Stream(String::new(), granted("5", 4));
        }
        match reads.fetch_add(1, std::sync::atomic::Ordering::Relaxed) {
            0 => held("a", 3),
            _ => held("b", 4),
        }
    })
    .await;
    let mut observer = Client::new([&*fake.url]).unwrap().observe("jobs/1");
    for (owner, fence) in [("a", 3), ("b", 4)] {
        let leader = timeout(TIMEOUT, observer.next()).await.unwrap();
        let leader = leader.unwrap().unwrap().unwrap();
        assert_eq!((&*leader.owner, leader.fence.number()), (owner, fence));
        assert_eq!(leader.value, format!("at {owner}"));
    }
}

#[tokio::test]
async fn stream_ends_with_its_client_and_does_not_delay_that() {
    let fake = Fake::script([Act::Stream(String::new(), String::new())]).await;
    let client = Client::builder().endpoint(&fake.url).timeout(2 * TIMEOUT);
    let client = client.build().unwrap();
    let mut events = client.events().subscribe().await.unwrap();
    assert!(events.next().now_or_never().is_none());
    timeout(TIMEOUT, client.close()).await.unwrap().unwrap();
    let rest: Vec<_> = timeout(TIMEOUT, events.collect()).await.unwrap();
    assert!(matches!(rest[..], [Err(Error::Closed)]), "{rest:?}");
}
