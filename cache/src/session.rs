//! Commands about the connection of a client, and transactions.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use lockring_resp::{BULK_BYTES_MAX, Glob, Proto, integer};
use subtle::ConstantTimeEq;

use crate::budget::{Charge, NO_ROOM_FOR_TRANSACTION};
use crate::command::{self, Args, Plan, wrong_arity};
use crate::node::Node;
use crate::peer::VERSION;
use crate::reply::{NO_INTEGER, Refusal, Reply};

/// Maximum length of a request, and of all requests that wait until the client reads replies.
pub(crate) const REQUEST_BYTES_MAX: usize = 64 << 20;
/// The version of Redis that this server imitates, and reports to clients.
const REDIS_VERSION: &str = "7.0.15";
/// Maximum length of the name of a client.
const NAME_BYTES_MAX: usize = 256;
/// A warning, because `SET NX PX` works here, too, and clients use it for locks in Redis.
const NOT_FOR_LOCKS: &str = "no, entries can be evicted and lost; use the lock API of lockring";

/// What the node knows about a client.
#[derive(Debug)]
pub(crate) struct Session {
    id: u64,
    pub(crate) proto: Proto,
    pub(crate) is_authenticated: bool,
    name: Bytes,
    transaction: Option<Transaction>,
}

/// The commands since `MULTI`.
#[derive(Debug)]
struct Transaction {
    commands: Vec<RequestStep>,
    /// About how much memory they need.
    size: usize,
    charge: Charge,
    is_refused: bool,
}

impl Transaction {
    fn queue(&mut self, step: RequestStep, args: &Args) -> Result<(), &'static str> {
        if self.is_refused {
            return Ok(());
        }

        let size = |arg: &Bytes| size_of::<Bytes>() + arg.len();
        self.size += step.size() + args.iter().map(size).sum::<usize>();
        if self.size > REQUEST_BYTES_MAX {
            return Err("ERR the transaction is too large");
        }
        self.charge.set(self.size);
        if self.charge.is_over_budget() {
            return Err(NO_ROOM_FOR_TRANSACTION);
        }

        self.commands.push(step);
        Ok(())
    }

    /// After a refusal, nothing up to `EXEC` is run.
    fn refuse(&mut self, error: Refusal) -> RequestStep {
        self.is_refused = true;
        self.commands = Vec::new();
        self.charge.set(0);
        RequestStep::Reply(Reply::Error(error))
    }
}

/// What happens with a request.
#[derive(Debug)]
pub(crate) enum RequestStep {
    Reply(Reply),
    /// Run the parts, and combine their replies.
    Run(Plan),
    /// Run all commands of a transaction together.
    Transaction(Vec<RequestStep>),
    /// Reply, and close the connection.
    Close(Reply),
    /// The other side says that it is a node of the cache, and has sent this nonce.
    Peer(Bytes),
}

impl RequestStep {
    /// Adds the commands that have to be run, each with this number of its transaction.
    pub(crate) fn add_plans(&self, transaction: u32, plans: &mut Vec<(u32, Plan)>) {
        match self {
            Self::Run(plan) => plans.push((transaction, plan.clone())),
            Self::Transaction(steps) => {
                for step in steps {
                    step.add_plans(transaction, plans);
                }
            }
            Self::Reply(_) | Self::Close(_) | Self::Peer(_) => {}
        }
    }

    /// About how much memory it takes in a transaction, without its arguments.
    fn size(&self) -> usize {
        match self {
            Self::Reply(reply) => size_of::<Self>() + reply.size(),
            _ => size_of::<Self>() + size_of::<Plan>(),
        }
    }

    /// The reply, given those of the parts.
    pub(crate) fn reply(self, part_replies: &mut impl Iterator<Item = Reply>) -> Reply {
        match self {
            Self::Reply(reply) | Self::Close(reply) => reply,
            Self::Run(plan) => plan.combine(part_replies),
            Self::Transaction(steps) => {
                let replies = steps.into_iter().map(|step| step.reply(part_replies));
                Reply::Array(replies.collect())
            }
            Self::Peer(_) => Reply::Null,
        }
    }
}

