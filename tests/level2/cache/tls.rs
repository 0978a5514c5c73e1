//! Cache nodes that accept only TLS.

use std::path::Path;

use super::run;
use crate::support::cache::{CacheNode, settled};
use crate::support::one_node;

const LOCKRING: &str = env!("CARGO_BIN_EXE_lockring");

#[tokio::test]
async fn redis_cli_connects_with_tls() {
    let cluster = one_node().await;
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let cert = ["cert", "127.0.0.1", "--dir", &file("")];
    run(Path::new(LOCKRING), &cert).await;
    let ca = file("ca.pem");
    let options = [
        format!("--tls-certificate={}", file("127.0.0.1.pem")),
        format!("--tls-key={}", file("127.0.0.1.key")),
        format!("--tls-ca={ca}"),
    ];
    let options = options.each_ref().map(String::as_str);
    let start = |member| CacheNode::start(&cluster, dir.path(), member, &options);
    let a = start("a");
    let b = start("b");
    settled(&cluster.api(1), &["a", "b"]).await;

    let redis_cli = async |port: &str, words: &[&str]| {
        let tls = ["--tls", "--cacert", &ca, "-p", port];
        run(Path::new("redis-cli"), &[&tls, words].concat()).await
    };
    let (_, a) = a.address.rsplit_once(':').unwrap();
    let (_, b) = b.address.rsplit_once(':').unwrap();
    for n in 0..10 {
        let key = format!("tls:{n}");
        assert_eq!(redis_cli(a, &["set", &key, "v"]).await, "OK\n");
        assert_eq!(redis_cli(b, &["get", &key]).await, "v\n");
    }
}
