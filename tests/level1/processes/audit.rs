//! The audit log, and access tokens that are read from files.

use std::collections::BTreeSet;
use std::fs;
use std::process::Stdio;
use std::time::Duration;

use jepsen_lite::{Cluster, wait_for};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::support::{cluster_options, lockring_command, metrics, snippets};

const SECURITY: &str = include_str!("../../../docs/security/audit-log.md");

/// An operator's access token. `sha256` is the hash of the string `secret`.
const TOKENS: &str = r#"
[[tokens]]
name = "ops"
sha256 = "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b"
permissions = ["read", "operate"]
"#;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Starts a node that writes an audit log.
async fn start(sections: &str, filter: &str) -> Cluster {
    let mut options = cluster_options(1);
    options.sections = sections.to_owned();
    options.environment = [("AUDIT_LOG", "{dir}/audit"), ("LOG", filter)]
        .map(|(name, value)| (format!("LOCKRING_{name}"), value.to_owned()))
        .to_vec();
    Cluster::start(options).await.unwrap()
}

/// The lines of the audit log after the creation of the cluster.
fn lines(cluster: &Cluster) -> Vec<Value> {
    let log = fs::read_to_string(cluster.dir().join("audit")).unwrap_or_default();
    let lines = log.lines().map(|line| serde_json::from_str(line).unwrap());
    lines
        .filter(|line: &Value| line["call"] != "init_cluster")
        .collect()
}

#[tokio::test]
async fn denied_requests_and_operators_are_in_the_audit_log() {
    let cluster = start(TOKENS, "warn").await;
    let api = cluster.api(1);
    api.get("/v1/locks").await.unwrap().expect(401).unwrap();
    let ops = api.with_token("secret");
    let opened = ops.post("/v1/sessions", json!({})).await;
    opened.unwrap().expect(403).unwrap();
    let mut redis = TcpStream::connect(cluster.redis(1)).await.unwrap();
    redis.write_all(b"AUTH guess\r\n").await.unwrap();
    assert_eq!(redis.read_u8().await.unwrap(), b'-');

    let token = cluster.dir().join("token");
    fs::write(&token, "secret\n").unwrap();
    let broken = lockring_command()
        .args([
            "break",
            "db",
            "--reason",
            "test",
            "--endpoints",
            api.url(),
            "--token-file",
        ])
        .arg(&token)
        .output()
        .unwrap();
    assert!(broken.status.success(), "{broken:?}");

    let lines = wait_for("the audit log", TIMEOUT, async || {
        Some(lines(&cluster)).filter(|lines| lines.len() >= 4)
    });
    let lines = lines.await.unwrap();
    let [denied, forbidden, redis, operated] = &lines[..] else {
        panic!("{lines:?}");
    };
    assert_eq!(
        (&forbidden["token"], &forbidden["status"]),
        (&"ops".into(), &403.into())
    );
    assert_eq!(
        (&redis["message"], &redis["call"]),
        (&"denied".into(), &"AUTH".into())
    );
    assert!(!redis.to_string().contains("guess"), "{redis}");
    assert_eq!(
        (&denied["message"], &denied["status"]),
        (&"denied".into(), &401.into())
    );
    assert_eq!(denied["address"], "127.0.0.1");
    assert_eq!(
        (&operated["token"], &operated["call"]),
        (&"ops".into(), &"break".into())
    );
    assert_eq!(operated["path"], "/v1/locks/db/break");

    // The example in the documentation is a denied request with a token.
    let mut examples = snippets::blocks(SECURITY).filter(|(language, _)| *language == "json");
    let example: Value = serde_json::from_str(examples.next().unwrap().1).unwrap();
    let fields = |line: &Value| line.as_object().unwrap().keys().cloned().collect();
    let example: BTreeSet<String> = fields(&example);
    let denied: BTreeSet<String> = fields(denied);
    assert_eq!(example, &denied | &BTreeSet::from(["token".to_owned()]));
}

#[tokio::test]
async fn denied_request_with_a_long_path_has_a_short_line_in_the_audit_log() {
    let cluster = start(TOKENS, "warn").await;
    let path = format!("/v1/locks/{}", "x".repeat(20_000));
    let denied = cluster.api(1).get(&path).await;
    denied.unwrap().expect(401).unwrap();
    let line = wait_for("the line of the request", TIMEOUT, async || {
        lines(&cluster).pop()
    });
    let line = line.await.unwrap().to_string();
    assert!(line.len() < 1_000, "{} bytes", line.len());
}