impl Session {
    pub(crate) fn new(id: u64, is_authenticated: bool) -> Self {
        Self {
            id,
            proto: Proto::default(),
            is_authenticated,
            name: Bytes::new(),
            transaction: None,
        }
    }

    pub(crate) fn has_large_transaction(&self) -> bool {
        self.transaction
            .as_ref()
            .is_some_and(|it| it.charge.is_large())
    }

    /// Decides what to do with a request.
    pub(crate) fn next(&mut self, node: &Node, args: &Args) -> RequestStep {
        let step = self.step(node, args);
        let step = step.unwrap_or_else(|refusal| RequestStep::Reply(Reply::Error(refusal)));
        let Some(transaction) = &mut self.transaction else {
            return step;
        };
        match step {
            RequestStep::Reply(Reply::Error(error)) => transaction.refuse(error),
            RequestStep::Reply(Reply::Simple(text)) if text == "MULTI" => {
                RequestStep::Reply(Reply::OK)
            }
            RequestStep::Run(_) | RequestStep::Reply(_) => match transaction.queue(step, args) {
                Ok(()) => RequestStep::Reply(Reply::Simple("QUEUED".into())),
                Err(error) => transaction.refuse(error.into()),
            },
            other => other,
        }
    }

    fn step(&mut self, node: &Node, args: &Args) -> Result<RequestStep, Refusal> {
        let name = &*args[0];
        match (name, args.len()) {
            (b"lockring.peer", 3) if args[1] == VERSION => {
                return Ok(RequestStep::Peer(args[2].clone()));
            }
            (b"lockring.peer", _) => return Err("ERR another version of the cache".into()),
            // A web page can make a browser send a request to the cache. Without this, the lines of
            // its body would be run as commands.
            (b"post" | b"host:", _) => return Ok(RequestStep::Close(Reply::Null)),
            (b"auth", _) => {
                self.auth(node, &args[1..])?;
                return Ok(RequestStep::Reply(Reply::OK));
            }
            (b"hello", _) => return self.hello(node, &args[1..]).map(RequestStep::Reply),
            (b"quit", _) => return Ok(RequestStep::Close(Reply::OK)),
            (b"reset", 1) => {
                *self = Self::new(self.id, node.config.password.is_none());
                return Ok(RequestStep::Reply(Reply::Simple("RESET".into())));
            }
            _ if !self.is_authenticated => return Err("NOAUTH Authentication required.".into()),
            (b"multi", 1) if self.transaction.is_some() => {
                return Err("ERR MULTI calls can not be nested".into());
            }
            (b"multi", 1) => {
                self.transaction = Some(Transaction {
                    commands: Vec::new(),
                    size: 0,
                    charge: node.budget.charge(),
                    is_refused: false,
                });
                // `next` replies `OK`, and does not add this to the transaction.
                return Ok(RequestStep::Reply(Reply::Simple("MULTI".into())));
            }
            (b"exec", 1) => return self.exec(),
            (b"discard", 1) => {
                self.end_transaction()?;
                return Ok(RequestStep::Reply(Reply::OK));
            }
            _ => {}
        }

        if let Some(plan) = command::plan(args, node.keys_total_for(name))? {
            return Ok(RequestStep::Run(plan));
        }
        self.keyless_command(node, name, args)
            .map(RequestStep::Reply)
    }

    fn exec(&mut self) -> Result<RequestStep, Refusal> {
        let transaction = self.end_transaction()?;
        if transaction.is_refused {
            return Err("EXECABORT Transaction discarded because of previous errors.".into());
        }
        Ok(RequestStep::Transaction(transaction.commands))
    }

    fn end_transaction(&mut self) -> Result<Transaction, Refusal> {
        let error = "ERR EXEC and DISCARD need a MULTI before them";
        self.transaction.take().ok_or_else(|| error.into())
    }

