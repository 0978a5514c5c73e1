//! The state of a client's connection, and the commands that use no keys.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use lockring_client::text::clean;
use lockring_resp::{Args, Glob, Proto, integer};
use subtle::ConstantTimeEq;

use crate::command::wrong_arity;
use crate::limits::ENTRY_BYTES_MAX;
use crate::node::Node;
use crate::peer::VERSION;
use crate::reply::{NOT_AN_INTEGER, Refusal, Reply};
use crate::store::Store;

/// The version of Redis that this server imitates, and reports to clients.
const REDIS_VERSION: &str = "7.0.15";
/// Maximum length of the name of a client.
const NAME_BYTES_MAX: usize = 256;
/// How many characters of an unknown command's name are repeated in the error message.
const ECHOED_NAME_CHARS_MAX: usize = 128;
/// The value of `use_for_locks` in `INFO`. `SET NX PX`, the usual way to take a lock in Redis,
/// works on the cache but is unsafe there.
const NOT_FOR_LOCKS: &str = "no, entries can be evicted and lost; use the lock API of lockring";

/// The per-connection state of a Redis client. This is unrelated to a lockring session.
#[derive(Debug)]
pub(crate) struct Session {
    id: u64,
    pub(crate) proto: Proto,
    pub(crate) is_authenticated: bool,
    name: Bytes,
}

/// What the connection must do for a request.
#[derive(Debug)]
pub(crate) enum Action {
    Reply(Reply),
    Multi,
    Exec,
    Discard,
    Reset,
    /// Close the connection, after this reply if there is one.
    Close(Option<Reply>),
    /// The client claims to be a cache node, and has started the peer handshake with this nonce.
    Peer(Bytes),
}

impl Session {
    pub(crate) fn new(id: u64, node: &Node) -> Self {
        Self {
            id,
            proto: Proto::default(),
            is_authenticated: node.config.password.is_none(),
            name: Bytes::new(),
        }
    }

    /// Handles a request that is not a command on keys, or whose client has not authenticated.
    pub(crate) fn handle(
        &mut self,
        node: &Node,
        store: &Store,
        request: Args<'_>,
    ) -> Result<Action, Refusal> {
        let name = request.get(0).to_ascii_lowercase();
        let args: Vec<&[u8]> = request.from(1).iter().collect();
        Ok(match (&*name, &*args) {
            (b"lockring.peer", _) => Action::Peer(
                peer_nonce(request).ok_or("ERR incompatible version of the cache peer protocol")?,
            ),
            // Prevent cross-protocol scripting: a web page can make a browser send an HTTP request
            // to the cache, and the lines of the request body would otherwise run as commands.
            (b"post" | b"host:", _) => Action::Close(None),
            (b"auth", args) => {
                self.auth(node, args)?;
                Action::Reply(Reply::OK)
            }
            (b"hello", args) => Action::Reply(self.hello(node, args)?),
            (b"quit", _) => Action::Close(Some(Reply::OK)),
            (b"reset", []) => {
                *self = Self::new(self.id, node);
                Action::Reset
            }
            _ if !self.is_authenticated => return Err("NOAUTH Authentication required.".into()),
            (b"multi", []) => Action::Multi,
            (b"exec", []) => Action::Exec,
            (b"discard", []) => Action::Discard,
            (b"info", _) => Action::Reply(Reply::Text(info(node, store))),
            (name, args) => Action::Reply(self.keyless_command(node, name, args)?),
        })
    }

    fn keyless_command(
        &mut self,
        node: &Node,
        name: &[u8],
        args: &[&[u8]],
    ) -> Result<Reply, Refusal> {
        Ok(match (name, args) {
            (b"ping", []) => Reply::Simple("PONG".into()),
            // The parser truncates arguments of this length, so the message cannot be echoed.
            (b"ping" | b"echo", [text]) if text.len() > ENTRY_BYTES_MAX => {
                return Err(
                    format!("ERR the message must be at most {ENTRY_BYTES_MAX} bytes").into(),
                );
            }
            (b"ping" | b"echo", [text]) => Reply::Bulk(Bytes::copy_from_slice(text)),
            (b"select", [database]) => match integer(database).ok_or(NOT_AN_INTEGER)? {
                0 => Reply::OK,
                // Not `ERR`, as in `unknown_command`: after an error that phpredis hides, the
                // application would use and flush database 0 instead.
                _ => return Err("UNSUPPORTED DB index is out of range: use database 0".into()),
            },
            (b"client", [subcommand, rest @ ..]) => {
                self.client(&subcommand.to_ascii_lowercase(), rest)?
            }
            // Client libraries work without command metadata, so `COMMAND` returns empty results.
            (b"command", [subcommand, ..]) if subcommand.eq_ignore_ascii_case(b"count") => {
                Reply::Integer(0)
            }
            (b"command", [subcommand, ..]) if subcommand.eq_ignore_ascii_case(b"docs") => {
                Reply::Map(Vec::new())
            }
            (b"command", _) => Reply::Array(Vec::new()),
            (b"config", [subcommand, patterns @ ..]) if subcommand.eq_ignore_ascii_case(b"get") => {
                settings(node, patterns)
            }
            _ => return Err(unknown_command(name)),
        })
    }

    fn auth(&mut self, node: &Node, args: &[&[u8]]) -> Result<(), Refusal> {
        let (user, password) = match args {
            [_] if node.config.password.is_none() => {
                // Use the exact error message of Redis, because ioredis and redis-py match on it.
                let error = "ERR AUTH <password> called without any password configured for the \
                             default user. Are you sure your configuration is correct?";
                return Err(error.into());
            }
            [password] => (&b"default"[..], password),
            [user, password] => (*user, password),
            _ => return Err(wrong_arity("auth")),
        };
        if user != b"default" || !is_correct_password(node, password) {
            return Err("WRONGPASS invalid username-password pair or user is disabled.".into());
        }
        self.is_authenticated = true;
        Ok(())
    }

