//! Helpers that run the tool and the server as programs.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::OnceLock;

use jepsen_lite::isolated_command;

/// The tool, with settings for another cluster, which it must not pass on.
pub(crate) fn tool() -> Command {
    let mut tool = isolated_command(env!("CARGO_BIN_EXE_jepsen-lite"));
    tool.env("LOCKRING_MEMBERS", "1=http://127.0.0.1:1,127.0.0.1:2")
        .env("LOCKRING_DATA_DIR", "/dev/null")
        .env("LOCKRING_TOKEN_FILE", "/nonexistent/token")
        .env("LOCKRING_CACERT", "/nonexistent/ca.pem");
    tool
}

/// The server binary of this workspace. It is built if it is missing or outdated.
pub(crate) fn lockring() -> PathBuf {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    let built = BUILT.get_or_init(|| {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
        let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned());
        let mut build = isolated_command(cargo);
        // Use the options of `cargo test` or of `tests/run`, so that nothing is compiled again.
        build.args(["test", "--quiet", "--workspace", "--no-run"]);
        if cfg!(feature = "planted") {
            build.args(["--features", "lockring-sim/planted,jepsen-lite/planted"]);
            build.args(["--config", "profile.dev.package.mlua-sys.opt-level=2"]);
        }
        // Build scripts read these variables, and would run again if they differed.
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
                build.env_remove(&name);
            }
        }
        let build = build.current_dir(root).status();
        assert!(build.unwrap().success());
        Path::new(env!("CARGO_BIN_EXE_jepsen-lite")).with_file_name("lockring")
    });
    built.clone()
}

/// Runs the tool until it has seen enough. A run has a fixed time, in which a slow machine does
/// less. So the next run is three times as long. A violation ends this at once.
pub(crate) fn run_until(
    mut command: impl FnMut(u64) -> Command,
    is_enough: impl Fn(&Output) -> bool,
) -> Output {
    let mut slowness = 1;
    loop {
        let output = command(slowness).output().unwrap();
        let is_final = !matches!(output.status.code(), Some(0 | 2)) || slowness == 27;
        if is_final || is_enough(&output) {
            return output;
        }
        slowness *= 3;
    }
}

/// What a program has printed to stdout and stderr.
pub(crate) fn printed(output: &Output) -> String {
    let out = String::from_utf8_lossy(&output.stdout);
    let error = String::from_utf8_lossy(&output.stderr);
    format!("{out}\n{error}")
}

/// Checks the exit code, and that the output contains `what`.
pub(crate) fn exits_with(output: &Output, code: i32, what: &str) {
    let printed = printed(output);
    assert_eq!(output.status.code(), Some(code), "{printed}");
    assert!(printed.contains(what), "{printed}");
}
