//! Subcommands that send requests, as operators and scripts use them.
//!
//! Exit code 2 means that the arguments are invalid, 3 that the lock was held, and 4 that the
//! request was rejected or the leadership was lost. `exec` exits with 123 if the lock was revoked.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use jepsen_lite::{Cluster, wait_for};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::supervisor::TTL_WITH_FULL_MARGIN;
use crate::support::calls::Caller;
use crate::support::{follower_url, lockring_command, one_node, three_nodes};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Creates a `lockring` command for a cluster, with arguments separated by spaces.
fn lockring(cluster: &Cluster, arguments: &str) -> Command {
    let mut command = lockring_command();
    command
        .args(arguments.split(' '))
        .env("LOCKRING_ENDPOINTS", cluster.endpoints().join(","))
        .stdin(Stdio::null());
    command
}

/// Runs a command, and returns its output and its exit code.
pub(crate) async fn run(cluster: &Cluster, arguments: &str) -> (String, i32) {
    let mut command = lockring(cluster, arguments);
    let ran = tokio::task::spawn_blocking(move || command.output().unwrap());
    let ran = ran.await.unwrap();
    let output = String::from_utf8(ran.stdout).unwrap();
    (output, ran.status.code().unwrap())
}

/// Runs a command that must succeed, and returns its JSON output.
async fn json_of(cluster: &Cluster, arguments: &str) -> Value {
    let (output, code) = run(cluster, &format!("{arguments} --json")).await;
    assert_eq!(code, 0, "{arguments}");
    serde_json::from_str(&output).unwrap()
}

async fn session(cluster: &Cluster) -> String {
    let opened = json_of(cluster, "session open --ttl 5m --owner someone").await;
    opened["session"].as_str().unwrap().to_owned()
}

/// A command that runs until it is stopped, with its output.
struct Running {
    process: Child,
    lines: BufReader<ChildStdout>,
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Running {
    fn start(cluster: &Cluster, arguments: &str) -> Self {
        Self::of(lockring(cluster, arguments))
    }

    fn of(mut command: Command) -> Self {
        let mut process = command.stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap());
        Self { process, lines }
    }

    /// Waits for the next line. There is no timeout: if no line arrives, the test hangs until the
    /// timeout in `tests/run` kills the test binary.
    fn line(&mut self) -> Value {
        let mut line = String::new();
        self.lines.read_line(&mut line).unwrap();
        serde_json::from_str(&line).unwrap()
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).unwrap();
    }

    async fn code(&mut self) -> Option<i32> {
        let ended = wait_for("the end of the command", TIMEOUT, async || {
            self.process.try_wait().transpose()
        });
        ended.await.unwrap().unwrap().code()
    }
}

#[test]
fn closed_output_is_not_a_failure() {
    // As in `lockring completions bash | head -1`.
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut command = lockring_command();
    let ran = command.args(["completions", "bash"]).stdout(writer);
    let ran = ran.output().unwrap();
    assert!(ran.status.success() && ran.stderr.is_empty(), "{ran:?}");
}

