use std::collections::BTreeSet;

use futures_util::future::join_all;

use super::*;

/// Starts node 2, and returns it together with a connection from node 1.
async fn pair() -> (Listener, Arc<TestNode>, Calls) {
    let network = Memory::new();
    let node = Arc::default();
    let listener = serve(&network, "two", &node).await;
    let calls = dialer(&network, 1).calls(target(2, "two"), 0);
    (listener, node, calls)
}

#[tokio::test(start_paused = true)]
async fn call_returns_the_reply_or_the_error_of_the_peer() {
    let (_listener, _, calls) = pair().await;
    let answer = calls.call(ECHO, "hi".into(), TIMEOUT).await;
    assert_eq!(answer, Ok("hi".into()));
    let answer = calls.call(FAIL, "no leader".into(), TIMEOUT).await;
    assert_eq!(answer, Err(CallError::Remote("no leader".into())));
}

#[tokio::test(start_paused = true)]
async fn slow_call_does_not_delay_others() {
    let (_listener, _, calls) = pair().await;
    let hanging = calls.clone();
    let hanging = tokio::spawn(async move { hanging.call(HANG, Bytes::new(), TIMEOUT).await });
    let answer = within(calls.call(ECHO, "quick".into(), TIMEOUT)).await;
    assert_eq!(answer, Ok("quick".into()));
    assert!(!hanging.is_finished());
    hanging.abort();
}

#[tokio::test(start_paused = true)]
async fn calls_start_in_order_and_get_their_own_replies() {
    let (_listener, node, calls) = pair().await;
    // The first byte is how long the peer sleeps, so the replies arrive out of order.
    let bodies: Vec<Bytes> = (0..200_u8)
        .map(|i| vec![i.wrapping_mul(7) % 40, i].into())
        .collect();
    let replies = bodies
        .iter()
        .map(|body| calls.call(SLEEP, body.clone(), TIMEOUT));
    let answers = within(join_all(replies)).await;
    for (answer, body) in answers.into_iter().zip(&bodies) {
        assert_eq!(answer.as_ref(), Ok(body));
    }
    let seen: Vec<Bytes> = node
        .seen
        .lock()
        .iter()
        .map(|(_, body)| body.clone())
        .collect();
    assert_eq!(seen, bodies);
}

#[tokio::test(start_paused = true)]
async fn call_timeout_does_not_end_the_connection() {
    let (_listener, _, calls) = pair().await;
    calls.call(ECHO, Bytes::new(), TIMEOUT).await.unwrap();
    let mut link = calls.link();
    link.mark_unchanged();
    let late = within(calls.call(HANG, Bytes::new(), Duration::from_millis(30))).await;
    assert_eq!(late, Err(CallError::TimedOut));
    assert!(late.unwrap_err().may_have_been_served());
    assert_eq!(
        calls.call(ECHO, "on".into(), TIMEOUT).await,
        Ok("on".into())
    );
    assert!(!link.has_changed().unwrap());
}

/// If a call has not completed by its deadline, the peer sends a timeout reply. That shows that the
/// peer is slow rather than dead, so the connection and its other calls continue.
#[tokio::test(start_paused = true)]
async fn slow_peer_keeps_its_connection() {
    let (_listener, _, calls) = pair().await;
    let other = calls.clone();
    let other = tokio::spawn(async move { other.call(HANG, Bytes::new(), TIMEOUT * 2).await });
    for _ in 0..20 {
        let late = calls
            .call(HANG, Bytes::new(), Duration::from_millis(200))
            .await;
        assert_eq!(late, Err(CallError::TimedOut));
    }
    // By now, a dead peer would have been detected.
    let last = calls.call(SLEEP, vec![255].into(), TIMEOUT).await;
    assert_eq!(last, Ok(vec![255].into()));
    assert!(!other.is_finished());
    other.abort();
}

#[tokio::test(start_paused = true)]
async fn call_to_a_missing_peer_fails_at_once() {
    let network = Memory::new();
    let calls = dialer(&network, 1).calls(target(2, "nobody"), 0);
    let forever = Duration::from_secs(3600);
    for _ in 0..100 {
        let error = within(calls.call(ECHO, Bytes::new(), forever))
            .await
            .unwrap_err();
        assert_eq!(error, CallError::NotListening);
        assert!(!error.may_have_been_served());
    }
}

