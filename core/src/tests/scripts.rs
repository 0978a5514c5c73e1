//! Runs the scripts in `core/tests/scripts`. Each line has a log entry and its result.
//!
//! ```text
//! # a comment
//! limits sessions=2 locks=3 delayed=1 waiters=1 holders=2 leases=2 expired=0 ended=2  (optional)
//! @1010 acquire s2 db wait=500 key=k -> queued s2 position=0 ticket=4 at=4 until=1510
//! @1500 tick -> ended s1 expired; lost s1 db fence=3 by=expired; granted s2 db fence=4
//! ```
//! A line is `@time operation -> outcome; event; event…`. The stamp of the entry has this time and
//! the entry's term, which is 1 unless `term=` is given; `stamp=2` sets another term. `level=` sets
//! an earlier feature level. `clocks=` adds the time of a majority, and `spread=` the distance
//! between its bounds. `key=` sets a request id, so that a later line can repeat the call. The
//! operations:
//!
//! ```text
//! tick · open S [ttl= owner= delay=] · renew S… · close S
//! acquire S LOCK [mode=shared mode=2/5 wait= hold= value=]
//! alone S LOCK [options of acquire and open]         (opens session S for this lease alone)
//! opening S LOCK [options of alone]                  (opens the ordinary session S)
//! reclaim S LOCK owner= [token= arrived= options of alone]   (like alone, and reclaims)
//! owner-release OWNER LOCK [fence= token=]
//! all S LOCK LOCK:shared LOCK:2/5 [hold=]            (several locks)
//! abandon S LOCK at=ATTACHMENT [keeps=lease]
//! release S LOCK fence= [period=] · value S LOCK fence= value=
//! save S LOCK fence= version= [text=]                (a checkpoint; also options of a release)
//! delete LOCK [version=] · checkpoint LOCK           (an operator deletes or reads a checkpoint)
//! revoke LOCK reason= deadline= [fence=] · break LOCK reason= [fence=] · end S reason=
//! keys S LOCK… [ttl= reason= seen=free holder=same message=]     (keys; see `scripts/ops.rs`)
//! ring VERB RING … · see RING …                      (rings; see `scripts/ring.rs`)
//! look LOCK · revoked S                              (change nothing; show the view of a lock, and
//!                                                     the revoked leases of a session)
//! ```
//! With more than one LOCK, an acquire or an abandon is for any of these locks.
//!
//! In the results, `s1#3` is a holder and its fencing token, and `at` is the attachment of a queued
//! caller. `lost` means that a lease ended, `unqueued` that a waiter left the queue without a
//! grant, and `asked` that a holder was asked to release a revoked lease. The prefix `replayed`
//! marks the outcome of a retry, and `again` marks a lease that the session already held.
//!
//! `1/4[2]` is a lease with one of four permits and the index 2.
//!
//! Events that only repeat the outcome are not shown, but the test fails if they are missing.
//!
//! Each line also runs on a machine that is read from a snapshot. The result and the new state must
//! be the same, and the state must pass the audit. `UPDATE=1` writes the results into the files.

mod ops;
mod ring;
mod text;

use std::format;
use std::string::{String, ToString};
use std::vec::Vec;
use std::{env, fs, path::Path, path::PathBuf};

use super::bytes;
use crate::machine::Bounds;
use crate::*;
pub(super) use text::kind_of;

#[test]
fn scripts_have_the_expected_results() {
    let mut wrong = Vec::new();
    let files = files();
    assert!(files.len() >= 8, "the scripts are missing");
    for file in files {
        let text = fs::read_to_string(&file).unwrap();
        let out = run(&file, &text);
        if out == text {
            continue;
        }
        if env::var("UPDATE").is_ok() {
            fs::write(&file, &out).unwrap();
            continue;
        }
        for (was, is) in text.lines().zip(out.lines()).filter(|(was, is)| was != is) {
            wrong.push(format!("{}\n- {was}\n+ {is}", file.display()));
        }
    }
    assert!(
        wrong.is_empty(),
        "results differ; UPDATE=1 accepts them:\n{}",
        wrong.join("\n")
    );
}

