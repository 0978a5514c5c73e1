//! A cluster with TLS on all ports, and with access tokens.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::{Output, Stdio};
use std::time::{Duration, SystemTime};

use jepsen_lite::{Api, Cluster};
use rcgen::{CertificateParams, Issuer, KeyPair};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tempfile::TempDir;

use crate::support::calls::{LONG_MS, despite_elections, fresh_key};
use crate::support::{cluster_options, lockring_command};

const TIMEOUT: Duration = Duration::from_secs(30);
const WORKER: &str = "token-of-a-worker";
const READER: &str = "token-of-a-reader";
const WATCHER: &str = "token-of-a-watcher";

/// A certificate authority and its files, created by `lockring cert`.
struct Authority {
    pem: String,
    files: TempDir,
}

impl Authority {
    fn new() -> Self {
        let files = tempfile::tempdir().unwrap();
        let made = lockring_command()
            .args(["cert", "127.0.0.1", "--dir"])
            .arg(files.path())
            .output()
            .unwrap();
        assert!(made.status.success(), "{made:?}");
        let pem = std::fs::read_to_string(files.path().join("ca.pem")).unwrap();
        Self { pem, files }
    }

    /// The `[tls]` section of all nodes. They share a certificate, because they have the same
    /// address.
    fn section(&self) -> String {
        let path = |name: &str| self.files.path().join(name);
        format!(
            "[tls]\ncertificate = {:?}\nkey = {:?}\nca = {:?}\n",
            path("127.0.0.1.pem"),
            path("127.0.0.1.key"),
            path("ca.pem"),
        )
    }

    async fn start(&self, nodes: u64) -> Cluster {
        self.start_for(nodes, &self.pem).await
    }