#[tokio::test(start_paused = true)]
async fn calls_succeed_after_a_restart_of_the_peer() {
    let network = Memory::new();
    let node = Arc::default();
    let listener = serve(&network, "two", &node).await;
    let calls = dialer(&network, 1).calls(target(2, "two"), 0);
    let in_flight = calls.clone();
    let in_flight = tokio::spawn(async move { in_flight.call(HANG, Bytes::new(), TIMEOUT).await });
    assert_eq!(
        calls.call(ECHO, "before".into(), TIMEOUT).await,
        Ok("before".into())
    );

    drop(listener);
    let lost = within(in_flight).await.unwrap().unwrap_err();
    assert!(matches!(lost, CallError::Lost { .. }), "{lost:?}");
    assert!(lost.may_have_been_served());
    wait_for_link(&calls, |link| matches!(link, Link::Down { .. })).await;

    let _listener = serve(&network, "two", &node).await;
    wait_for_link(&calls, |link| matches!(link, Link::Up(_))).await;
    assert_eq!(
        calls.call(ECHO, "after".into(), TIMEOUT).await,
        Ok("after".into())
    );
}

#[tokio::test(start_paused = true)]
async fn hint_ends_the_pause_between_attempts() {
    let network = Memory::new();
    let limits = PeerLimits {
        backoff_ms_min: 1_000,
        backoff_ms_max: 3_600_000,
        ..limits()
    };
    let dialer = Dialer::new(Arc::new(network.clone()), Arc::new(identity(1)), limits);
    let calls = dialer.calls(target(2, "two"), 0);
    wait_for_link(&calls, |link| matches!(link, Link::Down { .. })).await;
    // After an hour, the backoff is so long that the test would fail if the hint were ignored.
    tokio::time::sleep(Duration::from_secs(3600)).await;
    let mut link = calls.link();
    link.mark_unchanged();
    // The next attempt fails, and the next backoff starts.
    link.changed().await.unwrap();
    let _listener = serve(&network, "two", &Arc::default()).await;
    assert!(
        tokio::time::timeout(Duration::from_secs(60), link.changed())
            .await
            .is_err()
    );
    calls.hint_reachable();
    let up = tokio::time::timeout(Duration::from_millis(100), link.changed()).await;
    assert!(up.is_ok());
    assert!(matches!(*link.borrow(), Link::Up(_)));
}

#[tokio::test(start_paused = true)]
async fn too_long_body_fails_only_its_own_call() {
    let (_listener, _, calls) = pair().await;
    let bytes_max = limits().body_bytes_max;
    let long = vec![0; bytes_max + 1].into();
    let bytes = bytes_max + 1;
    assert_eq!(
        calls.call(ECHO, long, TIMEOUT).await,
        Err(CallError::TooLong { bytes, bytes_max })
    );
    let answer = calls.call(BLOAT, Bytes::new(), TIMEOUT).await;
    assert!(matches!(answer, Err(CallError::Remote(_))), "{answer:?}");
    let longest: Bytes = vec![1; bytes_max].into();
    assert_eq!(
        calls.call(ECHO, longest.clone(), TIMEOUT).await,
        Ok(longest)
    );
}

#[tokio::test]
async fn thousands_of_concurrent_calls_succeed() {
    let network = Tcp::default();
    let node = Arc::default();
    let listener = serve(&network, "127.0.0.1:0", &node).await;
    let calls = dialer(&network, 1).calls(target(2, listener.address()), 0);
    let replies = (0..5_000_u32).map(|i| {
        let calls = calls.clone();
        async move {
            calls
                .call(ECHO, i.to_be_bytes().to_vec().into(), TIMEOUT)
                .await
                .unwrap()
        }
    });
    let answers: BTreeSet<Bytes> = within(join_all(replies)).await.into_iter().collect();
    assert_eq!(answers.len(), 5_000);
}

#[tokio::test(start_paused = true)]
async fn shutdown_completes_calls_and_ends_streams() {
    let network = Memory::new();
    let node = Arc::default();
    let listener = serve(&network, "two", &node).await;
    let dialer = dialer(&network, 1);
    let calls = dialer.calls(target(2, "two"), 0);
    let mut stream = dialer.stream(&target(2, "two"), 0).await.unwrap();
    let slow = calls.call(SLEEP, vec![100].into(), TIMEOUT);
    let shutdown = async {
        while node.seen.lock().is_empty() {
            tokio::task::yield_now().await;
        }
        listener.shutdown().await;
    };
    let (answer, ()) = within(futures_util::future::join(slow, shutdown)).await;
    assert_eq!(answer, Ok(vec![100].into()));
    assert_eq!(within(stream.receive()).await.unwrap(), None);
    assert!(dialer.handshake(&target(2, "two")).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn shutdown_does_not_wait_for_a_hanging_call() {
    let (listener, node, calls) = pair().await;
    let hanging = tokio::spawn(async move { calls.call(HANG, Bytes::new(), TIMEOUT * 6).await });
    let hangs = async {
        while node.seen.lock().is_empty() {
            tokio::task::yield_now().await;
        }
    };
    within(hangs).await;
    within(listener.shutdown()).await;
    assert!(within(hanging).await.unwrap().is_err());
}
