//! Unmodified lock libraries of several languages: what works with them, and whether they exclude
//! each other while leaders are killed.
//!
//! `docs/redis/libraries.md` is made from the results. `UPDATE=1` writes it.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use jepsen_lite::{Progress, wait_with_progress};
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::commands::send;
use crate::{Nodes, TIMEOUT};

const PAGE: &str = "docs/redis/libraries.md";

/// A library, and how the tests use it.
struct Library {
    name: &'static str,
    /// How the file that installs it calls it.
    package: &'static str,
    /// The client that connects to the nodes.
    client: &'static str,
    /// Whether each run of the tests uses it: one for each language.
    is_usual: bool,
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

static LIBRARIES: [Library; 12] = [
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

/// The files that install the libraries, and Debian's version of the last one.
const PACKAGES: [&str; 5] = [
    include_str!("../tools/pom.xml"),
    include_str!("clients/go/go.mod"),
    include_str!("../tools/package.json"),
    include_str!("../tools/requirements.txt"),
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

    /// The program for this library. With 0 contenders, it checks the features and prints those
    /// that work. Otherwise, it prints the holds of its contenders until it is killed.
    fn command(&self, nodes: &Nodes, contenders: usize) -> Command {
        let program: &[&str] = match self.client {
            "Redisson" | "Lettuce" => &[
                "java",
                "-cp",
                "target/tools/java/*",
                "tests/redis/clients/Clients.java",
            ],
            "go-redis" => &["target/tools/go-clients"],
            "redis-py" => &[
                "target/tools/python/bin/python",
                "tests/redis/clients/python.py",
            ],
            "phpredis" => &["php", "tests/redis/clients/php.php"],
            _ => &["node", "tests/redis/clients/node.cjs"],
        };
        let mut command = Command::new(program[0]);
        command
            .args(&program[1..])
            .args([self.name, &contenders.to_string()])
            .args(nodes.cluster.ids().map(|id| nodes.port(id).to_string()))
            .current_dir(env!("CARGO_MANIFEST_DIR"))
            .stdin(Stdio::null())
            .kill_on_drop(true);
        command
    }

    /// The row of the table, with all features that work.
    async fn row(&self, nodes: &Nodes) -> String {
        let output = self.command(nodes, 0).output().await;
        let output =
            output.unwrap_or_else(|error| panic!("{}: {error}: run tests/setup", self.name));
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{}: {errors}", self.name);
        let features = String::from_utf8(output.stdout).unwrap();
        let features: Vec<&str> = features.lines().collect();
        let (name, version, client) = (self.name, self.version(), self.client);
        format!(
            "| {name} | {version} | {} | {client} |\n",
            features.join(", ")
        )
    }
}

#[tokio::test]
async fn one_library_for_each_language_works() {
    let (page, nodes) = (std::fs::read_to_string(PAGE).unwrap(), Nodes::start().await);
    let usual = LIBRARIES.iter().filter(|library| library.is_usual);
    for row in join_all(usual.map(|library| library.row(&nodes))).await {
        assert!(page.contains(&row), "{PAGE} does not contain {row}");
    }
}

#[tokio::test]
async fn page_has_what_works_with_all_libraries() {
    let page = std::fs::read_to_string(PAGE).unwrap();
    let head = "| library | version | what works | client |\n|---|---|---|---|\n";
    let (before, after) = page.split_once(head).expect("the page has the table");
    let (_, after) = after.split_once("\n\n").expect("text follows the table");
    let (mut rows, nodes) = (String::new(), Nodes::start().await);
    for library in &LIBRARIES {
        rows += &library.row(&nodes).await;
    }
    let expected = format!("{before}{head}{rows}\n{after}");
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(PAGE, expected).unwrap();
    } else {
        assert_eq!(page, expected);
    }
}

/// A period in which a client certainly held a lock. It begins with the response to the request for
/// the lock. It ends before the release is sent, and before the lock can expire. The times are
/// nanoseconds of the system's monotonic clock.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Hold {
    lock: String,
    from: u64,
    to: u64,
    library: String,
}

impl Hold {
    fn parse(line: &str) -> Self {
        let words: Vec<&str> = line.split(' ').collect();
        Self {
            lock: words[0].to_owned(),
            from: words[1].parse().unwrap(),
            to: words[2].parse().unwrap(),
            library: words[3].to_owned(),
        }
    }

    /// Whether only this client wants the lock.
    fn is_alone(&self) -> bool {
        self.lock.contains("own")
    }
}

