//! The admin script of the Helm chart reads the output of `lockring cluster status --json`.

use std::time::Duration;

use jepsen_lite::{isolated_command, wait_for};
use serde_json::json;

use crate::support::three_nodes;

/// What a function of the script reads in the status of this node.
fn read_status(url: &str, call: &str) -> String {
    let script = format!(
        r#"eval "$(sed -n '/^json_nodes/,/^$/p' cluster/chart/admin)"
        "$0" cluster status --json --endpoints {url} | {call}"#
    );
    let output = isolated_command("bash")
        .args(["-c", &script, env!("CARGO_BIN_EXE_lockring")])
        .output()
        .unwrap();
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

#[tokio::test]
async fn admin_script_reads_the_status() {
    let mut cluster = three_nodes().await;
    let api = cluster.api(1);
    // After these entries, no other field has the same number as the index.
    for _ in 0..5 {
        api.post("/v1/sessions", json!({})).await.unwrap();
    }
    // `admin recover` needs the index when there is no majority.
    for (stopped, voters_up) in [(3, "1 2"), (2, "1")] {
        cluster.kill(stopped).unwrap();
        let is_read = async || {
            let status = api.get("/v1/cluster").await.ok()?.body;
            let index = status["nodes"][0]["matched"].to_string();
            let calls = [
                "json_ids",
                "json_voters_up",
                "json_log_index 1",
                "json_log_index 3",
            ];
            let read = calls.map(|call| read_status(api.url(), call));
            println!("{read:?}");
            (read == ["1 2 3", voters_up, &index, ""]).then_some(())
        };
        wait_for("the same as in the JSON", Duration::from_secs(30), is_read)
            .await
            .unwrap();
    }
}
