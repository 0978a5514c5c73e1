//! Runs unmodified Redis lock libraries, using the test clients in this directory.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use jepsen_lite::{WaitProgress, isolated_command, wait_with_progress};
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::redis::{Nodes, TIMEOUT};

pub(crate) const PAGE: &str = "docs/guides/redis-libraries.md";

/// The one-way latency between the nodes. It lets clients on the leader win races against clients
/// on a follower.
pub(crate) const DELAY: Duration = Duration::from_millis(1);

/// How clients choose a node.
#[derive(Clone, Copy)]
pub(crate) enum Route {
    /// Clients use the documented Sentinel settings, and therefore connect to the leader.
    Sentinel,
    /// Each client process is given the address of one node, as if a load balancer had chosen it.
    Spread,
}

/// A library, and how the tests use it.
pub(crate) struct Library {
    pub(crate) name: &'static str,
    /// The string that identifies the library in [`PACKAGES`].
    package: &'static str,
    /// The Redis client that the library uses to connect to the nodes.
    pub(crate) client: &'static str,
    /// Whether the library belongs to the subset that most tests use: one library per language.
    pub(crate) is_usual: bool,
}

const fn library(
    name: &'static str,
    package: &'static str,
    client: &'static str,
    is_usual: bool,
) -> Library {
    Library {
        name,
        package,
        client,
        is_usual,
    }
}

pub(crate) static LIBRARIES: [Library; 12] = [
    library("redisson", "redisson<", "Redisson", true),
    library(
        "spring-integration-redis",
        "spring-integration-redis<",
        "Lettuce",
        false,
    ),
    library("redsync", "redsync/v4", "go-redis", true),
    library("redislock", "bsm/redislock", "go-redis", false),
    library("redlock", "\"redlock\"", "ioredis", true),
    library("redis-semaphore", "redis-semaphore", "ioredis", false),
    library(
        "simple-redis-mutex",
        "simple-redis-mutex",
        "node-redis, without Sentinel",
        false,
    ),
    library("redis-py", "\nredis=", "redis-py", true),
    library("python-redis-lock", "python-redis-lock", "redis-py", false),
    library("walrus", "walrus", "redis-py", false),
    library("portalocker", "portalocker", "redis-py", false),
    library("symfony/lock", "symfony-lock", "phpredis", true),
];

/// The manifests that specify the libraries' versions. The last entry is the version of Symfony
/// Lock that Debian provides.
const PACKAGES: [&str; 5] = [
    include_str!("../../tools/pom.xml"),
    include_str!("go/go.mod"),
    include_str!("../../tools/package.json"),
    include_str!("../../tools/requirements.txt"),
    "symfony-lock 5.4",
];

impl Library {
    fn version(&self) -> &'static str {
        let after = |file: &'static str| Some(file.split_once(self.package)?.1);
        let text = PACKAGES.iter().find_map(|file| after(file)).unwrap();
        let text = text.trim_start_matches(|c: char| !c.is_ascii_digit());
        let end = text.find(|c: char| c != '-' && c != '.' && !c.is_ascii_alphanumeric());
        &text[..end.unwrap_or(text.len())]
    }

    /// Returns the command that runs the test client for this library.
    ///
    /// With 0 contenders, the client checks the library's features and prints those that work.
    /// Otherwise, it prints the holds of its contenders until it is killed. The client connects to
    /// the node `at`, or uses all nodes as Sentinels if `at` is `None`.
    fn command(&self, nodes: &Nodes, at: Option<u64>, contenders: usize) -> Command {
        let ids = nodes
            .cluster
            .ids()
            .filter(|id| at.is_none_or(|at| at == *id));
        let program: &[&str] = match self.client {
            "Redisson" | "Lettuce" => &[
                "java",
                "-cp",
                "target/tools/java/*",
                "tests/support/libraries/Clients.java",
            ],
            "go-redis" => &["target/tools/go-clients"],
            "redis-py" => &[
                "target/tools/python/bin/python",
                "tests/support/libraries/python.py",
            ],
            "phpredis" => &["php", "tests/support/libraries/php.php"],
            _ => &["node", "tests/support/libraries/node.cjs"],
        };

        let mut command = Command::from(isolated_command(program[0]));
        command
            .args(&program[1..])
            .args([self.name, &contenders.to_string()])
            .args(ids.map(|id| nodes.port(id).to_string()))
            .current_dir(env!("CARGO_MANIFEST_DIR"))
            .stdin(Stdio::null())
            .kill_on_drop(true);
        command
    }

    /// Returns this library's row of the table in [`PAGE`], which lists the features that work.
    pub(crate) async fn row(&self, nodes: &Nodes, at: Option<u64>) -> String {
        let output = self.command(nodes, at, 0).output().await;
        let output =
            output.unwrap_or_else(|error| panic!("{}: {error}: run tests/setup", self.name));
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{}: {errors}", self.name);
        let features = String::from_utf8(output.stdout).unwrap();
        let features: Vec<&str> = features.lines().collect();
        let name = self.name;
        let version = self.version();
        let client = self.client;
        format!(
            "| {name} | {version} | {} | {client} |\n",
            features.join(", ")
        )
    }
}

/// An interval during which a client definitely held a lock.
///
/// The interval starts when the response to the acquire arrives. It ends before the release is
/// sent, and before the lock can expire. The times are in nanoseconds on the system's monotonic
/// clock.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Hold {
    lock: String,
    pub(crate) from: u64,
    pub(crate) to: u64,
    pub(crate) library: String,
}

