//! Tests one unmodified lock library per language: which features work, and whether mutual
//! exclusion holds between the libraries while leaders are killed.

use std::process::Stdio;

use futures_util::future::join_all;
use jepsen_lite::{Cluster, Options, isolated_command};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::time::timeout;

use crate::support::libraries::{DELAY, Hold, LIBRARIES, PAGE, Route, contend, overlap, redisson};
use crate::support::redis::{Nodes, TIMEOUT, send, token};

#[tokio::test]
async fn one_library_for_each_language_works() {
    let page = std::fs::read_to_string(PAGE).unwrap();
    let nodes = Nodes::apart(DELAY).await;
    let usual = LIBRARIES.iter().filter(|library| library.is_usual);
    for row in join_all(usual.map(|library| library.row(&nodes, None))).await {
        assert!(page.contains(&row), "{PAGE} does not contain {row}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn libraries_exclude_each_other_while_leaders_are_killed() {
    let usual = LIBRARIES.iter().filter(|library| library.is_usual);
    contend(Route::Spread, &usual.collect::<Vec<_>>(), 20, 2).await;
}

#[test]
fn overlapping_holds_are_found() {
    let holds = |text: &str| text.lines().map(Hold::parse).collect::<Vec<_>>();
    assert_eq!(overlap(&mut holds("a 1 5 x\na 5 9 y\nb 2 4 x")), None);
    assert!(overlap(&mut holds("a 1 5 x\na 4 9 y")).is_some());
}

#[tokio::test]
async fn waiters_of_redisson_learn_of_a_release_during_a_failover() {
    let mut nodes = Nodes::apart_with_fast_elections(DELAY).await;
    let mut program = redisson(&nodes, "waiters")
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(program.stdout.take().unwrap()).lines();
    assert_eq!(lines.next_line().await.unwrap().as_deref(), Some("waiting"));
    let leader = nodes.cluster.leader().await.unwrap();
    nodes.cluster.kill(leader).unwrap();
    let mut client = nodes.connect(nodes.cluster.others(leader)[0]).await;
    let release = ["INCR permits", "PUBLISH redisson_sc:{permits} 1"];
    let open = [
        "DEL opens",
        "PUBLISH redisson_countdownlatch__channel__{opens} 0",
    ];
    for request in [release, release, release, open].concat() {
        send(&mut client, request).await.unwrap();
    }
    let ended = timeout(2 * TIMEOUT, program.wait()).await;
    assert!(ended.expect("the waiters wake up").unwrap().success());
}

#[tokio::test]
async fn redisson_works_with_tls_and_a_token_for_a_prefix() {
    const KEYTOOL: &str =
        "keytool -importcert -noprompt -file ca.pem -keystore ca.p12 -storepass changeit";
    assert!(std::fs::read_to_string(PAGE).unwrap().contains(KEYTOOL));

    let files = tempfile::tempdir().unwrap();
    let lockring = env!("CARGO_BIN_EXE_lockring");
    let create = [
        "-c",
        &format!("\"$0\" cert 127.0.0.1 && {KEYTOOL}"),
        lockring,
    ];
    let created = isolated_command("sh")
        .args(create)
        .current_dir(&files)
        .status();
    assert!(created.unwrap().success());

    let names = ["127.0.0.1.pem", "127.0.0.1.key", "ca.pem", "ca.p12"];
    let [certificate, key, ca, store] = names.map(|name| files.path().join(name));
    let rules = ["", "redisson_lock__channel:{", "redisson_unlock_latch:{"];
    let rules = rules.map(|prefix| format!("{{ locks = '{prefix}team-a/*', allow = ['lock'] }}"));
    let mut options = Options::new(lockring);
    options.sections =
        format!("[tls]\ncertificate = {certificate:?}\nkey = {key:?}\nca = {ca:?}\n");
    options.sections += &token("worker", &format!("rules = [{}]", rules.join(",")));
    options.ca = Some(std::fs::read_to_string(ca).unwrap());

    let cluster = Cluster::start(options).await.unwrap();
    std::fs::copy(store, cluster.dir().join("ca.p12")).unwrap();
    let nodes = Nodes { cluster };
    assert!(redisson(&nodes, "tls").status().await.unwrap().success());
}

#[test]
fn page_prints_the_settings_that_are_tested() {
    let programs = [
        include_str!("../../support/libraries/Clients.java"),
        include_str!("../../support/libraries/Redissons.java"),
        include_str!("../../support/libraries/python.py"),
        include_str!("../../support/libraries/go/main.go"),
        include_str!("../../support/libraries/node.cjs"),
    ];
    let bare = |text: &str| text.split_whitespace().collect::<String>();
    let programs = bare(&programs.concat());
    let page = std::fs::read_to_string(PAGE).unwrap();
    for block in page.split("```").skip(1).step_by(2) {
        let (_, code) = block.split_once('\n').unwrap();
        assert!(programs.contains(&bare(code)), "{code}");
    }
}
