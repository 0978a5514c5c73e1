//! A cache node reloads its certificate and its access token when their files change.

use std::fs;

use jepsen_lite::{TOKEN, wait_for};
use lockring_client::{Connection, Endpoint, Tls};

use crate::support::cache::{CacheNode, TIMEOUT, settled};
use crate::support::redis::token;
use crate::support::{lockring_command, one_node_with};

#[tokio::test]
async fn node_loads_a_renewed_certificate_and_token() {
    let old = token("old", "permissions = ['read', 'lock']");
    let cluster = one_node_with(&old).await;
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str| dir.path().join(name);
    let certify = || {
        let mut cert = lockring_command();
        let made = cert.args(["cert", "127.0.0.1"]).current_dir(&dir).output();
        assert!(made.unwrap().status.success());
        Tls::builder()
            .ca_pem(fs::read(file("ca.pem")).unwrap())
            .build()
            .unwrap()
    };
    let first = certify();
    fs::write(file("token"), "old").unwrap();
    let options = [
        ("tls-certificate", "127.0.0.1.pem"),
        ("tls-key", "127.0.0.1.key"),
        ("tls-ca", "ca.pem"),
        ("token-file", "token"),
    ];
    let options = options.map(|(option, name)| format!("--{option}={}", file(name).display()));
    let options = options.each_ref().map(String::as_str);
    // With this weight, few slots migrate when the second node joins.
    let with_weight = [&options[..], &["--weight", "16"]].concat();
    let node = CacheNode::start(&cluster, dir.path(), "a", &with_weight);
    let connects = async |tls| {
        let endpoint = Endpoint::parse_with(&format!("https://{}", node.address), Some(tls));
        Connection::open(&endpoint.unwrap(), None, TIMEOUT)
            .await
            .ok()
    };

    for name in ["ca.pem", "ca.key"] {
        fs::remove_file(file(name)).unwrap();
    }
    let has_warned = async || {
        fs::read_to_string(file("a.log"))
            .unwrap()
            .find("cannot reload")
    };
    wait_for("the warning", TIMEOUT, has_warned).await.unwrap();
    assert!(connects(&first).await.is_some());
    let second = certify();
    let is_renewed = async || connects(&second).await;
    wait_for("the new certificate", TIMEOUT, is_renewed)
        .await
        .unwrap();

    // The access token keeps its name, and therefore keeps its sessions.
    let new = token("new", "permissions = ['read', 'lock']").replace("new", "old");
    fs::write(file("token"), "new").unwrap();
    for id in cluster.ids() {
        let path = cluster.config_path(id);
        let api = cluster.api(id).with_token("new");
        fs::write(
            &path,
            fs::read_to_string(&path).unwrap().replace(&old, &new),
        )
        .unwrap();
        let is_known = async || api.get("/v1/locks").await.ok()?.expect(200).ok();
        wait_for("the new token", TIMEOUT, is_known).await.unwrap();
    }
    let _other = CacheNode::start(&cluster, dir.path(), "b", &options);
    settled(&cluster.api(1).with_token(TOKEN), &["a", "b"]).await;
}