/// Finds two holds of one lock that overlap in time, if there are any. Sorts the holds.
fn overlap(holds: &mut [Hold]) -> Option<[Hold; 2]> {
    holds.sort();
    // If any two holds overlap, two neighbours overlap.
    let mut pairs = holds.windows(2);
    let pair = pairs.find(|pair| pair[0].lock == pair[1].lock && pair[1].from < pair[0].to)?;
    Some([pair[0].clone(), pair[1].clone()])
}

#[test]
fn overlapping_holds_are_found() {
    let holds = |text: &str| text.lines().map(Hold::parse).collect::<Vec<_>>();
    assert_eq!(overlap(&mut holds("a 1 5 x\na 5 9 y\nb 2 4 x")), None);
    assert!(overlap(&mut holds("a 1 5 x\na 4 9 y")).is_some());
}

/// The longest time without a lock for the clients that are alone with theirs, by library. Each
/// lock has another name, so a lock whose release failed does not matter.
fn longest_gaps(holds: &[Hold]) -> BTreeMap<&str, Duration> {
    let mut alone: Vec<&Hold> = holds.iter().filter(|hold| hold.is_alone()).collect();
    alone.sort_by_key(|hold| (&hold.library, hold.from));
    let mut gaps = BTreeMap::new();
    for pair in alone.windows(2) {
        if pair[0].library == pair[1].library {
            let gap = Duration::from_nanos(pair[1].from.saturating_sub(pair[0].to));
            let longest = gaps.entry(pair[0].library.as_str()).or_default();
            *longest = gap.max(*longest);
        }
    }
    gaps
}

/// How long a client that is alone with its lock may be without one: until there is a new leader,
/// and the library has found it.
fn gap_max(library: &str) -> Duration {
    Duration::from_secs(match library {
        // It waits up to 3 s for an answer that is lost.
        "redisson" => 6,
        // It does not know the other nodes, and waits until its own is back.
        "simple-redis-mutex" => 6,
        _ => 3,
    })
}

/// Libraries that compete for locks.
struct Contest {
    libraries: usize,
    programs: JoinSet<()>,
    holds: Arc<Mutex<Vec<Hold>>>,
}

