//! A sharded service: each key is counted by exactly one process at a time.
//!
//! The processes are members of a ring, which divides the keys among them. Start a cluster with
//! `lockring dev`, and several members, each with its own address:
//! `cargo run -p lockring-client --example sharded_counters -- 127.0.0.1:9001 [ENDPOINT…]`.
//! Connect to one of them with `nc 127.0.0.1 9001`, and type keys. Stop a member with Ctrl-C: the
//! others continue with its counts.
//!
//! The counts are in memory. Each key belongs to a slot, and slots can move to other members. The
//! old member of a slot then saves its counts to a directory, and the new one loads them from
//! there. A real service would use a database that all members can reach, and save more often,
//! because a process that is killed saves nothing.

// An example may print to the terminal.
#![allow(clippy::print_stdout)]

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, io};

use lockring_client::{Client, Membership, NotServed, RingView, SlotHandler, SlotSet};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::ctrl_c;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

type Error = Box<dyn std::error::Error + Send + Sync>;

const RING: &str = "sharded_counters";
/// The pause after the directory could not be read or written.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The counts of the slots that this process serves.
struct Counters {
    counts: Mutex<HashMap<String, u64>>,
    /// A directory that all members share, with a file for each key: `EPOCH COUNT`.
    saved: PathBuf,
}

impl Counters {
    /// The saved keys in these slots.
    fn saved_keys(&self, slots: &SlotSet) -> io::Result<Vec<String>> {
        let mut keys: Vec<String> = Vec::new();
        for file in fs::read_dir(&self.saved)? {
            keys.extend(file?.file_name().into_string());
        }
        keys.retain(|key| slots.contains(key.as_bytes()));
        Ok(keys)
    }

    /// The saved epoch and count of a key.
    fn load(&self, key: &str) -> io::Result<Option<(u64, u64)>> {
        let text = match fs::read_to_string(self.saved.join(key)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => text?,
        };
        let numbers = text.split_once(' ');
        Ok(numbers.and_then(|(epoch, count)| Some((epoch.parse().ok()?, count.parse().ok()?))))
    }

    fn save(&self, key: &str, epoch: u64, count: u64) -> io::Result<()> {
        fs::write(self.saved.join(key), format!("{epoch} {count}"))
    }

    /// Removes the counts of these slots from the memory.
    fn remove(&self, slots: &SlotSet) -> Vec<(String, u64)> {
        let mut counts = self.counts.lock().expect("no panic");
        let removed = counts.extract_if(|key, _| slots.contains(key.as_bytes()));
        removed.collect()
    }
}

/// Repeats a step until it succeeds. The slots are unavailable meanwhile. A panic would end the
/// membership.
async fn retry<T>(step: impl Fn() -> io::Result<T>) -> T {
    loop {
        match step() {
            Ok(done) => return done,
            Err(error) => println!("trying again: {error}"),
        }
        sleep(RETRY_PAUSE).await;
    }
}

impl SlotHandler for Counters {
    async fn take_over(&self, slots: &SlotSet) {
        for key in retry(|| self.saved_keys(slots)).await {
            if let Some((_, count)) = retry(|| self.load(&key)).await {
                // Save the new epoch, so that the previous member can no longer overwrite the
                // count. This also replaces a higher epoch, which an earlier cluster may have left.
                // With a database, save the epoch before you load the count.
                retry(|| self.save(&key, slots.epoch(), count)).await;
                self.counts.lock().expect("no panic").insert(key, count);
            }
        }
    }

    async fn give_up(&self, slots: &SlotSet) {
        for (key, count) in self.remove(slots) {
            // If this process was paused until its session ended, another member may have saved
            // newer counts. They must not be overwritten. After a pause between this check and the
            // write, this can still happen. With a database, compare and write in one statement.
            let save = || match self.load(&key)? {
                Some((epoch, _)) if epoch > slots.epoch() => Ok(()),
                _ => self.save(&key, slots.epoch(), count),
            };
            retry(save).await;
        }
    }

    async fn lose(&self, slots: &SlotSet) {
        self.remove(slots);
    }
}

