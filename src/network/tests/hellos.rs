use std::collections::BTreeMap;

use super::*;

/// The result of a handshake of node 1 with node 2, after `change` has modified node 1's identity.
/// Node 2 admits only node 1, with the incarnation 100.
async fn handshake_after(change: impl FnOnce(&mut Identity)) -> Result<Welcome, CallError> {
    let network = Memory::new();
    let node = Arc::new(TestNode::default());
    node.members.lock().push((1, 100));
    let _listener = serve(&network, "two", &node).await;
    let mut identity = identity(1);
    change(&mut identity);
    let dialer = Dialer::new(Arc::new(network), Arc::new(identity), limits());
    within(dialer.handshake(&target(2, "two"))).await
}

#[tokio::test(start_paused = true)]
async fn member_is_accepted() {
    let welcome = Welcome {
        id: 2,
        incarnation: 200,
        position: Position::default(),
        level: lockring_core::level::latest(),
    };
    assert_eq!(handshake_after(|_| {}).await, Ok(welcome));
}

#[tokio::test(start_paused = true)]
async fn different_identities_are_refused_with_the_reason() {
    let refused = |refusal| Err(CallError::Rejected(refusal));
    assert_eq!(
        handshake_after(|identity| identity.cluster = "other".into()).await,
        refused(Rejection::WrongCluster {
            expected: "test".into(),
            found: "other".into()
        })
    );
    assert_eq!(
        handshake_after(|identity| identity.fingerprint = 8).await,
        refused(Rejection::WrongFingerprint {
            expected: 7,
            found: 8
        })
    );
    assert_eq!(
        handshake_after(|identity| identity.id = 4).await,
        refused(Rejection::NotAMember(4))
    );
    assert_eq!(
        handshake_after(|identity| identity.incarnation = 101).await,
        refused(Rejection::WrongIncarnation {
            id: 1,
            expected: 100,
            found: 101
        })
    );
}

#[tokio::test(start_paused = true)]
async fn hello_for_another_node_is_refused() {
    let network = Memory::new();
    let _listener = serve(&network, "two", &Arc::default()).await;
    let result = dialer(&network, 1).handshake(&target(3, "two")).await;
    let refusal = Rejection::WrongNode {
        expected: 2,
        found: 3,
    };
    assert_eq!(result, Err(CallError::Rejected(refusal)));
}

#[tokio::test(start_paused = true)]
async fn dialer_refuses_an_unexpected_incarnation() {
    let network = Memory::new();
    let _listener = serve(&network, "two", &Arc::default()).await;
    let target = Target {
        incarnation: Some(199),
        ..target(2, "two")
    };
    let expected = Rejection::WrongIncarnation {
        id: 2,
        expected: 199,
        found: 200,
    };
    let expected = CallError::Rejected(expected);
    let dialer = dialer(&network, 1);
    assert_eq!(dialer.handshake(&target).await, Err(expected.clone()));
    assert_eq!(
        dialer.stream(&target, 0).await.map(drop),
        Err(expected.clone())
    );
    let calls = dialer.calls(target, 0);
    assert_eq!(calls.call(ECHO, Bytes::new(), TIMEOUT).await, Err(expected));
}

#[tokio::test(start_paused = true)]
async fn calls_succeed_after_the_peer_admits_the_node() {
    let network = Memory::new();
    let node = Arc::new(TestNode::default());
    // An empty member list would admit every node, so list an unrelated node.
    node.members.lock().push((3, 300));
    let _listener = serve(&network, "two", &node).await;
    let calls = dialer(&network, 1).calls(target(2, "two"), 0);
    let refused = calls.call(ECHO, Bytes::new(), TIMEOUT).await;
    assert_eq!(refused, Err(CallError::Rejected(Rejection::NotAMember(1))));
    node.members.lock().push((1, 100));
    wait_for_link(&calls, |link| matches!(link, Link::Up(_))).await;
    assert_eq!(
        calls.call(ECHO, "hi".into(), TIMEOUT).await,
        Ok("hi".into())
    );
}

