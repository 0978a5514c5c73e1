//! One client in several tokio runtimes.

use lockring_client::Client;
use tokio::runtime::{Builder, Runtime};

use crate::fake::{Act, Fake};

/// Regression test: a request used a connection of a runtime that was not running, and timed out.
#[test]
fn each_runtime_has_its_own_connections() {
    let server = Runtime::new().unwrap();
    let cluster = Act::ok(r#"{"cluster":"c","leader":1,"term":3,"nodes":[]}"#);
    let fake = server.block_on(Fake::script([cluster]));
    let client = Client::new([&*fake.url]).unwrap();
    let runtimes = [(); 2].map(|()| Builder::new_current_thread().enable_all().build().unwrap());
    for nth in [0, 1, 0, 1] {
        runtimes[nth].block_on(client.admin().cluster()).unwrap();
    }
    let requests = fake.seen().requests;
    let connections: Vec<_> = requests.iter().map(|request| request.connection).collect();
    assert_eq!(connections, [0, 1, 0, 1]);
}

/// Regression test: each ended runtime left three descriptors behind.
#[test]
fn connection_of_an_ended_runtime_is_closed() {
    let server = Runtime::new().unwrap();
    let fake = server.block_on(Fake::script([Act::ok(r#"{"rings":[]}"#)]));
    let client = Client::new([&*fake.url]).unwrap();
    for _ in 0..2 {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(client.list_rings()).unwrap();
    }
    server.block_on(fake.until("a closed connection", |seen| seen.closed_idle == [0]));
}