#[tokio::test]
async fn acquire_supports_all_modes_and_several_locks() {
    let cluster = one_node().await;
    let one = session(&cluster).await;
    let two = session(&cluster).await;
    for session in [&one, &two] {
        let granted = json_of(
            &cluster,
            &format!("acquire cat --session {session} --shared"),
        )
        .await;
        assert_eq!(granted["mode"], "shared");
    }
    let (_, code) = run(&cluster, "acquire cat").await;
    assert_eq!(code, 3, "it is held shared");

    // The value starts with an escape sequence that clears the terminal.
    let value = "\u{1b}[2J{x}";
    let permits = format!("acquire seats --session {one} --permits 2/3 --value {value}");
    let granted = json_of(&cluster, &permits).await;
    assert_eq!(granted["mode"], json!({"permits": 2, "of": 3}));
    let (_, code) = run(&cluster, "acquire seats --permits 2/3").await;
    assert_eq!(code, 3, "only one permit is left");
    let (_, code) = run(&cluster, "acquire seats --permits 1/4 --ttl 10m").await;
    assert_eq!(code, 0, "it fits both totals");
    let (_, code) = run(&cluster, "acquire seats --permits 1/4").await;
    assert_eq!(code, 3, "the first holder allows only three");
    for command in ["locks show seats", "why seats"] {
        let (shown, _) = run(&cluster, command).await;
        assert!(shown.contains("3 of 3 permits in use"), "{shown}");
    }
    for command in [
        format!("acquire gpus --session {one} --permits 1/4"),
        format!("acquire gpus disks --session {one} --permits 1/4"),
        format!("session show {one}"),
        "locks show gpus".to_owned(),
        "history gpus".to_owned(),
    ] {
        let (shown, _) = run(&cluster, &command).await;
        assert!(shown.contains(" (index 0) "), "{command}: {shown}");
    }

    let granted = json_of(&cluster, &format!("acquire a b c --session {two}")).await;
    assert_eq!(granted["leases"].as_array().unwrap().len(), 3);
    let (_, code) = run(&cluster, &format!("acquire x b --session {one}")).await;
    assert_eq!(code, 3, "all or none");
    let (_, code) = run(&cluster, "acquire x y").await;
    assert_eq!(code, 2, "several locks need a session");
    let (_, code) = run(&cluster, &format!("acquire x y --session {one} --wait 1s")).await;
    assert_eq!(code, 2, "only one lock can be waited for");

    let (table, _) = run(&cluster, "locks").await;
    for expected in ["shared +1", "3/3", "exclusive"] {
        assert!(table.contains(expected), "no {expected} in\n{table}");
    }
    assert!(!table.contains("\nx "), "x was acquired:\n{table}");
    let (shown, _) = run(&cluster, "locks show seats").await;
    assert!(shown.contains("{x}"), "{shown:?}");
    assert!(!shown.contains('\u{1b}'), "{shown:?}");
}

#[tokio::test]
async fn lookup_in_a_mistyped_ring_fails() {
    let cluster = one_node().await;
    let ran = run(&cluster, "ring lookup cahce user:42").await;
    assert_eq!(ran, (String::new(), 4));
}

#[tokio::test]
async fn history_and_watch_show_a_broken_lease() {
    let cluster = one_node().await;
    // Start with the first event, because the process may connect late.
    let mut watch = Running::start(&cluster, "watch db/ --json --after 0");
    let session = session(&cluster).await;
    for _ in 0..2 {
        let granted = json_of(&cluster, &format!("acquire db/beacon --session {session}")).await;
        let fence = granted["fence"].as_u64().unwrap();
        let arguments = format!("release db/beacon --session {session} --fence {fence}");
        assert_eq!(run(&cluster, &arguments).await.1, 0);
        assert_eq!(watch.line()["event"], "granted");
        assert_eq!(watch.line()["event"], "released");
    }

    let granted = json_of(&cluster, &format!("acquire db/primary --session {session}")).await;
    let broken = json_of(&cluster, "break db/primary --reason node-7-hangs").await;
    assert_eq!(broken["leases"], 1);
    let (output, code) = run(&cluster, "break db/primary --reason again").await;
    assert_eq!((output.trim(), code), ("db/primary was not held", 0));
    let (output, code) = run(&cluster, "revoke db/primary --reason again").await;
    assert_eq!((output.trim(), code), ("db/primary was not held", 0));
    let (_, code) = run(&cluster, "break db/primary").await;
    assert_eq!(code, 2, "without a reason");

    let next = watch.line();
    assert_eq!(
        (&next["event"], &next["lock"]),
        (&json!("granted"), &json!("db/primary"))
    );
    let next = watch.line();
    assert_eq!(
        (&next["event"], &next["reason"]),
        (&json!("broken"), &json!("node-7-hangs"))
    );
    assert_eq!(next["fence"], granted["fence"]);
    let before = next["revision"].as_u64().unwrap() - 1;
    let mut resumed = Running::start(&cluster, &format!("watch db/ --json --after {before}"));
    assert_eq!(resumed.line(), next);

    let history = json_of(&cluster, "history db/primary").await;
    let kinds: Vec<_> = history["events"]
        .as_array()
        .unwrap()
        .iter()
        .map(|event| &event["event"])
        .collect();
    assert_eq!(kinds, ["granted", "broken"]);
    let (table, _) = run(&cluster, "history db/primary").await;
    assert!(
        table.contains("broken by an operator, \"node-7-hangs\""),
        "{table}"
    );
    let limited = json_of(&cluster, "history db/beacon --after 0 --limit 2").await;
    assert_eq!(limited["events"].as_array().unwrap().len(), 2);
    assert!(limited["next"].is_u64());
    let none = json_of(&cluster, "history db/beacon --after 1 --limit 0").await;
    assert_eq!(none, json!({"events": [], "gaps": []}));
}

