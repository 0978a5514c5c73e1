//! Tests of each kind of link fault, from both ends of a link.

use std::io::ErrorKind;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, timeout};

use super::*;
use crate::wait::wait_for;

/// The timeout is generous because these tests may run on a loaded host.
const TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait before a test assumes that nothing will arrive.
const SILENCE: Duration = Duration::from_millis(300);

/// A link with an open connection: `near` is the client's end, and `far` the server's.
struct Ends {
    link: Proxy,
    near: TcpStream,
    far: TcpStream,
    listener: TcpListener,
}

impl Ends {
    async fn open() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = listener.local_addr().unwrap();
        let link = Proxy::open(new_listener(), target, Duration::ZERO).unwrap();
        let near = TcpStream::connect(link.address()).await.unwrap();
        let (far, _) = listener.accept().await.unwrap();
        Self {
            link,
            near,
            far,
            listener,
        }
    }

    fn set(&self, flow: Flow, connections: Connections) {
        self.link.change(|conditions| {
            *conditions = Conditions {
                upstream: flow,
                downstream: flow,
                connections,
            }
        });
    }

    fn restore(&self) {
        self.set(Flow::Normal, Connections::Open);
    }

    async fn assert_passes(&mut self, text: &[u8]) {
        self.near.write_all(text).await.unwrap();
        assert_eq!(read(&mut self.far, text.len()).await.unwrap(), text);
        self.far.write_all(text).await.unwrap();
        assert_eq!(read(&mut self.near, text.len()).await.unwrap(), text);
    }
}

fn new_listener() -> std::net::TcpListener {
    std::net::TcpListener::bind("127.0.0.1:0").unwrap()
}

async fn read(from: &mut TcpStream, length: usize) -> std::io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    timeout(TIMEOUT, from.read_exact(&mut bytes))
        .await
        .unwrap()?;
    Ok(bytes)
}

/// Waits for data or the end of the stream. Returns whether the stream was closed.
async fn is_closed(from: &mut TcpStream) -> bool {
    let read = timeout(TIMEOUT, from.read(&mut [0])).await;
    read.unwrap().unwrap() == 0
}

/// Waits until the connection closes. Returns whether it was reset rather than closed gracefully.
async fn is_reset(from: &mut TcpStream) -> bool {
    let error = read(from, 1).await.unwrap_err();
    error.kind() == ErrorKind::ConnectionReset
}

async fn is_silent(from: &mut TcpStream) -> bool {
    timeout(SILENCE, from.read_u8()).await.is_err()
}

#[tokio::test]
async fn a_healthy_link_forwards_data_and_closes() {
    let mut ends = Ends::open().await;
    ends.assert_passes(b"one").await;
    ends.near.shutdown().await.unwrap();
    assert!(is_closed(&mut ends.far).await);
    ends.far.write_all(b"last words").await.unwrap();
    drop(ends.far);
    assert_eq!(read(&mut ends.near, 10).await.unwrap(), b"last words");
    assert!(is_closed(&mut ends.near).await);
    assert_eq!(ends.link.affected(), 0);
}

#[tokio::test]
async fn a_stalled_direction_holds_data_back_and_the_other_does_not() {
    let mut ends = Ends::open().await;
    ends.link
        .change(|conditions| conditions.upstream = Flow::Stalled);
    ends.near.write_all(b"held").await.unwrap();
    assert!(is_silent(&mut ends.far).await);
    ends.far.write_all(b"free").await.unwrap();
    assert_eq!(read(&mut ends.near, 4).await.unwrap(), b"free");
    assert!(ends.link.affected() > 0);
    ends.restore();
    assert_eq!(read(&mut ends.far, 4).await.unwrap(), b"held");
}

#[tokio::test]
async fn a_connection_that_lost_data_is_reset_when_the_link_is_restored() {
    let mut ends = Ends::open().await;
    ends.set(Flow::Dropped, Connections::Open);
    ends.near.write_all(b"lost").await.unwrap();
    ends.near.shutdown().await.unwrap();
    let has_dropped = async || (ends.link.affected() > 0).then_some(());
    wait_for("the loss", TIMEOUT, has_dropped).await.unwrap();
    assert!(is_silent(&mut ends.far).await);
    ends.restore();
    assert!(is_reset(&mut ends.far).await);
    assert!(is_reset(&mut ends.near).await);
}

