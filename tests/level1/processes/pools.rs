//! Any free lock of a list, through the command line and the client crate.

use std::process::Output;
use std::time::{Duration, Instant};

use jepsen_lite::Cluster;
use lockring_client::Client;
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::sleep;

use crate::support::calls::{Caller, LONG};
use crate::support::{lockring_command, one_node, three_nodes};

fn exec(cluster: &Cluster, arguments: &str, code: u8) -> Output {
    let script = format!(r#"printf %s "$LOCKRING_LOCK"; exit {code}"#);
    lockring_command()
        .args(["exec", "--endpoints", &cluster.endpoints().join(",")])
        .args(arguments.split(' '))
        .args(["--", "sh", "-c", &script])
        .output()
        .unwrap()
}

#[tokio::test]
async fn each_lock_cools_down_after_a_run_whatever_its_result() {
    let cluster = one_node().await;
    for (code, lock, expected) in [(0, "b", 0), (7, "a", 7), (0, "", 121)] {
        let output = exec(&cluster, "--any b,a --once-per 1h", code);
        assert_eq!(output.status.code(), Some(expected), "{output:?}");
        assert_eq!(output.stdout, lock.as_bytes());
    }
    let separate = exec(&cluster, "--any-lock a --any-lock c,d", 0);
    assert_eq!(separate.stdout, b"c,d", "{separate:?}");
}

#[tokio::test]
async fn caller_waits_for_the_end_of_a_cooldown() {
    let cluster = one_node().await;
    for _ in 0..3 {
        let output = exec(&cluster, "--any a,b --once-per 1s --wait 1m", 7);
        assert_eq!(output.status.code(), Some(7), "{output:?}");
    }
}

#[tokio::test]
async fn cooldown_is_complete_although_the_grant_arrives_late() {
    let cluster = one_node().await;
    let client = Client::new(cluster.endpoints()).unwrap();
    let held = client.lock("a").ttl(LONG).await.unwrap();
    let mut late = lockring_command()
        .args(["exec", "--endpoints", &cluster.endpoints().join(",")])
        .args("--any a --once-per 1h --wait 5m --ttl 5m -- true".split(' '))
        .spawn()
        .unwrap();
    let signal = |signal| kill_process(Pid::from_child(&late), signal).unwrap();
    Caller::of(&cluster).wait_queued("a", 1).await;

    signal(Signal::STOP);
    held.release().await.unwrap();
    sleep(Duration::from_secs(3)).await;
    let resumed = Instant::now();
    signal(Signal::CONT);
    assert!(late.wait().unwrap().success());

    let left = client.get_lock("a").await.unwrap().delayed_for_ms.unwrap();
    let cooldown = resumed.elapsed() + Duration::from_millis(left);
    assert!(cooldown > Duration::from_secs(3599), "{cooldown:?}");
}

#[tokio::test]
async fn exec_rejects_whitespace_around_a_name_of_a_list() {
    let cluster = one_node().await;
    for list in [
        "--any a,\u{a0}b",
        "--any \u{feff}a,b",
        "--any-lock a\u{200b}",
    ] {
        let output = exec(&cluster, list, 0);
        assert_eq!(output.status.code(), Some(120), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("invisible"));
    }
}

#[tokio::test]
async fn exec_rejects_a_period_on_one_permit() {
    let cluster = one_node().await;
    let output = exec(&cluster, "pool --permits 1/3 --once-per 1h", 0);
    assert_eq!(output.status.code(), Some(120), "{output:?}");
    assert!(String::from_utf8(output.stderr).unwrap().contains("--any"));
}

#[tokio::test]
async fn waiting_request_survives_a_failover_and_gets_one_lock() {
    let mut cluster = three_nodes().await;
    let caller = Caller::of(&cluster);
    let client = Client::new(cluster.endpoints()).unwrap();
    let any = || client.lock_any(["a", "b"]).ttl(LONG);
    let [a, b] = [any().await.unwrap(), any().await.unwrap()];
    assert_eq!([a.name(), b.name()], ["a", "b"]);

    let waiting = tokio::spawn(any().wait(Duration::MAX).into_future());
    caller.wait_queued("b", 1).await;
    cluster.kill(cluster.leader().await.unwrap()).unwrap();
    b.save_and_release("cookie").await.unwrap();

    let guard = waiting.await.unwrap().unwrap();
    assert_eq!(guard.name(), "b");
    assert_eq!(guard.checkpoint().as_deref(), Some("cookie"));
    a.release().await.unwrap();
    assert_eq!(caller.held_fence("a").await, None);
}
