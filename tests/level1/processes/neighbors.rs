//! What proxies, monitoring systems, editors and scripts expect of a node and the command line.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use jepsen_lite::{Cluster, wait_for};
use lockring_client::wire::ErrorCode;
use serde_json::json;

use crate::support::calls::{Caller, LONG_MS};
use crate::support::{cluster_options, lockring_command, metric, one_node, three_nodes};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A process that is killed on drop.
struct Process(Child);

impl Process {
    /// Starts a command, and waits for its first line of output.
    fn started(command: &mut Command) -> (Self, String) {
        let mut process = Self(command.stdout(Stdio::piped()).spawn().unwrap());
        let mut line = String::new();
        let output = process.0.stdout.as_mut().unwrap();
        BufReader::new(output).read_line(&mut line).unwrap();
        (process, line)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Sends the bytes, and returns everything that is received until the connection closes.
fn exchange(address: &str, request: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

/// The text with a byte order mark, CRLF and stray spaces.
fn as_pasted(text: &str) -> String {
    format!("\u{feff}{} \r\n", text.replace('\n', " \r\n  "))
}

#[tokio::test]
async fn health_check_of_haproxy_fails_without_a_quorum() {
    let mut cluster = three_nodes().await;
    let api = cluster.api(1);
    let has_status = async |status: &str| {
        let response = exchange(api.address(), "OPTIONS /readyz HTTP/1.0\r\n\r\n");
        (response.split(' ').nth(1) == Some(status)).then_some(())
    };
    let is_ready = async || has_status("204").await;
    wait_for("status 204", TIMEOUT, is_ready).await.unwrap();
    cluster.kill(2).unwrap();
    cluster.kill(3).unwrap();
    let is_unready = async || has_status("503").await;
    wait_for("status 503", TIMEOUT, is_unready).await.unwrap();
}

#[tokio::test]
async fn error_counters_exist_before_the_first_error() {
    let cluster = one_node().await;
    for code in ErrorCode::ALL {
        let name = format!("lockring_http_errors_total{{code=\"{code}\"}}");
        let count = metric(cluster.api(1).url(), &name).await;
        // The test has waited for the node to become ready.
        assert!(count == 0 || code.status() >= 500, "{code}");
    }
}

#[tokio::test]
async fn watching_ends_when_the_cluster_is_created_anew() {
    let mut cluster = one_node().await;
    let api = cluster.api(1);
    let caller = Caller::of(&cluster);
    let session = caller.open("worker").await;
    caller.acquire(&session, "job", 0).await;
    let session = api.post("/v1/sessions", json!({ "ttl_ms": LONG_MS })).await;
    let member = json!({ "session": session.unwrap().body["session"] });
    let joined = api.put("/v1/rings/r/members/a", member).await.unwrap();
    assert_eq!(joined.status, 200, "{}", joined.body);
    let watchers = [["watch", "--after", "0"], ["ring", "watch", "r"]].map(|arguments| {
        let mut command = lockring_command();
        Process::started(command.args(arguments).args(["--endpoints", api.url()])).0
    });

    cluster.kill(1).unwrap();
    cluster.wipe(1).unwrap();
    cluster.restart(1).unwrap();
    let is_created = async || api.init().await.ok();
    wait_for("a cluster", TIMEOUT, is_created).await.unwrap();

    for mut watcher in watchers {
        let ended = async || watcher.0.try_wait().unwrap();
        let status = wait_for("the exit", TIMEOUT, ended).await.unwrap();
        assert_eq!(status.code(), Some(5));
    }
}

#[tokio::test]
async fn files_and_variables_work_as_they_are_pasted() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let issue = |host: &str| {
        let mut command = lockring_command();
        let issued = command.args(["cert", host, "--dir", &path("")]).output();
        let issued = issued.unwrap();
        assert!(issued.status.success(), "{issued:?}");
    };
    issue("127.0.0.1");
    let mut options = cluster_options(1);
    options.ca = Some(std::fs::read_to_string(path("ca.pem")).unwrap());
    std::fs::write(path("token"), "token-of-a-worker").unwrap();
    for name in [
        "127.0.0.1.pem",
        "127.0.0.1.key",
        "ca.pem",
        "ca.key",
        "token",
    ] {
        let text = std::fs::read_to_string(path(name)).unwrap();
        std::fs::write(path(name), as_pasted(&text)).unwrap();
    }
    issue("another");

    let [certificate, key, ca, token] =
        ["127.0.0.1.pem", "127.0.0.1.key", "ca.pem", "token"].map(path);
    options.sections = format!(
        "[tls]\ncertificate = {certificate:?}\nkey = {key:?}\nca = {ca:?}\n\
         [[tokens]]\nname = 'worker'\nfile = {token:?}\npermissions = ['read', 'lock']\n"
    );
    options
        .environment
        .push(("LOCKRING_LOG_FORMAT".into(), as_pasted("text")));
    let cluster = Cluster::start(options).await.unwrap();

    let api = cluster.api(1);
    let variables = [
        ("LOCKRING_ENDPOINTS", api.url()),
        ("LOCKRING_TOKEN_FILE", &token),
        ("LOCKRING_CACERT", &ca),
        ("LOCKRING_CERT", &certificate),
        ("LOCKRING_KEY", &key),
        ("LOCKRING_TOKEN", ""),
        ("LOCKRING_CACHE_TTL", "1h"),
        ("LOCKRING_CACHE_TLS_CERTIFICATE", &certificate),
        ("LOCKRING_CACHE_TLS_KEY", &key),
        ("LOCKRING_CACHE_TLS_CA", &ca),
    ];
    let mut cache = lockring_command();
    cache.args(["cache", "--listen", "127.0.0.1:0"]);
    cache.envs(variables.map(|(name, value)| (name, as_pasted(value))));
    let (_cache, line) = Process::started(&mut cache);
    assert!(line.contains("is ready"), "{line}");
}

#[tokio::test]
async fn cache_password_works_as_it_is_pasted() {
    let cluster = one_node().await;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, as_pasted("hunter2")).unwrap();
    for (ring, variable, value) in [
        ("a", "LOCKRING_CACHE_PASSWORD", "hunter2"),
        (
            "b",
            "LOCKRING_CACHE_PASSWORD_FILE",
            file.path().to_str().unwrap(),
        ),
    ] {
        let mut cache = lockring_command();
        cache.args([
            "cache",
            "--listen",
            "127.0.0.1:0",
            "--ttl",
            "1h",
            "--ring",
            ring,
        ]);
        cache.env("LOCKRING_ENDPOINTS", cluster.api(1).url());
        let (_cache, line) = Process::started(cache.env(variable, as_pasted(value)));
        let (_, address) = line.trim().split_once("redis://").unwrap();
        for password in ["hunter2", &as_pasted("hunter2")] {
            let length = password.len();
            let request = format!("*2\r\n$4\r\nAUTH\r\n${length}\r\n{password}\r\nQUIT\r\n");
            assert_eq!(exchange(address, &request), "+OK\r\n+OK\r\n");
        }
    }
}

#[test]
fn password_in_the_list_of_members_is_not_printed() {
    for password in ["hunter2", "hunter2,x", "hunter2;x"] {
        for arguments in [&["serve"][..], &["serve", "--help"]] {
            let members = format!("1=http://user:{password}@127.0.0.1:1,127.0.0.1:2");
            let mut serve = lockring_command();
            let output = serve
                .args(arguments)
                .env("LOCKRING_MEMBERS", members)
                .output();
            let output = output.unwrap();
            let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            assert!(printed.contains("LOCKRING_MEMBERS"), "{printed}");
            assert!(!printed.contains("hunter2"), "{printed}");
        }
    }
}