    /// Starts a cluster whose clients trust these CAs.
    async fn start_for(&self, nodes: u64, trusted: &str) -> Cluster {
        let token = |token: &str, permissions: &str| {
            let digits = Sha256::digest(token.as_bytes());
            let sha256: String = digits.iter().map(|byte| format!("{byte:02x}")).collect();
            format!(
                "[[tokens]]\nname = {token:?}\nsha256 = {sha256:?}\npermissions = {permissions}\n"
            )
        };
        let mut options = cluster_options(nodes);
        options.sections = [
            self.section(),
            token(WATCHER, r#"["read"]"#) + "certificate = 'watcher'\n",
            token(WORKER, r#"["read", "lock"]"#),
            token(READER, r#"["read"]"#),
        ]
        .concat();
        options.ca = Some(trusted.to_owned());
        Cluster::start(options).await.unwrap()
    }
}

/// Requests a lock, and returns the status and the error code.
async fn acquire(api: &Api, lock: &str) -> (u16, Value) {
    let path = format!("/v1/locks/{lock}/acquire");
    let body = json!({"owner": "test", "ttl_ms": LONG_MS});
    let key = fresh_key();
    let request = async || api.post_idempotent(&path, &key, body.clone()).await;
    let answer = despite_elections(request).await;
    (answer.status, answer.body["code"].clone())
}

/// This also tests TLS between nodes: if it did not work, the cluster would not become ready.
#[tokio::test]
async fn cluster_with_tls_and_tokens_serves_only_allowed_requests() {
    let ours = Authority::new();
    let cluster = ours.start(3).await;
    for id in cluster.ids() {
        let api = cluster.api(id);
        let lock = format!("job-{id}");
        let worker = api.with_token(WORKER);
        let reader = api.with_token(READER);
        assert_eq!(acquire(&api, &lock).await, (401, json!("unauthenticated")));
        let unknown = api.with_token("no-such-token");
        assert_eq!(acquire(&unknown, &lock).await.0, 401);
        assert_eq!(acquire(&reader, &lock).await, (403, json!("forbidden")));
        assert_eq!(acquire(&worker, &lock).await.0, 200);
        let path = format!("/v1/locks/{lock}");
        let seen = despite_elections(async || reader.get(&path).await).await;
        let seen = seen.expect(200).unwrap();
        assert!(seen["holders"][0]["fence"].is_u64(), "{seen}");
    }

    let api = cluster.api(1);
    let plain = Api::new(&format!("http://{}", api.address()));
    assert_eq!(acquire(&plain, "job").await.0, 400);
    let other = Authority::new();
    let with_other_ca = Api::with_ca(api.url(), &other.pem).unwrap();
    with_other_ca.get("/readyz").await.unwrap_err();
    // Connections between nodes require a client certificate.
    let peer = format!("https://{}", cluster.peer(1));
    let peer = Api::with_ca(&peer, &ours.pem).unwrap();
    let refused = format!("{:#}", peer.get("/").await.unwrap_err());
    assert!(refused.contains("CertificateRequired"), "{refused}");
}

/// Regression test: an update of rcgen changed its default curve to P-384.
#[test]
fn keys_have_the_curve_that_all_clients_support() {
    let ours = Authority::new();
    for name in ["ca.key", "127.0.0.1.key"] {
        let pem = std::fs::read_to_string(ours.files.path().join(name)).unwrap();
        let key = KeyPair::from_pem(&pem).unwrap();
        assert_eq!(key.algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
    }
}

#[test]
fn certificate_of_a_host_named_ca_does_not_replace_the_ca() {
    let ours = Authority::new();
    let refused = lockring_command()
        .args(["cert", "ca", "--dir"])
        .arg(ours.files.path())
        .output()
        .unwrap();
    assert_eq!(refused.status.code(), Some(2), "{refused:?}");
    let pem = std::fs::read_to_string(ours.files.path().join("ca.pem")).unwrap();
    assert_eq!(pem, ours.pem);
}

#[test]
fn secret_of_random_bytes_is_rejected() {
    let serve = lockring_command()
        .arg("serve")
        .env("LOCKRING_SECRET", OsStr::from_bytes(&[0xff; 32]))
        .output()
        .unwrap();
    let error = String::from_utf8_lossy(&serve.stderr);
    assert_eq!(serve.status.code(), Some(2), "{error}");
    assert!(error.contains("LOCKRING_SECRET must be"), "{error}");
}

#[tokio::test]
async fn running_cluster_with_tls_is_not_replaced_by_a_new_one() {
    let ours = Authority::new();
    let mut cluster = ours.start(3).await;
    cluster.kill(1).unwrap();
    let refused = lockring_command()
        .args(["recover", "--yes", "--data-dir"])
        .arg(cluster.data_dir(1))
        .output()
        .unwrap();
    let error = String::from_utf8(refused.stderr).unwrap();
    assert!(error.contains("node 2 is running"), "{error}");
}

/// Runs `lockring` with a subcommand and options, in the directory with the CA files.
fn lockring(cluster: &Cluster, dir: &Path, subcommand: &[&str], options: &[&str]) -> Output {
    let mut command = lockring_command();
    command
        .args(subcommand)
        .args(["--endpoints", &cluster.endpoints().join(",")])
        .args(options)
        .current_dir(dir)
        .stdin(Stdio::null());
    command.env("SSL_CERT_FILE", "system.pem");
    command.output().unwrap()
}

#[tokio::test]
async fn command_line_uses_the_given_ca_and_token() {
    let ours = Authority::new();
    let cluster = ours.start(1).await;
    let dir = ours.files.path();
    std::fs::write(dir.join("theirs.pem"), Authority::new().pem).unwrap();
    let run = |subcommand: &[&str], options: &[&str]| lockring(&cluster, dir, subcommand, options);
    let trusting = |token| ["--cacert", "ca.pem", "--token", token];

    let granted = run(&["acquire", "demo", "--json"], &trusting(WORKER));
    assert!(granted.status.success(), "{granted:?}");
    let granted: Value = serde_json::from_slice(&granted.stdout).unwrap();
    let seen = run(&["locks", "--json"], &trusting(READER));
    assert!(seen.status.success(), "{seen:?}");
    let seen: Value = serde_json::from_slice(&seen.stdout).unwrap();
    assert_eq!(seen[0]["holders"][0]["fence"], granted["fence"]);

    let expect_code = |code: i32, output: Output| {
        assert_eq!(output.status.code(), Some(code), "{output:?}");
    };
    // The lock is already held.
    expect_code(3, run(&["acquire", "demo"], &trusting(WORKER)));
    // Without an access token, or with a token that lacks the permission.
    expect_code(4, run(&["locks"], &["--cacert", "ca.pem"]));
    expect_code(4, run(&["acquire", "demo"], &trusting(READER)));
    expect_code(4, run(&["cluster", "transfer"], &trusting(WORKER)));
    // The system's root certificates are used only if no CA is specified.
    std::fs::copy(dir.join("theirs.pem"), dir.join("system.pem")).unwrap();
    let without_ca = run(&["locks"], &["--token", WORKER]);
    let message = String::from_utf8_lossy(&without_ca.stderr);
    assert!(message.contains("--cacert"), "{message}");
    expect_code(5, without_ca);
    std::fs::copy(dir.join("ca.pem"), dir.join("system.pem")).unwrap();
    expect_code(0, run(&["locks"], &["--token", WORKER]));
    // A client certificate can be used instead of an access token.
    let mut issue = lockring_command();
    issue.args(["cert", "watcher", "--dir"]).arg(dir);
    expect_code(0, issue.output().unwrap());
    let identity = ["--cert", "watcher.pem", "--key", "watcher.key"];
    expect_code(0, run(&["locks"], &identity));
    expect_code(2, run(&["locks"], &identity[..2]));
    expect_code(2, run(&["locks"], &["--cacert", "none.pem"]));
    let other_ca = ["--cacert", "theirs.pem", "--token", WORKER];
    expect_code(5, run(&["locks"], &other_ca));
}

#[tokio::test]
async fn ca_of_a_running_cluster_is_replaced_without_downtime() {
    let old = Authority::new();
    let new = Authority::new();
    let both = format!("{}{}", old.pem, new.pem);
    let mut cluster = old.start_for(3, &both).await;
    let ids: Vec<u64> = cluster.ids().collect();
    // Replaces all files atomically, as Kubernetes does with a mounted secret.
    let dir = old.files.path();
    let reload = async |cluster: &Cluster, times: usize, cas: &str, certificate: &Authority| {
        let version = dir.join(times.to_string());
        std::fs::create_dir(&version).unwrap();
        std::fs::write(version.join("ca.pem"), cas).unwrap();
        for name in ["127.0.0.1.pem", "127.0.0.1.key"] {
            std::fs::copy(certificate.files.path().join(name), version.join(name)).unwrap();
        }
        let link = |name: &str, to: &Path| {
            std::os::unix::fs::symlink(to, dir.join("new")).unwrap();
            std::fs::rename(dir.join("new"), dir.join(name)).unwrap();
        };
        link("current", &version);
        for name in ["ca.pem", "127.0.0.1.pem", "127.0.0.1.key"] {
            link(name, &Path::new("current").join(name));
        }
        for id in &ids {
            let reloaded = jepsen_lite::wait_for("the new files", TIMEOUT, async || {
                let log = cluster.log_tail(*id);
                (log.matches("reloaded the access tokens").count() == times).then_some(())
            });
            reloaded.await.unwrap();
        }
        // Each request opens a new connection.
        for id in &ids {
            let worker = cluster.api(*id).with_token(WORKER);
            assert_eq!(acquire(&worker, &format!("{id}-{times}")).await.0, 200);
        }
    };
    reload(&cluster, 1, &both, &old).await;
    reload(&cluster, 2, &both, &new).await;
    reload(&cluster, 3, &new.pem, &new).await;

    let with_old_ca = Api::with_ca(cluster.api(1).url(), &old.pem).unwrap();
    with_old_ca.get("/readyz").await.unwrap_err();
    // The nodes accept each other's new certificates, even after a restart.
    for id in &ids {
        cluster.kill(*id).unwrap();
        cluster.restart(*id).unwrap();
        cluster.wait_ready(*id).await.unwrap();
    }
    cluster.kill(ids[0]).unwrap();
    let worker = cluster.api(ids[1]).with_token(WORKER);
    assert_eq!(acquire(&worker, "after").await.0, 200);
}

#[tokio::test]
async fn tokens_and_certificates_are_replaced_without_a_restart() {
    let ours = Authority::new();
    let cluster = ours.start(3).await;
    let api = cluster.api(1);
    let worker = api.with_token(WORKER);
    assert_eq!(acquire(&worker, "before").await.0, 200);
    let watch = async |token: &str| {
        let client = lockring_client::Client::builder()
            .endpoint(api.url())
            .token(token)
            .tls(
                lockring_client::Tls::builder()
                    .ca_pem(ours.pem.as_bytes())
                    .build()
                    .unwrap(),
            );
        let client = client.build().unwrap();
        client.open_stream("/v1/events").await.unwrap().0
    };
    let mut unchanged = watch(WATCHER).await;
    let mut changed = watch(WORKER).await;

    // Reduce the permissions of the worker's access token, and delete the last token, which is the
    // reader's.
    let path = cluster.config_path(1);
    let config = std::fs::read_to_string(&path).unwrap();
    let narrowed = config.replace(r#"["read", "lock"]"#, r#"["read"]"#);
    let (narrowed, _) = narrowed.rsplit_once("[[tokens]]").unwrap();
    std::fs::write(&path, narrowed).unwrap();
    let renewed = lockring_command()
        .args(["cert", "127.0.0.1", "--dir"])
        .arg(ours.files.path())
        .status();
    assert!(renewed.unwrap().success());

    let reloaded = jepsen_lite::wait_for("the new tokens", TIMEOUT, async || {
        (acquire(&worker, "after").await.0 == 403).then_some(())
    });
    reloaded.await.unwrap();
    assert_eq!(acquire(&api.with_token(READER), "after").await.0, 401);
    // Open connections are unaffected, except that the event stream of the changed token is closed.
    let other = cluster.api(2).with_token(WORKER);
    assert_eq!(acquire(&other, "seen").await.0, 200);
    let mut seen = Vec::new();
    while !String::from_utf8_lossy(&seen).contains("seen") {
        assert!(!unchanged.read_stream(&mut seen).await.unwrap());
    }
    seen.clear();
    while !changed.read_stream(&mut seen).await.unwrap() {}
    assert!(!String::from_utf8_lossy(&seen).contains("seen"));

    // An invalid file changes nothing.
    std::fs::write(&path, "nonsense").unwrap();
    let pid = rustix::process::Pid::from_raw(cluster.pid(1).unwrap().cast_signed());
    rustix::process::kill_process(pid.unwrap(), rustix::process::Signal::HUP).unwrap();
    let refused = jepsen_lite::wait_for("the error", TIMEOUT, async || {
        let log = cluster.log_tail(1);
        log.contains("keeping the current one").then_some(())
    });
    refused.await.unwrap();
    assert_eq!(acquire(&worker, "after").await.0, 403);
}

#[tokio::test]
async fn certificate_is_loaded_when_it_becomes_valid() {
    let ours = Authority::new();
    let cluster = ours.start(1).await;
    let path = |name| ours.files.path().join(name);
    let key = |name| KeyPair::from_pem(&std::fs::read_to_string(path(name)).unwrap()).unwrap();
    let issuer = Issuer::from_ca_cert_pem(&ours.pem, key("ca.key")).unwrap();
    let mut renewed = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    // A node detects the new file within two seconds, when the certificate is not valid yet.
    renewed.not_before = (SystemTime::now() + Duration::from_secs(5)).into();
    let renewed = renewed.signed_by(&key("127.0.0.1.key"), &issuer).unwrap();
    std::fs::write(path("127.0.0.1.pem"), renewed.pem()).unwrap();
    let is_loaded = async || cluster.log_tail(1).contains("reloaded the").then_some(());
    jepsen_lite::wait_for("the reload", TIMEOUT, is_loaded)
        .await
        .unwrap();
    assert!(cluster.log_tail(1).matches("cannot reload").count() <= 1);
}

/// An upgrade of the Helm chart can configure an access token before the token's file exists.
#[tokio::test]
async fn node_restarts_before_the_file_of_a_new_token_exists() {
    let ours = Authority::new();
    let mut cluster = ours.start(1).await;
    let path = cluster.config_path(1);
    let file = ours.files.path().join("new");
    let new = format!("[[tokens]]\nname = 'new'\nfile = {file:?}\npermissions = ['lock']\n");
    let never = "[[tokens]]\nname = 'never'\nfile = '/absent'\npermissions = ['lock']\n";
    std::fs::write(
        &path,
        std::fs::read_to_string(&path).unwrap() + &new + never,
    )
    .unwrap();
    cluster.kill(1).unwrap();
    cluster.restart(1).unwrap();
    cluster.wait_ready(1).await.unwrap();
    let api = cluster.api(1).with_token("token-that-is-late");
    assert_eq!(acquire(&api, "job").await.0, 401);
    std::fs::write(&file, "token-that-is-late").unwrap();
    let granted = async || (acquire(&api, "job").await.0 == 200).then_some(());
    let granted = jepsen_lite::wait_for("the new token", TIMEOUT, granted);
    granted.await.unwrap();
}