/// Serves as a member of the ring until `stop` is ready and others have taken over.
pub async fn run(
    endpoints: Vec<String>,
    listener: TcpListener,
    saved: PathBuf,
    stop: impl Future<Output = ()>,
) -> Result<(), Error> {
    let address = listener.local_addr()?.to_string();
    let client = Client::new(endpoints)?;
    let ring = client.follow_ring(RING).await?;
    let counters = Arc::new(Counters {
        counts: Mutex::default(),
        saved,
    });
    // If the process is paused for longer than the TTL, it loses the counts that it has not saved.
    // So the TTL is long.
    let member = ring.member(&address).ttl(Duration::from_secs(30));
    let member = member.address("tcp", &address);
    let member = Arc::new(member.join(counters.clone()).await?);
    println!("{address}: joined");
    let accept = async {
        loop {
            let (stream, _) = listener.accept().await?;
            tokio::spawn(serve(
                stream,
                ring.clone(),
                member.clone(),
                counters.clone(),
            ));
        }
    };
    tokio::select! {
        failed = accept => failed,
        () = async { stop.await; member.drain().await } => {
            println!("{address}: drained");
            Ok(())
        }
    }
}

/// Reads one key per line. Answers with the new count of the key, with `moved ADDRESS` if another
/// member serves it, or with `retry` if no member can serve it at the moment.
async fn serve(
    stream: TcpStream,
    ring: RingView,
    member: Arc<Membership>,
    counters: Arc<Counters>,
) -> io::Result<()> {
    let (read, mut write) = stream.into_split();
    let mut keys = BufReader::new(read).lines();
    while let Some(key) = keys.next_line().await? {
        let answer = match member.serve(key.as_bytes()) {
            _ if key.is_empty() || !key.bytes().all(|byte| byte.is_ascii_alphanumeric()) => {
                "keys are letters and digits".to_owned()
            }
            Ok(slot) => {
                let count = {
                    let mut counts = counters.counts.lock().expect("no panic");
                    let count = counts.entry(key).or_default();
                    *count += 1;
                    *count
                };
                // If the session has ended, another member takes over, without this increment.
                match slot.is_valid() {
                    true => count.to_string(),
                    false => "retry".to_owned(),
                }
            }
            Err(NotServed::Elsewhere(other)) => match ring.now().address(other.as_str(), "tcp") {
                Some(address) => format!("moved {address}"),
                None => "retry".to_owned(),
            },
            Err(NotServed::Unavailable) => "retry".to_owned(),
        };
        write.write_all(format!("{answer}\n").as_bytes()).await?;
    }
    Ok(())
}

/// A client of the service: increments the count of a key, and returns it. `address` can be that of
/// any member: a member that does not serve the key answers with the address of the one that does.
pub async fn count(mut address: String, key: &str) -> Result<u64, Error> {
    loop {
        let mut stream = BufReader::new(TcpStream::connect(&address).await?);
        stream.write_all(format!("{key}\n").as_bytes()).await?;
        let mut answer = String::new();
        timeout(Duration::from_secs(10), stream.read_line(&mut answer)).await??;
        match answer.trim_end().split_once(' ') {
            Some(("moved", other)) => address = other.to_owned(),
            None if answer == "retry\n" => sleep(Duration::from_millis(10)).await,
            _ => return Ok(answer.trim_end().parse()?),
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let mut arguments = std::env::args().skip(1);
    let address = arguments
        .next()
        .unwrap_or_else(|| "127.0.0.1:9001".to_owned());
    let mut endpoints: Vec<String> = arguments.collect();
    if endpoints.is_empty() {
        endpoints.push("http://127.0.0.1:7420".to_owned());
    }
    let saved = std::env::temp_dir().join(RING);
    fs::create_dir_all(&saved)?;
    // Service managers send SIGTERM, and kill the process if its drain takes too long for them.
    let mut terminate = signal(SignalKind::terminate())?;
    let stop = async {
        tokio::select! {
            _ = ctrl_c() => {}
            _ = terminate.recv() => {}
        }
    };
    run(endpoints, TcpListener::bind(address).await?, saved, stop).await
}