impl Hold {
    pub(crate) fn parse(line: &str) -> Self {
        let words: Vec<&str> = line.split(' ').collect();
        Self {
            lock: words[0].to_owned(),
            from: words[1].parse().unwrap(),
            to: words[2].parse().unwrap(),
            library: words[3].to_owned(),
        }
    }

    /// Whether the lock is private to this client, and therefore uncontended.
    pub(crate) fn is_alone(&self) -> bool {
        self.lock.contains("own")
    }
}

/// Finds two holds of one lock that overlap in time, if there are any. Sorts the holds.
pub(crate) fn overlap(holds: &mut [Hold]) -> Option<[Hold; 2]> {
    holds.sort();
    // If any two holds overlap, then two adjacent holds overlap.
    let mut pairs = holds.windows(2);
    let pair = pairs.find(|pair| pair[0].lock == pair[1].lock && pair[1].from < pair[0].to)?;
    Some([pair[0].clone(), pair[1].clone()])
}

/// Libraries that compete for locks.
pub(crate) struct Contest {
    libraries: usize,
    programs: JoinSet<()>,
    pub(crate) holds: Arc<Mutex<Vec<Hold>>>,
}

impl Contest {
    /// Starts the libraries' test clients. If `are_alone` is `true`, each contender uses only
    /// private locks, with a TTL of one hour.
    pub(crate) fn start(
        nodes: &Nodes,
        route: Route,
        libraries: &[&'static Library],
        contenders: usize,
        are_alone: bool,
    ) -> Self {
        let mut programs = JoinSet::new();
        let holds = Arc::<Mutex<Vec<Hold>>>::default();
        for (nth, &library) in (0..).zip(libraries) {
            let at = matches!(route, Route::Spread).then_some(nth % 3 + 1);
            let mut command = library.command(nodes, at, contenders / libraries.len());
            command.envs(are_alone.then_some(("ALONE", "1")));
            let mut program = command.stdout(Stdio::piped()).spawn().unwrap();
            let holds = Arc::clone(&holds);
            programs.spawn(async move {
                let mut lines = BufReader::new(program.stdout.take().unwrap()).lines();
                while let Some(line) = lines.next_line().await.unwrap() {
                    holds.lock().push(Hold::parse(&line));
                }
                panic!("{} has ended: {:?}", library.name, program.wait().await);
            });
        }
        Self {
            libraries: libraries.len(),
            programs,
            holds,
        }
    }

    /// Waits until each library has reported a hold that matches `is_wanted`, ignoring the first
    /// `after` holds.
    pub(crate) async fn next_holds(&mut self, is_wanted: impl Fn(&Hold) -> bool, after: usize) {
        let look = async || {
            assert!(self.programs.try_join_next().is_none());
            let holds = self.holds.lock();
            let wanted = holds[after..].iter().filter(|hold| is_wanted(hold));
            let served: BTreeSet<_> = wanted.map(|hold| hold.library.clone()).collect();
            Some(if served.len() == self.libraries {
                WaitProgress::Done(())
            } else {
                WaitProgress::At(served)
            })
        };
        let waited = wait_with_progress("a lock for each library", 2 * TIMEOUT, look);
        waited.await.unwrap();
    }
}

/// Lets the libraries compete for locks while leaders are killed, and checks mutual exclusion.
/// Returns the libraries' holds.
pub(crate) async fn contend(
    route: Route,
    libraries: &[&'static Library],
    contenders: usize,
    kills: usize,
) -> Vec<Hold> {
    let mut nodes = Nodes::apart_with_fast_elections(DELAY).await;
    let mut contest = Contest::start(&nodes, route, libraries, contenders, false);
    contest.next_holds(|hold| !hold.is_alone(), 0).await;
    for _ in 0..kills {
        let leader = nodes.cluster.leader().await.unwrap();
        nodes.cluster.kill(leader).unwrap();
        sleep(Duration::from_millis(500)).await;
        nodes.cluster.restart(leader).unwrap();
        nodes.cluster.wait_ready(leader).await.unwrap();
        let after = contest.holds.lock().len();
        sleep(Duration::from_secs(3)).await;
        // Wait for the uncontended locks, so that no gap between their holds spans two kills.
        contest.next_holds(Hold::is_alone, after).await;
    }
    let mut holds = contest.holds.lock().clone();
    assert_eq!(overlap(&mut holds), None);
    let mut counts = BTreeMap::<&str, usize>::new();
    for hold in holds.iter().filter(|hold| !hold.is_alone()) {
        *counts.entry(&hold.library).or_default() += 1;
    }
    println!("certain holds: {counts:?}");
    holds
}

/// Returns the command that runs a scenario of `Redissons.java` in the cluster's directory.
pub(crate) fn redisson(nodes: &Nodes, scenario: &str) -> Command {
    let mut command = Command::from(isolated_command("java"));
    let root = env!("CARGO_MANIFEST_DIR");
    command
        .args(["-cp", &format!("{root}/target/tools/java/*")])
        .args([
            &format!("{root}/tests/support/libraries/Redissons.java"),
            scenario,
        ])
        .args(nodes.cluster.ids().map(|id| nodes.port(id).to_string()))
        .current_dir(nodes.cluster.dir())
        .kill_on_drop(true);
    command
}