#[tokio::test]
async fn history_shows_the_most_recent_events_unless_a_start_is_given() {
    let cluster = one_node().await;
    let caller = Caller::of(&cluster);
    let session = caller.open("clerk").await;
    for _ in 0..3 {
        let lease = caller.acquire(&session, "counter", 0).await;
        caller.release(&lease).await;
    }
    let all = json_of(&cluster, "history counter --limit 6").await;
    assert!(all.get("has_earlier").is_none(), "{all}");
    let all = all["events"].as_array().unwrap();
    assert_eq!(all.len(), 6);

    for command in ["history counter --limit 3", "history --limit 3"] {
        let expected = json!({"events": all[3..], "gaps": [], "has_earlier": true});
        assert_eq!(json_of(&cluster, command).await, expected);
    }
    let first = json_of(&cluster, "history counter --since 24h --limit 3").await;
    assert_eq!(first["events"], json!(all[..3]));
}

#[tokio::test]
async fn command_is_stopped_when_its_lock_is_revoked() {
    let cluster = one_node().await;
    let files = tempfile::tempdir().unwrap();
    let exec = |file: &str, script: &str| {
        // In the script, `$0` is the path of the file.
        let arguments = format!("exec job --ttl {TTL_WITH_FULL_MARGIN} -- sh -c");
        let mut command = lockring(&cluster, &arguments);
        command.arg(script).arg(files.path().join(file));
        Running::of(command)
    };
    // Waits until the script has written its process ID.
    let pid = async |file: &str| {
        let file = files.path().join(file);
        let read =
            async || Pid::from_raw(std::fs::read_to_string(&file).ok()?.trim().parse().ok()?);
        wait_for("the command", TIMEOUT, read).await.unwrap()
    };
    let caller = Caller::of(&cluster);
    let next = caller.open("next").await;

    let polite = "trap 'exit 0' TERM; echo $$ > \"$0\"; while :; do sleep 0.05; done";
    let mut process = exec("polite", polite);
    pid("polite").await;
    json_of(&cluster, "revoke job --reason drain --within 60s").await;
    let granted = caller.acquire(&next, "job", 50_000).await;
    assert_eq!(process.code().await, Some(123));
    caller.release(&granted).await;

    let stubborn = "trap '' TERM; echo $$ > \"$0\"; while :; do sleep 0.05; done";
    let mut process = exec("stubborn", stubborn);
    let command = pid("stubborn").await;
    json_of(&cluster, "revoke job --reason drain --within 60s").await;
    // The operator does not want to wait that long, so a second revocation shortens the deadline.
    json_of(&cluster, "revoke job --reason now --within 8s").await;
    caller.acquire(&next, "job", 50_000).await;
    let is_dead = !std::path::Path::new(&format!("/proc/{command}")).exists();
    assert!(
        is_dead,
        "the command was still running after the next grant"
    );
    assert_eq!(process.code().await, Some(123));
}

#[tokio::test]
async fn election_leader_resigns_on_request() {
    let cluster = one_node().await;
    let vacant = run(&cluster, "election show scheduler").await;
    assert_eq!(vacant, ("no leader\n".to_owned(), 6));
    let vacant = run(&cluster, "election show scheduler --json").await;
    assert_eq!(vacant, ("null\n".to_owned(), 6));
    let mut observer = Running::start(&cluster, "election observe scheduler --json");
    assert_eq!(observer.line(), Value::Null);

    let mut first = Running::start(&cluster, "election campaign scheduler --json --value one");
    assert_eq!(first.line()["state"], "leads");
    assert_eq!(observer.line()["value"], "one");
    let (_, code) = run(&cluster, "election campaign scheduler --wait 100ms").await;
    assert_eq!(code, 3);
    let mut second = Running::start(&cluster, "election campaign scheduler --json --value two");
    Caller::of(&cluster).wait_queued("scheduler", 1).await;

    json_of(
        &cluster,
        "election resign scheduler --reason drain --within 60s",
    )
    .await;
    assert_eq!(first.line()["state"], "resigns");
    assert_eq!(first.code().await, Some(0));
    assert_eq!(second.line()["state"], "leads");
    let shown = json_of(&cluster, "election show scheduler").await;
    assert_eq!(shown["value"], "two");

    second.signal(Signal::TERM);
    assert_eq!(second.line()["state"], "resigns");
    assert_eq!(second.code().await, Some(0));
    let mut last = observer.line();
    while !last.is_null() {
        last = observer.line();
    }

    let mut third = Running::start(&cluster, "election campaign scheduler --json");
    assert_eq!(third.line()["state"], "leads");
    json_of(&cluster, "break scheduler --reason now").await;
    assert_eq!(third.code().await, Some(4));
}

