//! The commands of "Locks over HTTP", run as they are printed.

use crate::support::{snippets, three_nodes};

const PAGE: &str = include_str!("../../../docs/http/README.md");

/// Holds the locks of the two loops for longer than one request can wait.
const HOLDERS: &str = r#"for lock in report backup; do
    curl -fsS --json '{"ttl_ms": 28000}' $api/locks/$lock/acquire
done
"#;

#[tokio::test]
async fn curl_succeeds_only_with_the_lock() {
    let cluster = three_nodes().await;
    let page = PAGE.replace("http://127.0.0.1:7420", cluster.api(1).url());
    let blocks: Vec<_> = snippets::blocks(&page).map(|(_, code)| code).collect();
    let [take, renew, check, wait, release, repeat, poll] = blocks[..] else {
        panic!("each block needs a test: {blocks:?}");
    };

    // The two loops wait side by side.
    let loops = format!("{HOLDERS}({repeat}) &\n{poll}wait $!\n");
    let script = [take, renew, check, wait, release, renew, check, &loops];
    let script = script.into_iter().map(|code| ("sh", code));
    let directory = tempfile::tempdir().unwrap();
    let output = snippets::run(script, directory.path(), &cluster.endpoints());

    let endings = [
        "I have the lock\n",
        r#""leases":1}"#,
        "still held\n",
        "408\nstill busy\n",
        r#""replayed":false}"#,
        "410\nstop the work\n",
        "412\n",
    ];
    for (printed, ending) in output.split("== ").skip(1).zip(endings) {
        assert!(printed.ends_with(ending), "no {ending:?} in {output}");
    }
    let waits = output.matches("I have waited for the lock");
    assert_eq!(waits.count(), 2, "{output}");
}