impl Contest {
    /// If the contenders `are_alone`, each has its own locks, which live for an hour.
    fn start(
        nodes: &Nodes,
        libraries: &[&'static Library],
        contenders: usize,
        are_alone: bool,
    ) -> Self {
        let (mut programs, holds) = (JoinSet::new(), Arc::<Mutex<Vec<Hold>>>::default());
        for &library in libraries {
            let mut command = library.command(nodes, contenders / libraries.len());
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

    /// Waits until each library has a hold of this kind, not counting the first `after` holds.
    async fn next_holds(&mut self, is_wanted: impl Fn(&Hold) -> bool, after: usize) {
        let look = async || {
            assert!(self.programs.try_join_next().is_none());
            let holds = self.holds.lock();
            let wanted = holds[after..].iter().filter(|hold| is_wanted(hold));
            let served: BTreeSet<_> = wanted.map(|hold| hold.library.clone()).collect();
            Some(match served.len() == self.libraries {
                true => Progress::Done(()),
                false => Progress::At(served),
            })
        };
        let waited = wait_with_progress("a lock for each library", 2 * TIMEOUT, look);
        waited.await.unwrap();
    }
}

/// Runs the libraries against each other while leaders are killed, and checks that they exclude
/// each other. Returns their holds.
async fn contend(libraries: &[&'static Library], contenders: usize, kills: usize) -> Vec<Hold> {
    let mut nodes = Nodes::start().await;
    let mut contest = Contest::start(&nodes, libraries, contenders, false);
    contest.next_holds(|hold| !hold.is_alone(), 0).await;
    for _ in 0..kills {
        let leader = nodes.cluster.leader().await.unwrap();
        nodes.cluster.kill(leader).unwrap();
        sleep(Duration::from_millis(500)).await;
        nodes.cluster.restart(leader).unwrap();
        nodes.cluster.wait_ready(leader).await.unwrap();
        let after = contest.holds.lock().len();
        sleep(Duration::from_secs(3)).await;
        contest.next_holds(|_| true, after).await;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn libraries_exclude_each_other_while_leaders_are_killed() {
    let usual = LIBRARIES.iter().filter(|library| library.is_usual);
    contend(&usual.collect::<Vec<_>>(), 20, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn latency_of_all_libraries_is_short_while_leaders_are_killed() {
    let all = LIBRARIES.iter();
    let working: Vec<_> = all
        .filter(|library| library.name != "portalocker")
        .collect();
    let holds = contend(&working, 33, 12).await;
    let gaps = longest_gaps(&holds);
    println!("longest times without a lock: {gaps:?}");
    assert_eq!(gaps.len(), working.len(), "{gaps:?}");
    let is_short = |(library, gap): (&&str, &Duration)| *gap < gap_max(library);
    assert!(gaps.iter().all(is_short), "{gaps:?}");
}

/// A lock is stranded if its release or the reply to its acquire was lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn latency_of_a_rolling_restart_is_short_and_no_lock_is_stranded() {
    let is_tested = |it: &&Library| it.is_usual && it.client != "phpredis";
    let libraries: Vec<_> = LIBRARIES.iter().filter(is_tested).collect();
    let mut nodes = Nodes::optimized().await;
    let mut contest = Contest::start(&nodes, &libraries, 16, true);
    contest.next_holds(|_| true, 0).await;
    for _ in 0..2 {
        for id in [1, 2, 3] {
            nodes.cluster.terminate(id).await.unwrap();
            nodes.cluster.restart(id).unwrap();
            nodes.cluster.wait_ready(id).await.unwrap();
            let after = contest.holds.lock().len();
            contest.next_holds(|_| true, after).await;
        }
    }
    let mut client = nodes.connect(1).await;
    let mut held = async || -> BTreeSet<String> {
        let mut keys = redis::cmd("KEYS");
        let all: Vec<String> = keys.arg("*own*").query_async(&mut client).await.unwrap();
        // These remind Redisson of its releases.
        let locks = all.into_iter().filter(|key| !key.contains("unlock_latch"));
        locks.collect()
    };
    let before = held().await;
    sleep(Duration::from_secs(3)).await;
    assert_eq!(&before & &held().await, BTreeSet::new());
    let holds = contest.holds.lock().clone();
    let gaps = longest_gaps(&holds);
    println!("longest times without a lock: {gaps:?}");
    for (library, gap) in gaps {
        // One second, and the library's pause: Redisson can wait for its timeout of 3 s.
        let ms_max = if library == "redisson" { 4_200 } else { 1_200 };
        assert!(gap.as_millis() < ms_max, "{library}");
    }
}

/// Regression test: redis-py tried only the dead node, which the other tests soon start again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn latency_after_the_death_of_the_leader_is_short() {
    let is_tested = |it: &&Library| it.is_usual && it.client != "phpredis";
    let libraries: Vec<_> = LIBRARIES.iter().filter(is_tested).collect();
    let mut nodes = Nodes::start().await;
    let mut contest = Contest::start(&nodes, &libraries, 16, true);
    contest.next_holds(|_| true, 0).await;
    let leader = nodes.cluster.leader().await.unwrap();
    nodes.cluster.kill(leader).unwrap();
    sleep(Duration::from_millis(500)).await;
    let after = contest.holds.lock().len();
    contest.next_holds(|_| true, after).await;
    let holds = contest.holds.lock().clone();
    let gaps = longest_gaps(&holds);
    println!("longest times without a lock: {gaps:?}");
    assert!(gaps.iter().all(|(library, gap)| *gap < gap_max(library)));
}

/// Starts a scenario of `Redissons.java`.
fn redisson(nodes: &Nodes, scenario: &str) -> tokio::process::Child {
    let mut command = Command::new("java");
    command.args([
        "-cp",
        "target/tools/java/*",
        "tests/redis/clients/Redissons.java",
    ]);
    command.args([scenario, "64"]);
    command.args(nodes.cluster.ids().map(|id| nodes.port(id).to_string()));
    command
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap()
}

#[tokio::test]
async fn latency_of_redisson_lets_a_thousand_readers_keep_their_locks() {
    let nodes = Nodes::optimized().await;
    assert!(redisson(&nodes, "loads").wait().await.unwrap().success());
}

#[tokio::test]
async fn waiters_of_redisson_learn_of_a_release_during_a_failover() {
    let mut nodes = Nodes::start().await;
    let mut program = redisson(&nodes, "waiters");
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

#[test]
fn page_prints_the_settings_that_are_tested() {
    let programs = [
        include_str!("clients/Clients.java"),
        include_str!("clients/python.py"),
        include_str!("clients/go/main.go"),
        include_str!("clients/node.cjs"),
    ];
    let bare = |text: &str| text.split_whitespace().collect::<String>();
    let (programs, page) = (
        bare(&programs.concat()),
        std::fs::read_to_string(PAGE).unwrap(),
    );
    for block in page.split("```").skip(1).step_by(2) {
        let (_, code) = block.split_once('\n').unwrap();
        assert!(programs.contains(&bare(code)), "{code}");
    }
}