    fn hello(&mut self, node: &Node, args: &[&[u8]]) -> Result<Reply, Refusal> {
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
                    self.name = parse_name(name)?;
                    after
                }
                _ => return Err("ERR Syntax error in HELLO".into()),
            };
        }

        if !self.is_authenticated {
            let error = "NOAUTH HELLO must be called with the client already authenticated, \
                         otherwise the HELLO <proto> AUTH <user> <pass> option can be used to \
                         authenticate the client and select the RESP protocol version at the \
                         same time";
            return Err(error.into());
        }

        self.proto = proto;
        let fields = [
            ("server", Reply::text("redis")),
            ("version", Reply::text(REDIS_VERSION)),
            ("proto", Reply::Integer(proto as i64)),
            ("id", Reply::count(self.id as usize)),
            ("mode", Reply::text("standalone")),
            ("role", Reply::text("master")),
            ("modules", Reply::Array(Vec::new())),
        ];
        let pairs = fields
            .into_iter()
            .map(|(name, value)| (Reply::text(name), value))
            .collect();
        Ok(Reply::Map(pairs))
    }

    fn client(&mut self, subcommand: &[u8], args: &[&[u8]]) -> Result<Reply, Refusal> {
        Ok(match (subcommand, args) {
            (b"id", []) => Reply::count(self.id as usize),
            (b"getname", []) if self.name.is_empty() => Reply::Null,
            (b"getname", []) => Reply::Bulk(self.name.clone()),
            (b"setname", [name]) => {
                self.name = parse_name(name)?;
                Reply::OK
            }
            // These subcommands are accepted for compatibility, but have no effect.
            (b"setinfo", [_, _]) | (b"no-evict" | b"no-touch", [_]) => Reply::OK,
            _ => return Err(unknown_command(&[b"client ", subcommand].concat())),
        })
    }
}

/// Returns the nonce if `request` starts the handshake of another cache node of this version.
pub(crate) fn peer_nonce(request: Args<'_>) -> Option<Bytes> {
    let is_handshake = request.len() == 3
        && request.get(0).eq_ignore_ascii_case(b"lockring.peer")
        && request.get(1) == VERSION.as_bytes();
    is_handshake.then(|| Bytes::copy_from_slice(request.get(2)))
}

fn is_correct_password(node: &Node, given: &[u8]) -> bool {
    // The client may have read the same file as this node, without cleaning it.
    let given = clean(&String::from_utf8_lossy(given));
    node.config
        .password
        .as_ref()
        .is_none_or(|password| clean(password).as_bytes().ct_eq(given.as_bytes()).into())
}

fn parse_name(name: &[u8]) -> Result<Bytes, Refusal> {
    let is_plain = name.iter().all(u8::is_ascii_graphic);
    if !is_plain || name.len() > NAME_BYTES_MAX {
        return Err(
            "ERR Client names cannot contain spaces, newlines or special characters.".into(),
        );
    }
    Ok(Bytes::copy_from_slice(name))
}

/// The error for an unsupported command.
///
/// In Redis, this error starts with `ERR`. However, phpredis turns `ERR` replies into `false`, so
/// an application that needs the command would fail silently. The message keeps the words
/// `unknown command`, because libraries that probe for commands look for them.
fn unknown_command(name: &[u8]) -> Refusal {
    let hint = match name {
        b"watch" | b"unwatch" => ": this cache does not support optimistic locking",
        b"eval" | b"evalsha" | b"eval_ro" | b"evalsha_ro" | b"script" | b"fcall" | b"function" => {
            ": this cache does not support scripts"
        }
        b"subscribe" | b"psubscribe" | b"ssubscribe" | b"publish" | b"spublish" | b"pubsub" => {
            ": this cache does not support Pub/Sub"
        }
        b"cluster" => ": every node accepts requests for all keys, so connect without cluster mode",
        b"hset" | b"hget" | b"lpush" | b"rpush" | b"sadd" | b"zadd" | b"xadd" => {
            ": this cache supports only string values"
        }
        _ => "",
    };
    let name: String = String::from_utf8_lossy(name)
        .chars()
        .take(ECHOED_NAME_CHARS_MAX)
        .collect();
    format!("UNSUPPORTED unknown command '{name}'{hint}").into()
}

/// The reply to `CONFIG GET`: the Redis settings whose names match any of the glob patterns.
fn settings(node: &Node, patterns: &[&[u8]]) -> Reply {
    let settings = [
        ("appendonly", "no".to_owned()),
        ("databases", "1".to_owned()),
        ("maxmemory", node.config.memory.to_string()),
        ("maxmemory-policy", "allkeys-lru".to_owned()),
        ("proto-max-bulk-len", ENTRY_BYTES_MAX.to_string()),
        ("save", String::new()),
        ("timeout", "0".to_owned()),
    ];
    let is_match = |name: &str| {
        patterns
            .iter()
            .map(|pattern| pattern.to_ascii_lowercase())
            .any(|pattern| Glob::parse(&pattern).is_ok_and(|glob| glob.matches(name.as_bytes())))
    };
    let matching = settings
        .iter()
        .filter(|(name, _)| is_match(name))
        .map(|(name, value)| (Reply::text(name), Reply::text(value)));
    Reply::Map(matching.collect())
}

/// The reply to `INFO`. Except for the constant fields, it describes only this node.
fn info(node: &Node, store: &Store) -> String {
    let bytes = store.bytes();
    let stats = store.stats;
    let counters = &node.counters;
    let clients = node.clients.len();
    let keyspace = match store.len() {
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