#[tokio::test]
async fn a_connection_that_loses_stalled_data_is_silent_until_the_link_is_restored() {
    let mut ends = Ends::open().await;
    ends.set(Flow::Stalled, Connections::Open);
    ends.near.write_all(b"held").await.unwrap();
    assert!(is_silent(&mut ends.far).await);
    ends.set(Flow::Dropped, Connections::Open);
    assert!(is_silent(&mut ends.far).await);
    ends.restore();
    assert!(is_reset(&mut ends.far).await);
}

#[tokio::test]
async fn delayed_data_stays_in_order() {
    let mut ends = Ends::open().await;
    let delay = Duration::from_millis(80);
    ends.set(Flow::Delayed(delay), Connections::Open);
    let sent = Instant::now();
    for byte in 0..20 {
        ends.near.write_u8(byte).await.unwrap();
    }
    let got = read(&mut ends.far, 20).await.unwrap();
    assert!(sent.elapsed() >= delay, "{:?}", sent.elapsed());
    assert_eq!(got, (0..20).collect::<Vec<u8>>());
}

#[tokio::test]
async fn existing_and_new_connections_are_reset() {
    let mut ends = Ends::open().await;
    ends.assert_passes(b"before").await;
    ends.set(Flow::Normal, Connections::Reset);
    assert!(is_reset(&mut ends.near).await);
    assert!(is_reset(&mut ends.far).await);
    let mut new = TcpStream::connect(ends.link.address()).await.unwrap();
    assert!(is_reset(&mut new).await);
}

#[tokio::test]
async fn half_open_connections_are_silent_until_the_link_is_restored() {
    let mut ends = Ends::open().await;
    ends.set(Flow::Normal, Connections::HalfOpen);
    ends.near.write_all(b"into nothing").await.unwrap();
    assert!(is_silent(&mut ends.near).await);
    assert!(is_silent(&mut ends.far).await);
    // New connections are accepted, but do not reach the target yet.
    let mut waiting = TcpStream::connect(ends.link.address()).await.unwrap();
    assert!(timeout(SILENCE, ends.listener.accept()).await.is_err());
    ends.restore();
    assert!(is_reset(&mut ends.near).await);
    waiting.write_all(b"late").await.unwrap();
    let (mut far, _) = timeout(TIMEOUT, ends.listener.accept())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(read(&mut far, 4).await.unwrap(), b"late");
}

#[tokio::test]
async fn connections_to_a_missing_target_are_reset() {
    let mut ends = Ends::open().await;
    // Replace the listener with one on a different port, so that nothing listens on the target
    // port.
    ends.listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    ends.assert_passes(b"the existing connection stays").await;
    let mut new = TcpStream::connect(ends.link.address()).await.unwrap();
    assert!(is_reset(&mut new).await);
}

/// Each node opens a connection to the other, so data from node 1 to node 2 travels on two links.
#[tokio::test]
async fn a_fault_affects_one_direction_of_all_connections() {
    let one = End::Node(1);
    let other = End::Node(2);
    let mut mesh = Mesh::default();
    let mut ends = Vec::new();
    for (from, to) in [(one, other), (other, one)] {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = server.local_addr().unwrap();
        let proxy = Proxy::open(new_listener(), target, Duration::ZERO);
        mesh.add(from, to, proxy.unwrap());
        let link = mesh.link(from, to).unwrap();
        let client = TcpStream::connect(link.address()).await.unwrap();
        ends.push((client, server.accept().await.unwrap().0));
    }

    mesh.set_flow(one, other, Flow::Stalled);
    for (client, server) in &mut ends {
        client.write_all(b"to").await.unwrap();
        server.write_all(b"fro").await.unwrap();
    }

    let [
        (client_of_one, server_of_other),
        (client_of_other, server_of_one),
    ] = &mut ends[..]
    else {
        unreachable!("two links");
    };
    assert_eq!(read(client_of_one, 3).await.unwrap(), b"fro");
    assert_eq!(read(server_of_one, 2).await.unwrap(), b"to");
    assert!(is_silent(server_of_other).await && is_silent(client_of_other).await);

    mesh.heal();
    assert_eq!(read(server_of_other, 2).await.unwrap(), b"to");
    assert_eq!(read(client_of_other, 3).await.unwrap(), b"fro");
}