#[tokio::test]
async fn request_of_a_disconnected_client_is_in_the_audit_log() {
    let cluster = start("", "info,audit=debug").await;
    let api = cluster.api(1);
    let held = api.post("/v1/locks/db/acquire", json!({})).await;
    held.unwrap().expect(200).unwrap();
    let mut client = TcpStream::connect(api.address()).await.unwrap();
    let request = "POST /v1/locks/db/acquire HTTP/1.1\r\nhost: test\r\n\
                   content-type: application/json\r\ncontent-length: 17\r\n\r\n\
                   {\"wait_ms\":20000}";
    client.write_all(request.as_bytes()).await.unwrap();
    let waits = wait_for("the wait", TIMEOUT, async || {
        let lock = api.get("/v1/locks/db").await.ok()?;
        (lock.body["queue_total"] == 1).then_some(())
    });
    waits.await.unwrap();
    drop(client);
    let line = wait_for("the line of the request", TIMEOUT, async || {
        let mut lines = lines(&cluster).into_iter();
        lines.find(|line| line["call"] == "acquire" && line["status"].is_null())
    });
    assert_eq!(line.await.unwrap()["message"], "changed");
}

#[tokio::test]
async fn redis_client_that_deletes_the_lock_of_another_is_in_the_audit_log() {
    let cluster = start("", "info").await;
    let held = cluster.api(1).post("/v1/locks/db/acquire", json!({})).await;
    held.unwrap().expect(200).unwrap();
    let mut redis = TcpStream::connect(cluster.redis(1)).await.unwrap();
    let requests = b"SET own token\r\nDEL own\r\nDEL db\r\nQUIT\r\n";
    redis.write_all(requests).await.unwrap();
    let mut replies = String::new();
    redis.read_to_string(&mut replies).await.unwrap();
    assert_eq!(replies, "+OK\r\n:1\r\n:1\r\n+OK\r\n");
    let lines = wait_for("the audit log", TIMEOUT, async || {
        Some(lines(&cluster)).filter(|lines| !lines.is_empty())
    });
    let lines = lines.await.unwrap();
    assert_eq!(lines.len(), 1, "{lines:?}");
    assert_eq!(
        (&lines[0]["message"], &lines[0]["call"]),
        (&"operated".into(), &"DEL".into())
    );
}

#[tokio::test]
async fn node_serves_and_stops_although_nobody_reads_its_log() {
    let mut cluster = start("", "info").await;
    cluster.kill(1).unwrap();
    let mut node = tokio::process::Command::from(lockring_command())
        .args([
            "serve",
            "--exit-with-parent",
            "--log=info,audit=debug,openraft=debug",
            "--config",
        ])
        .arg(cluster.config_path(1))
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();

    let api = cluster.api(1);
    let is_ready = async || api.get("/readyz").await.ok()?.expect(200).ok();
    wait_for("the node", TIMEOUT, is_ready).await.unwrap();

    while metrics(api.url())
        .await
        .contains("lockring_log_dropped_lines_total 0")
    {
        let opened = api.post("/v1/sessions", json!({})).await;
        opened.unwrap().expect(201).unwrap();
    }
    assert!(
        metrics(api.url())
            .await
            .contains("lockring_log_dropped_lines_total")
    );

    // `wait` closes the node's standard input, which makes the node exit.
    let ended = tokio::time::timeout(TIMEOUT, node.wait()).await;
    assert!(ended.unwrap().unwrap().success());
}

#[tokio::test]
async fn reload_does_not_turn_access_control_off() {
    let cluster = start(TOKENS, "info").await;
    let config = fs::read_to_string(cluster.config_path(1)).unwrap();
    let (without_tokens, _) = config.split_once("[[tokens]]").unwrap();
    fs::write(cluster.config_path(1), without_tokens).unwrap();
    let is_refused = async || {
        cluster
            .log_tail(1)
            .contains("requires a restart")
            .then_some(())
    };
    wait_for("the error", TIMEOUT, is_refused).await.unwrap();
    cluster
        .api(1)
        .get("/v1/locks")
        .await
        .unwrap()
        .expect(401)
        .unwrap();
}