#[tokio::test]
async fn operator_ends_a_session_through_a_follower() {
    let cluster = three_nodes().await;
    let follower = follower_url(&cluster).await;
    let at_follower = |arguments| format!("{arguments} --endpoints {follower}");
    let session = session(&cluster).await;
    let acquire = at_follower(format!("acquire job --session {session}"));
    json_of(&cluster, &acquire).await;
    let close = at_follower(format!("session close {} --reason stolen", &session[..8]));
    let closed = json_of(&cluster, &close).await;
    assert_eq!(closed["released"][0]["lock"], "job");
    let renew = at_follower(format!("session renew {session}"));
    assert_eq!(run(&cluster, &renew).await.1, 4);
}

#[tokio::test]
async fn empty_variables_count_as_unset() {
    let cluster = one_node().await;
    let mut command = tokio::process::Command::from(lockring(&cluster, "locks"));
    for name in ["TOKEN", "TOKEN_FILE", "CACERT", "CERT", "KEY"] {
        command.env(format!("LOCKRING_{name}"), "");
    }
    let ran = command.output().await.unwrap();
    assert!(ran.status.success(), "{ran:?}");
}

/// Starts a server that responds to each request with `body`. Returns the server's URL, and a
/// channel that receives the head of each request.
fn fake_node(body: &Value) -> (String, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let head = "HTTP/1.1 200 OK\r\nlockring-revision: 1\r\nconnection: close";
    let body = body.to_string();
    let response = format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    let (heads, received) = mpsc::channel();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let _ = heads.send(lines.take_while(|line| !line.is_empty()).collect());
            let _ = stream.write_all(response.as_bytes());
        }
    });
    (url, received)
}

/// Regression test: if there was no leader, `status` sent the access token to every member's
/// address.
#[test]
fn status_sends_the_token_only_to_configured_endpoints() {
    let report = |nodes| json!({"cluster": "c", "leader": null, "term": 1, "nodes": nodes});
    let (member, at_member) = fake_node(&report(json!([])));
    let node = json!({"id": 1, "api": member, "peer": "a:1", "role": "voter", "reachable": true});
    let (configured, at_configured) = fake_node(&report(json!([node])));

    let status = lockring_command()
        .args(["cluster", "status", "--token", "s3cret"])
        .args(["--endpoints", &configured])
        .output()
        .unwrap();
    assert_eq!(status.status.code(), Some(5), "{status:?}");
    assert!(at_configured.try_iter().any(|head| head.contains("s3cret")));
    let probe = at_member.recv_timeout(TIMEOUT).unwrap();
    assert!(!probe.contains("s3cret"), "{probe}");
}

#[tokio::test]
async fn lease_is_reclaimed_released_and_broken_without_its_session() {
    let cluster = one_node().await;
    let reclaim = "acquire a --owner ci --reclaim --ttl 1h";
    let old = json_of(&cluster, reclaim).await["fence"].clone();
    let new = json_of(&cluster, reclaim).await["fence"].clone();
    for (command, code) in [
        (format!("break a --fence {old} --reason test"), 4),
        (format!("revoke a --fence {old} --reason test"), 4),
        (format!("release a --owner ci --fence {old}"), 4),
        (format!("revoke a --fence {new} --reason test"), 0),
        (reclaim.to_owned(), 4),
        (format!("break a --fence {new} --reason test"), 0),
        (reclaim.to_owned(), 0),
        ("release a --owner ci".to_owned(), 2),
        ("acquire a --reclaim".to_owned(), 2),
        ("release a --fence 1".to_owned(), 2),
    ] {
        assert_eq!(run(&cluster, &command).await.1, code, "{command}");
    }
}

#[tokio::test]
async fn refusal_shows_the_lock_and_the_value_of_its_holder() {
    let cluster = one_node().await;
    json_of(&cluster, "acquire deploy --no-expiry --value freeze\x1b").await;
    for command in [
        "acquire deploy",
        "acquire deploy --wait 1ms",
        "exec deploy -- true",
    ] {
        let error = lockring(&cluster, command).output().unwrap().stderr;
        let error = String::from_utf8(error).unwrap();
        assert!(error.contains("`deploy` is held"), "{error}");
        assert!(error.contains(r#"value is "freeze\u{1b}""#), "{error}");
    }
}
