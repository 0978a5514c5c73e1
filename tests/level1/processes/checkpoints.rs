//! Checkpoints, through the command line and the client crate.

use std::process::Output;
use std::time::Duration;

use jepsen_lite::link::{Conditions, Flow, Proxy};
use jepsen_lite::{Cluster, wait_for};
use lockring_client::{Client, Error, Mode};

use super::commands::run;
use crate::support::calls::LONG;
use crate::support::redis::{Nodes, send};
use crate::support::{lockring_command, one_node, three_nodes};

/// Runs a script under the lock `job`. In the script, `$0` is the lockring binary.
fn exec(cluster: &Cluster, script: &str) -> Output {
    lockring_command()
        .args(["exec", "job", "--endpoints", &cluster.endpoints().join(",")])
        .args(["--", "sh", "-c", script, env!("CARGO_BIN_EXE_lockring")])
        .env("LOCKRING_CHECKPOINT", "of an outer exec")
        .output()
        .unwrap()
}

#[tokio::test]
async fn job_continues_from_its_checkpoint_after_a_restart_of_all_nodes() {
    let mut cluster = three_nodes().await;
    let show = r#"printf %s "${LOCKRING_CHECKPOINT-unset}""#;
    let save = r#""$0" checkpoint save one && "$0" checkpoint save 'top secret' && exit 7"#;
    let first = exec(&cluster, &format!("{show}; {save}"));
    assert_eq!(first.status.code(), Some(7), "{first:?}");
    assert_eq!(first.stdout, b"unset");

    for id in cluster.ids() {
        cluster.kill(id).unwrap();
        assert!(!cluster.log_tail(id).contains("top secret"));
    }
    for id in cluster.ids() {
        cluster.restart(id).unwrap();
    }
    cluster.leader().await.unwrap();
    let shown = run(&cluster, "checkpoint show job").await;
    assert_eq!(shown, ("top secret\n".to_owned(), 0));
    assert!(run(&cluster, "checkpoint list").await.0.contains("job"));

    let second = exec(&cluster, &format!(r#"{show}; "$0" checkpoint clear"#));
    assert!(second.status.success(), "{second:?}");
    assert_eq!(second.stdout, b"top secret");
    assert_eq!(run(&cluster, "checkpoint show job").await.1, 4);
}

#[tokio::test]
async fn job_saves_any_text_but_only_for_its_own_lock() {
    let cluster = one_node().await;
    for text in ["-h", "-hello", "-5 apples"] {
        let saved = exec(&cluster, &format!(r#""$0" checkpoint save '{text}'"#));
        assert!(saved.status.success(), "{saved:?}");
        let shown = run(&cluster, "checkpoint show job").await;
        assert_eq!(shown, (format!("{text}\n"), 0));
    }
    let other = exec(&cluster, r#""$0" checkpoint save --lock outer 1"#);
    assert_eq!(other.status.code(), Some(2), "{other:?}");
}

#[tokio::test]
async fn delayed_command_does_not_overwrite_the_write_of_a_later_one() {
    let cluster = one_node().await;
    let client = Client::new(cluster.endpoints()).unwrap();
    let guard = client.lock("job").ttl(LONG).await.unwrap();
    let direct = &cluster.endpoints()[0];
    let checkpoint = |endpoint: &str, arguments: &str| {
        tokio::process::Command::from(lockring_command())
            .arg("checkpoint")
            .args(arguments.split(' '))
            .args(["--lock", "job", "--endpoints", endpoint])
            .env("LOCKRING_SESSION", guard.session().to_string())
            .env("LOCKRING_FENCE", guard.fence().to_string())
            .status()
    };

    for (later, expected) in [("save new", Some("new")), ("clear", None)] {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let node = direct.replace("http://", "").parse().unwrap();
        let link = Proxy::open(listener, node, Duration::ZERO).unwrap();
        link.change(|link| link.upstream = Flow::Stalled);
        let earlier = checkpoint(&link.address().to_string(), "save old");
        let has_begun = async || (link.affected() > 0).then_some(());
        wait_for("the earlier request", LONG, has_begun)
            .await
            .unwrap();

        assert!(checkpoint(direct, later).await.unwrap().success());
        link.change(|link| *link = Conditions::default());
        assert!(earlier.await.unwrap().success());
        let stored = client.get_checkpoint("job").await.unwrap();
        assert_eq!(stored.as_ref().map(|it| it.text.as_str()), expected);
    }
}

#[tokio::test]
async fn job_inherits_no_access_token_from_the_command_line() {
    let cluster = one_node().await;
    let output = lockring_command()
        .args(["exec", "job", "--endpoints", &cluster.endpoints().join(",")])
        .args(["--token", "top-secret", "--", "env"])
        .output()
        .unwrap();
    let environment = String::from_utf8_lossy(&output.stdout);
    assert!(environment.contains("LOCKRING_FENCE="), "{output:?}");
    assert!(!environment.contains("top-secret"), "{output:?}");
}

#[tokio::test]
async fn guard_saves_until_its_lock_is_lost() {
    let cluster = one_node().await;
    let client = Client::new(cluster.endpoints()).unwrap();
    let first = client.lock("job").ttl(LONG).await.unwrap();
    assert_eq!(first.checkpoint(), None);
    let saved = tokio::join!(first.save("one"), first.save("two"));
    assert!(matches!(saved, (Ok(()), Ok(()))), "{saved:?}");
    assert_eq!(first.checkpoint().as_deref(), Some("two"));

    // The guard does not know the version of the operator's deletion.
    assert_eq!(run(&cluster, "checkpoint delete job").await.1, 0);
    first.save("three").await.unwrap();
    assert_eq!(run(&cluster, "break job --reason test").await.1, 0);
    assert!(matches!(first.save("late").await, Err(Error::Lost(_))));
    assert!(!first.is_valid());

    let second = client.lock("job").ttl(LONG).await.unwrap();
    assert_eq!(second.checkpoint().as_deref(), Some("three"));
    second.save_and_release("done").await.unwrap();

    let reader = client.lock("job").mode(Mode::Shared).await.unwrap();
    assert_eq!(reader.checkpoint().as_deref(), Some("done"));
    assert!(matches!(
        reader.save("no").await,
        Err(Error::Invalid { .. })
    ));
}

#[tokio::test]
async fn redis_clients_neither_see_nor_delete_a_checkpoint() {
    let nodes = Nodes::one().await;
    let client = Client::new(nodes.cluster.endpoints()).unwrap();
    let guard = client.lock("job").ttl(LONG).await.unwrap();
    guard.save_and_release("done").await.unwrap();

    let mut redis = nodes.connect(1).await;
    for (command, expected) in [
        ("EXISTS job", redis::Value::Int(0)),
        ("DBSIZE", redis::Value::Int(0)),
        ("SET job x NX PX 60000", redis::Value::Okay),
        ("DEL job", redis::Value::Int(1)),
    ] {
        assert_eq!(send(&mut redis, command).await.unwrap(), expected);
    }
    let checkpoint = client.get_checkpoint("job").await.unwrap().unwrap();
    assert_eq!(checkpoint.text.as_str(), "done");
}
