use std::path::Path;

use super::*;

const MINIMAL: &str = r#"
[cluster]
id = "test"
members = [
    { id = 2, api = "http://127.0.0.1:7430/", peer = "127.0.0.1:7431" },
    { id = 1, api = "http://127.0.0.1:7420", peer = "127.0.0.1:7421" },
]
[node]
id = 1
data_dir = "data"
"#;

fn resolve(text: &str) -> Result<Config, ConfigError> {
    Draft::parse(Path::new("node.toml"), text)?.resolve()
}

fn error(text: &str) -> String {
    resolve(text).expect_err("must be rejected").to_string()
}

#[test]
fn defaults_are_filled_in_and_members_sorted() {
    let config = resolve(MINIMAL).unwrap();
    let ids: Vec<_> = config.cluster.members.iter().map(|m| m.id).collect();
    assert_eq!(ids, [1, 2]);
    assert_eq!(config.cluster.members[1].api, "http://127.0.0.1:7430");
    assert_eq!(config.node.api_listen.to_string(), "127.0.0.1:7420");
    assert_eq!(config.node.peer_listen.to_string(), "127.0.0.1:7421");
    assert_eq!(config.cluster.election_ms, 300);
}

#[test]
fn token_can_be_in_a_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let token = "[[tokens]]\nname = 'ci'\npermissions = ['read']";
    let text = format!("{MINIMAL}{token}\nfile = {:?}", file.path());
    assert!(error(&text).ends_with("is empty"));
    std::fs::write(&file, "abc\n").unwrap();
    let sha256 = resolve(&text).unwrap().node.tokens[0].sha256.unwrap();
    assert_eq!(sha256[..3], [0xba, 0x78, 0x16]);
}

#[test]
fn file_can_come_from_a_windows_editor() {
    let text = format!("\u{feff}{}", MINIMAL.trim().replace('\n', "\r\n"));
    assert_eq!(resolve(&text).unwrap(), resolve(MINIMAL).unwrap());
}

#[test]
fn secret_with_a_newline_matches_the_clean_secret_and_earlier_versions() {
    let keys = |secret: &str| {
        let text = MINIMAL.replace("[cluster]", &format!("[cluster]\nsecret = {secret:?}"));
        resolve(&text).unwrap().cluster.peer_keys()
    };
    let [current, previous] = keys("0123456789abcdef\n");
    assert_eq!([current; 2], keys("0123456789abcdef"));
    let earlier = <sha2::Sha256 as sha2::Digest>::digest("lockring secret\n0123456789abcdef\n");
    assert_eq!(previous, <[u8; 32]>::from(earlier));
}

#[test]
fn errors_name_location_setting_bounds_and_value() {
    let text = MINIMAL.replace("[node]", "election_ms = 5\n[node]");
    let expected = "node.toml:8: cluster.election_ms must be between 30 and 60000, got 5";
    assert_eq!(error(&text), expected);
    let text = MINIMAL.replace("id = 1\n", "id = 1\ncolour = 3\n");
    let unknown = error(&text);
    assert!(unknown.contains("line 10"), "{unknown}");
    assert!(unknown.contains("unknown field `colour`"), "{unknown}");
    let text = MINIMAL.replace("data_dir = \"data\"", "");
    assert!(error(&text).starts_with("missing required setting \"node.data_dir\""));
}

#[test]
fn options_override_the_file() {
    let mut draft = Draft::parse(Path::new("node.toml"), MINIMAL).unwrap();
    draft.node.api_listen = Some(Setting::from_option("127.0.0.1:1".to_owned()));
    assert_eq!(draft.resolve().unwrap().node.api_listen.port(), 1);
    draft.node.api_listen = Some(Setting::from_option("nowhere".to_owned()));
    let error = draft.resolve().expect_err("must be rejected").to_string();
    let expected = "command line or environment: node.api_listen must be IP:PORT, got \"nowhere\"";
    assert_eq!(error, expected);
}

#[test]
fn listening_beyond_loopback_requires_tls_and_tokens_or_insecure() {
    let open = MINIMAL.replace(
        "id = 1\ndata",
        "id = 1\napi_listen = \"0.0.0.0:7420\"\ndata",
    );
    let expected = "node.toml:10: node.api_listen 0.0.0.0:7420 is reachable from other hosts";
    assert!(error(&open).starts_with(expected));
    let by_member = MINIMAL.replace("127.0.0.1:7420", "10.0.0.1:7420");
    assert!(error(&by_member).starts_with("node.toml:4: node.api_listen 10.0.0.1:7420"));
    let insecure = open.replace("data_dir", "insecure = true\ndata_dir");
    assert!(resolve(&insecure).is_ok());
    let tls = "[tls]\ncertificate = 'c'\nkey = 'k'\nca = 'a'\n";
    assert!(error(&format!("{open}{tls}")).contains("configure [tls] and [[tokens]]"));
    let token = format!(
        "[[tokens]]\nname = 'ci'\nsha256 = '{}'\npermissions = ['read', 'lock']\n",
        "0f".repeat(32)
    );
    let secure = resolve(&format!("{open}{tls}{token}")).unwrap();
    assert_eq!(secure.node.tokens[0].sha256, Some([0x0f; 32]));
    // A hash that is too short, and one with signs, which `from_str_radix` would accept.
    for invalid in [token.replace("0f0f", "0f"), token.replace("0f", "+f")] {
        let error = error(&format!("{open}{tls}{invalid}"));
        assert!(error.contains("must be 64 hex characters"), "{error}");
    }
}

