//! Redis requests that wait for their turn. They do so for at most 30 s, and a test build on a busy
//! machine cannot fill its memory with them in that time.

use jepsen_lite::{Cluster, Options, wait_for};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::support::metrics;
use crate::support::redis::{TIMEOUT, optimized_binary, token};

/// Regression test: their turns were not counted, and then they displaced renewals.
#[tokio::test]
async fn acquires_that_wait_for_each_other_are_refused_before_a_connection_is_closed() {
    let mut options = Options::new(optimized_binary());
    options.sections = token("a", r#"permissions = ["read", "lock"]"#);
    let cluster = Cluster::start(options).await.unwrap();
    let script = "for i = 1, 256 do redis.call('set', ARGV[1] .. i, math.random()) end";
    let mut open = Vec::new();
    for _ in 0..30 {
        let mut stream = TcpStream::connect(cluster.redis(1)).await.unwrap();
        let name = "n".repeat(500);
        let requests = (0..32).map(|nth| format!("EVAL {script:?} 1 {nth} {name}\r\n"));
        let requests = format!("AUTH a\r\n{}", requests.collect::<String>());
        stream.write_all(requests.as_bytes()).await.unwrap();
        open.push(stream);
    }
    let count = async |name: &str| -> u64 {
        let text = metrics(cluster.api(1).url()).await;
        let name = format!("lockring_token_{name}_total{{token=\"a\"}} ");
        let value = text.lines().find_map(|line| line.strip_prefix(&name));
        value.expect(&text).parse().unwrap()
    };
    let is_refused = async || (count("refusals").await > 80).then_some(());
    wait_for("refusals", TIMEOUT, is_refused).await.unwrap();
    assert_eq!(count("closed_connections").await, 0);
}