fn files() -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts");
    let rows = fs::read_dir(folder).unwrap();
    let mut files: Vec<_> = rows.map(|row| row.unwrap().path()).collect();
    files.retain(|file| is_script(file));
    files.sort();
    files
}

/// Editors leave files such as `grant.txt~` and `.#grant.txt` beside a script.
fn is_script(file: &Path) -> bool {
    let name = file.file_name().unwrap().to_string_lossy();
    name.ends_with(".txt") && !name.starts_with('.')
}

/// The script with the results of this run.
fn run(file: &Path, text: &str) -> String {
    let mut machine = Machine::new();
    let mut out = String::new();
    for (number, line) in text.lines().enumerate() {
        let place = format!("{}:{}", file.display(), number + 1);
        if let Some(limits) = line.strip_prefix("limits ") {
            machine.bounds = bounds(&words(limits));
        }
        if !line.starts_with('@') {
            out.push_str(line);
            out.push('\n');
            continue;
        }
        let input = line.split("->").next().unwrap().trim();
        let mut copy = Machine::thaw(&bytes(&machine)).unwrap();
        copy.bounds = machine.bounds;
        let result = step(&mut machine, input, &place);
        let copied = step(&mut copy, input, &place);
        assert_eq!(copied, result, "{place}: after reading a snapshot");
        assert_eq!(machine.audit(), Ok(()), "{place}");
        assert_eq!(bytes(&copy), bytes(&machine), "{place}");
        out.push_str(&format!("{input} -> {result}\n"));
    }
    out
}

/// The words of a line: plain ones, and those of the form `name=value`.
struct Words<'a> {
    plain: Vec<&'a str>,
    named: Vec<(&'a str, &'a str)>,
}

impl Words<'_> {
    fn number(&self, name: &str) -> Option<u64> {
        let (_, value) = self.named.iter().find(|(n, _)| *n == name)?;
        Some(value.parse().unwrap())
    }

    fn text(&self, name: &str) -> Option<&str> {
        let named = self.named.iter().find(|(n, _)| *n == name);
        named.map(|(_, value)| *value)
    }

    fn session(&self, at: usize) -> SessionId {
        session_of(self.plain[at])
    }

    fn lock(&self) -> LockName {
        LockName::parse(self.plain[2]).unwrap()
    }

    fn ttl(&self) -> Ttl {
        match self.text("ttl") {
            Some("never") => Ttl::NEVER,
            _ => Ttl::parse(self.number("ttl").unwrap_or(10_000)).unwrap(),
        }
    }

    fn token_id(&self) -> TokenId {
        self.text("token").map(TokenId::named).unwrap_or_default()
    }

    fn new_session(&self) -> NewSession {
        NewSession {
            session: self.session(1),
            ttl: self.ttl(),
            owner: Owner::parse(self.text("owner").unwrap_or("")).unwrap(),
            token_id: self.token_id(),
            lock_delay_ms: self.number("delay").unwrap_or(0),
        }
    }
}

fn words(line: &str) -> Words<'_> {
    let (named, plain): (Vec<_>, Vec<_>) = line.split_whitespace().partition(|w| w.contains('='));
    Words {
        plain,
        named: named.iter().map(|w| w.split_once('=').unwrap()).collect(),
    }
}

fn session_of(name: &str) -> SessionId {
    let number: u128 = name.strip_prefix('s').unwrap().parse().unwrap();
    SessionId::from_bits(number << 112)
}