#[test]
fn fingerprint_depends_only_on_cluster_settings() {
    let one = resolve(MINIMAL).unwrap();
    let other = MINIMAL.replace("[node]\nid = 1", "election_ms = 700\n[node]\nid = 2");
    let other = resolve(&other).unwrap();
    assert_eq!(one.cluster.fingerprint(), other.cluster.fingerprint());
    assert_eq!(
        one.cluster.fingerprint(),
        5_655_568_017_189_022_694,
        "the format has changed: nodes of different versions would reject each other"
    );
    for change in ["ttl_ms_max = 1000000", "idempotency_window = 20000"] {
        let changed = resolve(&MINIMAL.replace("[node]", &format!("{change}\n[node]"))).unwrap();
        assert_ne!(
            one.cluster.fingerprint(),
            changed.cluster.fingerprint(),
            "{change}"
        );
    }
    // The members of a cluster change, so `members` can differ between its nodes.
    let moved = resolve(&MINIMAL.replace("7431", "7432")).unwrap();
    assert_eq!(one.cluster.fingerprint(), moved.cluster.fingerprint());
    assert_eq!(one.cluster.peer_keys(), moved.cluster.peer_keys());
}

#[test]
fn invalid_members_are_rejected() {
    let member: Member = "3=http://[::1]:80,node-3.example:7421".parse().unwrap();
    assert_eq!(
        (member.id, member.peer.as_str()),
        (3, "node-3.example:7421")
    );
    for (text, expected) in [
        ("3", "expected ID=API,PEER"),
        ("0=http://a:1,b:2", "id must be at least 1"),
        ("1=a:1,b:2", "got \"a:1\""),
        ("1=http://a/x:1,b:2", "api must be"),
        ("1=http://a:1,b", "peer must be HOST:PORT, got \"b\""),
        ("1=http://a:1,b:0", "got \"b:0\""),
        ("1=http://::1:80,b:2", "api must be"),
        ("1=http://a:1,::1", "got \"::1\""),
    ] {
        let error = text.parse::<Member>().expect_err(text).to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
    for (one, other) in [("id = 2", "id = 1"), ("7430", "7420"), ("7431", "7421")] {
        let twice = MINIMAL.replace(one, other);
        assert!(error(&twice).contains("must not contain duplicate IDs or addresses"));
    }
}

#[test]
fn short_secret_is_rejected() {
    let with = |secret: String| MINIMAL.replace("[node]", &format!("secret = '{secret}'\n[node]"));
    // The limit counts characters, not bytes.
    assert!(resolve(&with("ä".repeat(16))).is_ok());
    let error = error(&with("ä".repeat(15)));
    assert!(error.contains("at least 16 characters"), "{error}");
}

#[test]
fn dial_maps_addresses_to_addresses() {
    let with = |dial: &str| MINIMAL.replace("[node]", &format!("[node]\ndial = {dial}"));
    let config = resolve(&with(r#"{ "127.0.0.1:7431" = "tunnel:9000" }"#)).unwrap();
    assert_eq!(config.node.dial["127.0.0.1:7431"], "tunnel:9000");
    let error = error(&with(r#"{ "127.0.0.1:7431" = "tunnel" }"#));
    assert!(
        error.contains("node.dial must map HOST:PORT to HOST:PORT, got \"tunnel\""),
        "{error}"
    );
}

#[test]
fn errors_do_not_contain_secrets() {
    let secret = "31415926535897932";
    for line in [
        format!("secret = x{secret}"),
        format!("secret = {secret}"),
        format!("secret = \u{201c}{secret}\u{201d}"),
        format!("secret = \"{secret}"),
        format!("secrets = \"{secret}\""),
        format!("secret = \"{secret}\"\nsecret = \"{secret}\""),
        format!("election_ms = \"{secret}\""),
        secret.to_owned(),
    ] {
        let message = error(&MINIMAL.replace("[node]", &format!("{line}\n[node]")));
        assert!(message.starts_with("node.toml, line "), "{message}");
        assert!(!message.contains(secret), "{message}");
    }
    let tls = format!("[tls]\ncertificate = 'a'\nca = 'a'\nkey = '-----BEGIN KEY-----{secret}'");
    let message = error(&format!("{MINIMAL}\n{tls}"));
    assert!(!message.contains(secret), "{message}");
    let message = error(&MINIMAL.replacen("http://", &format!("http://user:{secret}@"), 1));
    assert!(!message.contains(secret), "{message}");
}
