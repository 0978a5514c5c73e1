//! Starts locally installed servers for a test. Each server listens on a free loopback port, and
//! stores its files in a temporary directory.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use jepsen_lite::{ReservedPort, isolated_command, wait_for};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::net::TcpStream;

const READY_WITHIN: Duration = Duration::from_secs(60);

/// A server that runs until it is dropped.
#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) port: u16,
    process: Child,
    stop_signal: Signal,
    _dir: TempDir,
}

impl Drop for Server {
    fn drop(&mut self) {
        let pid = Pid::from_raw(self.process.id().cast_signed()).expect("it has a process id");
        let _ = kill_process(pid, self.stop_signal);
        let _ = self.process.wait();
    }
}

impl Server {
    /// Starts PostgreSQL. It accepts connections without a password.
    pub(crate) async fn postgres() -> Self {
        let bin = postgres_bin();
        let dir = tempfile::Builder::new()
            .prefix("lockring-")
            .tempdir()
            .unwrap();

        let mut as_user = Vec::new();
        // PostgreSQL refuses to run as root.
        if rustix::process::geteuid().is_root() {
            let (uid, gid) = ids_of("postgres");
            std::os::unix::fs::chown(dir.path(), Some(uid), Some(gid)).unwrap();
            as_user = vec![
                format!("--reuid={uid}"),
                format!("--regid={gid}"),
                "--clear-groups".into(),
            ];
        }

        let data = dir.path().join("data");
        let made = isolated_command("setpriv")
            .args(&as_user)
            .arg(bin.join("initdb"))
            .args([
                "--username=postgres",
                "--auth=trust",
                "--no-sync",
                "--encoding=UTF8",
            ])
            .args(["--locale=C", "-D"])
            .arg(&data)
            .current_dir(dir.path())
            .output()
            .unwrap();
        assert!(
            made.status.success(),
            "{}",
            String::from_utf8_lossy(&made.stderr)
        );

        Self::start(dir, Signal::QUIT, |port, dir| {
            let mut command = isolated_command("setpriv");
            // `--pdeathsig` stops the server even if the test process is killed.
            command
                .args(&as_user)
                .args(["--pdeathsig", "QUIT"])
                .arg(bin.join("postgres"))
                .arg("-D")
                .arg(&data)
                .args([
                    "-h",
                    "127.0.0.1",
                    "-p",
                    &port.to_string(),
                    "-c",
                    "fsync=off",
                    "-k",
                    "",
                ])
                .current_dir(dir);
            command
        })
        .await
    }

    /// Starts MariaDB. The user `root` needs no password.
    pub(crate) async fn mariadb() -> Self {
        let dir = tempfile::Builder::new()
            .prefix("lockring-")
            .tempdir()
            .unwrap();

        let mut as_user = Vec::new();
        // MariaDB refuses to run as root, and only root can change to another user.
        if rustix::process::geteuid().is_root() {
            let (uid, gid) = ids_of("mysql");
            std::os::unix::fs::chown(dir.path(), Some(uid), Some(gid)).unwrap();
            as_user.push("--user=mysql");
        }

        let made = isolated_command("mariadb-install-db")
            .args(["--no-defaults", "--auth-root-authentication-method=normal"])
            .args(&as_user)
            .arg(format!("--datadir={}", dir.path().display()))
            // At startup, MariaDB deletes all temporary tables in `TMPDIR`, including those of
            // other servers, so each server needs its own directory.
            .env("TMPDIR", dir.path())
            .output()
            .expect("MariaDB is not installed: apt-get install -y mariadb-server");
        assert!(
            made.status.success(),
            "{}",
            String::from_utf8_lossy(&made.stderr)
        );

        Self::start(dir, Signal::KILL, |port, dir| {
            let mut command = isolated_command("setpriv");
            command
                .args(["--pdeathsig", "KILL", "mariadbd", "--no-defaults"])
                .args(&as_user)
                .args(["--bind-address=127.0.0.1", &format!("--port={port}")])
                .args(["--server-id=1", "--log-bin", "--binlog-format=ROW"])
                .arg("--innodb-flush-log-at-trx-commit=0")
                .arg(format!("--datadir={}", dir.display()))
                .env("TMPDIR", dir)
                .arg(format!("--socket={}", dir.join("socket").display()));
            command
        })
        .await
    }

    /// Starts Redis without persistence.
    pub(crate) async fn redis() -> Self {
        let found = isolated_command("redis-server").arg("--version").output();
        assert!(
            found.is_ok(),
            "Redis is not installed: apt-get install -y redis-server"
        );
        let dir = tempfile::Builder::new()
            .prefix("lockring-")
            .tempdir()
            .unwrap();
        Self::start(dir, Signal::TERM, |port, dir| {
            let mut command = isolated_command("setpriv");
            command
                .args(["--pdeathsig", "KILL", "redis-server", "--bind", "127.0.0.1"])
                .args(["--port", &port.to_string(), "--save", "", "--dir"])
                .arg(dir);
            command
        })
        .await
    }

    /// Starts a server, and waits until it accepts connections.
    async fn start(
        dir: TempDir,
        stop_signal: Signal,
        command: impl Fn(u16, &Path) -> Command,
    ) -> Self {
        let reserved = ReservedPort::open().unwrap();
        let port = reserved.address.port();
        let log = dir.path().join("server.log");
        let mut command = command(port, dir.path());
        let output = File::create(&log).unwrap();
        command.stdout(output.try_clone().unwrap()).stderr(output);
        let mut server = Self {
            port,
            process: command.stdin(Stdio::null()).spawn().unwrap(),
            stop_signal,
            _dir: dir,
        };
        let accepts = wait_for("a connection to the server", READY_WITHIN, async || {
            let ended = server.process.try_wait().unwrap();
            assert_eq!(ended, None, "{}", std::fs::read_to_string(&log).unwrap());
            TcpStream::connect(reserved.address).await.ok()
        });
        accepts.await.unwrap();
        server
    }
}

/// Returns the directory in which Debian installs the PostgreSQL binaries. If multiple versions are
/// installed, the last one in alphabetical order is used.
fn postgres_bin() -> PathBuf {
    let versions = std::fs::read_dir("/usr/lib/postgresql")
        .into_iter()
        .flatten();
    let found = versions.filter_map(|version| {
        let bin = version.ok()?.path().join("bin");
        bin.join("initdb").exists().then_some(bin)
    });
    found
        .max()
        .expect("PostgreSQL is not installed: apt-get install -y postgresql")
}

fn ids_of(user: &str) -> (u32, u32) {
    let users = std::fs::read_to_string("/etc/passwd").unwrap();
    let line = users
        .lines()
        .find(|line| line.split(':').next() == Some(user));
    let fields: Vec<_> = line
        .expect("the package has created this user")
        .split(':')
        .collect();
    (fields[2].parse().unwrap(), fields[3].parse().unwrap())
}