    /// Commands that do not use any key.
    fn keyless_command(
        &mut self,
        node: &Node,
        name: &[u8],
        args: &[Bytes],
    ) -> Result<Reply, Refusal> {
        Ok(match (name, args) {
            (b"ping", [_]) => Reply::Simple("PONG".into()),
            (b"ping" | b"echo", [_, text]) => Reply::Bulk(text.clone()),
            (b"select", [_, database]) => match integer(database).ok_or(NO_INTEGER)? {
                0 => Reply::OK,
                _ => return Err("ERR DB index is out of range".into()),
            },
            (b"client", [_, subcommand, rest @ ..]) => {
                self.client(&subcommand.to_ascii_lowercase(), rest)?
            }
            // Clients work without a description of the commands.
            (b"command", [_, subcommand, ..]) if subcommand.eq_ignore_ascii_case(b"count") => {
                Reply::Integer(0)
            }
            (b"command", [_, subcommand, ..]) if subcommand.eq_ignore_ascii_case(b"docs") => {
                Reply::Map(Vec::new())
            }
            (b"command", _) => Reply::Array(Vec::new()),
            (b"config", [_, subcommand, patterns @ ..])
                if subcommand.eq_ignore_ascii_case(b"get") =>
            {
                settings(node, patterns)
            }
            (b"info", _) => Reply::Text(info(node)),
            _ => return Err(unknown(name)),
        })
    }

    fn auth(&mut self, node: &Node, args: &[Bytes]) -> Result<(), Refusal> {
        let (user, password) = match args {
            [_] if node.config.password.is_none() => {
                return Err("ERR AUTH <password> called without any password configured".into());
            }
            [password] => (&b"default"[..], password),
            [user, password] => (&**user, password),
            _ => return Err(wrong_arity("auth")),
        };
        if user != b"default" || !is_password(node, password) {
            return Err("WRONGPASS invalid username-password pair or user is disabled.".into());
        }
        self.is_authenticated = true;
        Ok(())
    }

    fn hello(&mut self, node: &Node, args: &[Bytes]) -> Result<Reply, Refusal> {
        let proto = match args.first().map(|version| integer(version)) {
            None => self.proto,
            Some(Some(2)) => Proto::Resp2,
            Some(Some(3)) => Proto::Resp3,
            Some(_) => return Err("NOPROTO unsupported protocol version".into()),
        };

        let mut options = args.get(1..).unwrap_or_default();
        while let [option, rest @ ..] = options {
            options = match (&*option.to_ascii_lowercase(), rest) {
                (b"auth", [_, _, after @ ..]) => {
                    self.auth(node, &rest[..2])?;
                    after
                }
                (b"setname", [name, after @ ..]) => {
                    self.name = valid_name(name)?;
                    after
                }
                _ => return Err("ERR Syntax error in HELLO".into()),
            };
        }

        if !self.is_authenticated {
            let needed = "NOAUTH HELLO must be called with the client already authenticated, \
                          otherwise the HELLO <proto> AUTH <user> <pass> option can be used to \
                          authenticate the client and select the RESP protocol version at the \
                          same time";
            return Err(needed.into());
        }

        self.proto = proto;
        let pairs = [
            ("server", Reply::text("redis")),
            ("version", Reply::text(REDIS_VERSION)),
            ("proto", Reply::Integer(proto as i64)),
            ("id", Reply::count(self.id as usize)),
            ("mode", Reply::text("standalone")),
            ("role", Reply::text("master")),
            ("modules", Reply::Array(Vec::new())),
        ];
        let pairs = pairs
            .into_iter()
            .map(|(name, value)| (Reply::text(name), value));
        Ok(Reply::Map(pairs.collect()))
    }

    fn client(&mut self, subcommand: &[u8], args: &[Bytes]) -> Result<Reply, Refusal> {
        Ok(match (subcommand, args) {
            (b"id", []) => Reply::count(self.id as usize),
            (b"getname", []) if self.name.is_empty() => Reply::Null,
            (b"getname", []) => Reply::Bulk(self.name.clone()),
            (b"setname", [name]) => {
                self.name = valid_name(name)?;
                Reply::OK
            }
            // These have no effect here.
            (b"setinfo", [_, _]) | (b"no-evict" | b"no-touch", [_]) => Reply::OK,
            _ => return Err(unknown(&[b"client ", subcommand].concat())),
        })
    }
}

impl Node {
    /// Only `SCAN` needs this number.
    fn keys_total_for(&self, name: &[u8]) -> usize {
        if name == b"scan" {
            self.keys_total()
        } else {
            0
        }
    }
}