#[tokio::test(start_paused = true)]
async fn too_many_connections_are_refused() {
    let network = Memory::new();
    let node = Arc::new(TestNode::default());
    let limits = PeerLimits {
        connections_max: 2,
        ..limits()
    };
    let _listener = Listener::start(&network, "two", Arc::new(identity(2)), node, limits)
        .await
        .unwrap();
    let dialer = dialer(&network, 1);
    let target = target(2, "two");
    let first = dialer.stream(&target, 0).await.unwrap();
    let _second = dialer.stream(&target, 0).await.unwrap();
    let third = dialer.stream(&target, 0).await.map(drop);
    assert_eq!(
        third,
        Err(CallError::Rejected(Rejection::TooManyConnections))
    );
    drop(first);
    let room = async { while dialer.stream(&target, 0).await.is_err() {} };
    within(room).await;
}

#[tokio::test(start_paused = true)]
async fn node_with_another_key_is_refused() {
    let change_key = |identity: &mut Identity| identity.keys = [[1; 32]; 2];
    let refused = Err(CallError::Rejected(Rejection::Unauthenticated));
    assert_eq!(handshake_after(change_key).await, refused);
}

/// The logs of node 1, the dialer, and node 2, the listener. Both grow during each handshake.
#[derive(Debug, Default)]
struct GrowingLogs {
    dialer: Arc<Mutex<Position>>,
    listener: Arc<Mutex<Position>>,
}

impl Acknowledgements for GrowingLogs {
    /// Both nodes call this before the handshake. It grows the dialer's log first, so a dialer that
    /// had already read its position for the hello would appear to have lost data.
    fn acknowledged(&self) -> AcknowledgedPositions {
        self.dialer.lock().log_end += 1;
        let positions = [(1, *self.dialer.lock()), (2, *self.listener.lock())];
        AcknowledgedPositions {
            term: 0,
            positions: BTreeMap::from(positions),
        }
    }
}

impl PeerHandler for GrowingLogs {
    async fn check_certificate(&self, _: &Hello, _: &Certificate) -> Result<Trust, Rejection> {
        Ok(Trust::Permanent)
    }

    fn acknowledged(&self) -> AcknowledgedPositions {
        Acknowledgements::acknowledged(self)
    }

    /// The listener calls this after reading its position for the reply, so this grows the
    /// listener's log before the reply is sent.
    fn admit(&self, hello: &Hello, acknowledged: &AcknowledgedPositions) -> Result<(), Rejection> {
        self.listener.lock().log_end += 1;
        acknowledged.check(hello.from, hello.position)
    }

    async fn call(&self, _: ConnectedPeer, _: u8, body: Bytes) -> Result<Bytes, String> {
        Ok(body)
    }

    async fn stream(&self, _: ConnectedPeer, _: FrameStream) {}
}

#[tokio::test]
async fn only_nodes_that_have_lost_data_are_refused_while_logs_grow() {
    let network = Memory::new();
    let logs = Arc::<GrowingLogs>::default();
    let with_log = |id, log: &Arc<Mutex<Position>>| {
        Arc::new(Identity {
            position: Arc::clone(log),
            ..identity(id)
        })
    };
    let _listener = Listener::start(
        &network,
        "two",
        with_log(2, &logs.listener),
        Arc::clone(&logs),
        limits(),
    )
    .await
    .unwrap();
    let target = Target {
        incarnation: Some(200),
        ..target(2, "two")
    };
    let healthy = Dialer::new(
        Arc::new(network.clone()),
        with_log(1, &logs.dialer),
        limits(),
    )
    .with_acknowledgements(logs);
    within(healthy.handshake(&target)).await.unwrap();

    let without_log = dialer(&network, 1);
    let refused = Err(CallError::Rejected(Rejection::LostData(1)));
    assert_eq!(within(without_log.handshake(&target)).await, refused);
}