fn bounds(words: &Words<'_>) -> Bounds {
    let most = Bounds::default();
    let bound = |name, most| {
        words
            .number(name)
            .map_or(most, |n| usize::try_from(n).unwrap())
    };
    Bounds {
        sessions: bound("sessions", most.sessions),
        locks: bound("locks", most.locks),
        delayed_locks: bound("delayed", most.delayed_locks),
        waiters_per_lock: bound("waiters", most.waiters_per_lock),
        holders_per_lock: bound("holders", most.holders_per_lock),
        leases_per_session: bound("leases", most.leases_per_session),
        expired_per_entry: bound("expired", most.expired_per_entry),
        ended_per_entry: bound("ended", most.ended_per_entry),
    }
}

fn step(machine: &mut Machine, line: &str, place: &str) -> String {
    let words = words(line);
    let at: u64 = words.plain[0].strip_prefix('@').unwrap().parse().unwrap();
    let words = Words {
        plain: words.plain[1..].to_vec(),
        ..words
    };

    if words.plain[0] == "look" {
        let view = machine.lock(&LockName::parse(words.plain[1]).unwrap());
        return view.map_or("free".to_string(), |view| text::view(&view));
    }
    if words.plain[0] == "checkpoint" {
        let checkpoint = machine.checkpoint(&LockName::parse(words.plain[1]).unwrap());
        return checkpoint.map_or("none".to_string(), |it| {
            format!(
                "{:?} version={} fence={}",
                it.text.as_str(),
                it.version,
                it.fence
            )
        });
    }
    if words.plain[0] == "revoked" {
        let revoked = machine.revoked_leases(words.session(1));
        let rows = revoked.map(|lease| text::revoked(&lease));
        return rows.collect::<Vec<_>>().join(", ");
    }
    if words.plain[0] == "see" {
        return ring::see(machine, &words);
    }

    let op = ops::op(machine, &words, place);
    let request = words.text("key").map(|key| Request {
        id: RequestId::of_key(key).unwrap(),
        seen: machine.revision(),
        call: machine.revision(),
    });
    let term = words.number("term").unwrap_or(1);
    let stamped = words.number("stamp").unwrap_or(term);
    let mut entry = Entry::tick(stamped, ClusterTime(at), 0);
    entry.level = words
        .number("level")
        .map_or(level::CURRENT, |level| level.try_into().unwrap());
    entry.majority_clock = words.number("clocks").map(|ms| {
        let earliest_ms = limits::NUMBERS_SINCE_S * 1_000 + ms;
        MajorityClock {
            earliest_ms,
            latest_ms: earliest_ms + words.number("spread").unwrap_or(0),
        }
    });
    entry.commands = op
        .into_iter()
        .map(|op| Command {
            request,
            quotas: None,
            op,
        })
        .collect();

    let applied = machine.apply(term, &entry);
    if applied.void {
        return "void".to_string();
    }

    let mut results: Vec<String> = Vec::new();
    let reply = applied.replies.first();
    if let Some(reply) = reply {
        let repeats = |e: &&Event| e.revision == reply.revision && text::repeats(&e.data, reply);
        let repeated = applied.events.iter().filter(repeats).count();
        let how = match (reply.replayed, repeated, &reply.outcome) {
            (true, 0, _) => "replayed ",
            // No event is emitted if the session already holds the lease.
            (false, 0, Outcome::Granted(_)) => "again ",
            (false, 1, _) | (false, _, Outcome::GrantedAll(_)) => "",
            // A wait for several locks has an event for each.
            (false, 2.., Outcome::Abandoned(_)) => "",
            (false, 0, outcome) if !text::needs_event(outcome) => "",
            other => panic!("{place}: {repeated} events repeat the outcome: {other:?}"),
        };
        results.push(format!("{how}{}", text::outcome(&reply.outcome)));
    }

    for event in &applied.events {
        if !reply.is_some_and(|r| event.revision == r.revision && text::repeats(&event.data, r)) {
            results.push(text::event(&event.data));
        }
    }
    for Message { channel, text } in &applied.messages {
        results.push(format!("message {channel} {text:?}"));
    }

    if results.is_empty() {
        results.push("nothing".to_string());
    }
    results.join("; ")
}