fn is_password(node: &Node, given: &[u8]) -> bool {
    let wanted = node.config.password.as_ref();
    wanted.is_none_or(|wanted| wanted.as_bytes().ct_eq(given).into())
}

fn valid_name(name: &Bytes) -> Result<Bytes, Refusal> {
    let is_plain = name.iter().all(u8::is_ascii_graphic);
    if !is_plain || name.len() > NAME_BYTES_MAX {
        return Err(
            "ERR Client names cannot contain spaces, newlines or special characters.".into(),
        );
    }
    // A clone would keep the whole request in memory.
    Ok(Bytes::copy_from_slice(name))
}

fn unknown(name: &[u8]) -> Refusal {
    let why = match name {
        b"watch" | b"unwatch" => ": this cache has no optimistic locking",
        b"eval" | b"evalsha" | b"eval_ro" | b"evalsha_ro" | b"script" | b"fcall" | b"function" => {
            ": this cache has no scripts"
        }
        b"subscribe" | b"psubscribe" | b"ssubscribe" | b"publish" | b"spublish" | b"pubsub" => {
            ": this cache has no publish and subscribe"
        }
        b"cluster" => ": each node accepts requests for all keys, connect without cluster mode",
        b"hset" | b"hget" | b"lpush" | b"rpush" | b"sadd" | b"zadd" | b"xadd" => {
            ": all values of this cache are strings"
        }
        _ => "",
    };
    let name: String = String::from_utf8_lossy(name).chars().take(128).collect();
    format!("ERR unknown command '{name}'{why}").into()
}

fn settings(node: &Node, patterns: &[Bytes]) -> Reply {
    let settings = [
        ("appendonly", "no".to_owned()),
        ("databases", "1".to_owned()),
        ("maxmemory", node.config.memory.to_string()),
        ("maxmemory-policy", "allkeys-lru".to_owned()),
        ("proto-max-bulk-len", BULK_BYTES_MAX.to_string()),
        ("save", String::new()),
        ("timeout", "0".to_owned()),
    ];
    let is_wanted = |name: &str| {
        let mut patterns = patterns.iter().map(|pattern| pattern.to_ascii_lowercase());
        patterns.any(|pattern| Glob::parse(&pattern).is_ok_and(|it| it.matches(name.as_bytes())))
    };
    let wanted = settings.iter().filter(|(name, _)| is_wanted(name));
    let wanted = wanted.map(|(name, value)| (Reply::text(name), Reply::text(value)));
    Reply::Map(wanted.collect())
}

fn info(node: &Node) -> String {
    let (keys, bytes, stats) = {
        let store = node.store();
        (store.len(), store.bytes(), store.stats)
    };
    let counters = &node.counters;
    let clients = counters.connections.load(Ordering::Relaxed)
        - counters.disconnections.load(Ordering::Relaxed);
    let keyspace = match keys {
        0 => String::new(),
        keys => format!("db0:keys={keys},expires=0,avg_ttl=0\r\n"),
    };

    format!(
        "# Server\r\nredis_version:{REDIS_VERSION}\r\nserver_name:lockring\r\n\
         lockring_version:{}\r\nredis_mode:standalone\r\nuse_for_locks:{NOT_FOR_LOCKS}\r\n\
         process_id:{}\r\nuptime_in_seconds:{}\r\n\r\n\
         # Clients\r\nconnected_clients:{clients}\r\n\r\n\
         # Memory\r\nused_memory:{bytes}\r\nmaxmemory:{}\r\n\r\n\
         # Stats\r\ntotal_commands_processed:{}\r\nkeyspace_hits:{}\r\nkeyspace_misses:{}\r\n\
         evicted_keys:{}\r\nexpired_keys:{}\r\n\r\n\
         # Replication\r\nrole:master\r\n\r\n# Keyspace\r\n{keyspace}",
        env!("CARGO_PKG_VERSION"),
        std::process::id(),
        node.started.elapsed().as_secs(),
        node.config.memory,
        counters.commands.load(Ordering::Relaxed),
        stats.hits,
        stats.misses,
        stats.evictions,
        stats.expiries,
    )
}
