//! Emulates Redis Sentinel on every node, so that clients can find a working node.
//!
//! A Sentinel-aware client knows the addresses of all nodes, and asks them which server is the
//! master. Any node could serve the client, but some libraries poll all Sentinels in turn and
//! reconnect whenever the replies differ. All nodes therefore report the same master: the Raft
//! leader. If the leader has failed, they report the previous master if it is still up, or else the
//! first live member, until a new leader is elected. A node that cannot reach a quorum reports no
//! master, so that the client asks the next node.
//!
//! Each node discovers the Redis ports of the other nodes by RPC.

use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt;
use lockring_core::{NodeId, TokenId, codec};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::connection::Server;
use super::error::Error;
use super::keys::{display_name, wrong_arity};
use super::value::Value;
use crate::service::MemberStatus;

/// The master name that clients must use in their Sentinel configuration.
const MASTER_NAME: &str = "lockring";
/// The channel on which nodes announce a new master.
const SWITCH_CHANNEL: &str = "+switch-master";
/// How often a node polls the other nodes for their Redis ports while a port is unknown.
const DISCOVERY_INTERVAL: Duration = Duration::from_millis(250);
/// How often a node polls the other nodes once it knows all ports.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// An RPC request to the other nodes.
#[derive(Serialize, Deserialize)]
pub(super) enum PeerRequest {
    /// Requests the node's Redis port.
    Port,
    /// Requests the source code of a script in a tenant's script cache.
    Script { token_id: TokenId, digest: String },
}

/// The address at which a node serves Redis clients.
struct Address {
    host: String,
    port: u16,
}

impl Server {
    /// Handles a serialized [`PeerRequest`] from another node.
    pub(super) fn handle_peer_request(&self, request: &[u8]) -> Vec<u8> {
        match codec::decode(request) {
            Ok(PeerRequest::Port) => codec::encode(&Some(self.port)),
            Ok(PeerRequest::Script { token_id, digest }) => {
                let script = self.scripts.get(token_id, digest.as_bytes());
                codec::encode(&script.map(|script| script.text.clone()))
            }
            Err(_) => Vec::new(),
        }
    }

    /// Asks the other nodes for a script.
    pub(super) async fn fetch_script(&self, token_id: TokenId, digest: &[u8]) -> Option<Vec<u8>> {
        let digest = String::from_utf8_lossy(digest).into_owned();
        let request = PeerRequest::Script { token_id, digest };
        let request = codec::encode(&request);
        let mut responses = pin!(self.service.broadcast(&request));
        while let Some((_, response)) = responses.next().await {
            if let Ok(Some(text)) = codec::decode(&response) {
                return Some(text);
            }
        }
        None
    }

    /// Runs the background loop that discovers the other nodes' Redis ports and announces master
    /// changes.
    pub(super) async fn track_master(&self) {
        let mut roles = self.service.roles();
        loop {
            roles.mark_unchanged();
            self.update_master();
            let interval = if self.knows_all_ports() {
                REFRESH_INTERVAL
            } else {
                DISCOVERY_INTERVAL
            };
            tokio::select! {
                changed = roles.changed() => if changed.is_err() { return },
                () = sleep(interval) => self.fetch_ports().await,
            }
        }
    }

    fn knows_all_ports(&self) -> bool {
        let members = self.service.members().members;
        members.iter().all(|member| self.address(member).is_some())
    }

    async fn fetch_ports(&self) {
        let request = codec::encode(&PeerRequest::Port);
        let mut responses = pin!(self.service.broadcast(&request));
        while let Some((id, response)) = responses.next().await {
            if let Ok(Some(port)) = codec::decode(&response) {
                self.nodes.lock().ports.insert(id, port);
            }
        }
    }

    fn address_of(&self, id: NodeId) -> Option<Address> {
        let members = self.service.members().members;
        self.address(members.iter().find(|member| member.id == id)?)
    }

    /// The Redis address of a member, or `None` if this node does not know the member's port yet.
    fn address(&self, member: &MemberStatus) -> Option<Address> {
        let (_, address) = member.api.split_once("://")?;
        let (host, _) = address.rsplit_once(':')?;
        let port = if member.id == self.service.node_id() {
            Some(self.port)
        } else {
            self.nodes.lock().ports.get(&member.id).copied()
        };
        Some(Address {
            host: host.trim_matches(['[', ']']).to_owned(),
            port: port?,
        })
    }

    /// Chooses the master that is reported to clients, and announces it if it has changed.
    fn update_master(&self) -> Option<Address> {
        let service = &self.service;
        let role = service.roles().borrow().clone();
        let previous = self.nodes.lock().master;
        if !role.reaches_quorum {
            return None;
        }

        // Fall back to another member only after this node has reported a master once. A node that
        // has just started may not know the leader yet, and must not direct clients away from it.
        let members = if previous.is_some() {
            service.members().members
        } else {
            Vec::new()
        };
        let others = previous
            .into_iter()
            .chain(members.iter().map(|member| member.id));
        // Prefer the leader, then the previous master, then the other members. Skip any node whose
        // Redis address is unknown.
        let leader = role.leader.filter(|id| !service.is_down(*id));
        let mut choices = leader
            .into_iter()
            .chain(others.filter(|id| service.is_up(*id)));
        let candidate = choices.find_map(|id| Some((id, self.address_of(id)?)));
        // There can be a leader but no candidate, for example if the leader has no Redis port. In
        // that case, report this node as the master.
        let own = || Some((service.node_id(), self.address_of(service.node_id())?));
        let (id, new) = candidate.or_else(|| leader.and_then(|_| own()))?;

        let previous = self.nodes.lock().master.replace(id);
        let previous = previous.filter(|previous| *previous != id);
        if previous == Some(service.node_id()) {
            self.nodes.lock().replaced_at = Some(Instant::now());
        }
        if let Some(old) = previous.and_then(|previous| self.address_of(previous)) {
            let text = format!("{MASTER_NAME} {} {}", old.format(' '), new.format(' '));
            self.subscriptions.publish(SWITCH_CHANNEL, &text);
        }
        Some(new)
    }

    /// Handles `SENTINEL`.
    pub(super) async fn sentinel(&self, args: &[&[u8]]) -> Result<Value, Error> {
        let leader = self.service.roles().borrow().usable_leader();
        if leader.is_some_and(|leader| self.address_of(leader).is_none()) {
            // The leader's port is still unknown, typically because this node has just started.
            self.fetch_ports().await;
        }

        let subcommand = args
            .get(1)
            .map(|arg| arg.to_ascii_lowercase())
            .ok_or_else(|| wrong_arity("sentinel"))?;
        let is_known = match args.get(2) {
            Some(name) => *name == MASTER_NAME.as_bytes(),
            None => subcommand == b"masters",
        };

        if subcommand == b"get-master-addr-by-name" {
            let address = self.update_master().filter(|_| is_known);
            return Ok(address.map_or(Value::NilArray, |address| {
                let port = address.port.to_string();
                Value::Array(vec![Value::bulk(address.host), Value::bulk(port)])
            }));
        }

        if !is_known {
            return Err(format!(
                "ERR No such master with that name: the master is named `{MASTER_NAME}`"
            )
            .into());
        }
        match subcommand.as_slice() {
            b"master" => self
                .describe_master()
                .ok_or_else(|| "ERR no master is currently known".into()),
            b"masters" => Ok(Value::Array(self.describe_master().into_iter().collect())),
            b"sentinels" => Ok(self.describe_sentinels()),
            b"replicas" | b"slaves" => Ok(Value::Array(Vec::new())),
            _ => Err(format!(
                "ERR Unknown sentinel subcommand '{}'",
                display_name(&subcommand)
            )
            .into()),
        }
    }

    fn describe_master(&self) -> Option<Value> {
        let address = self.update_master()?;
        let others = self.service.members().members.len().saturating_sub(1);
        Some(address.describe(&[
            ("name", MASTER_NAME),
            ("flags", "master"),
            ("num-slaves", "0"),
            ("num-other-sentinels", &others.to_string()),
            // A majority of all nodes, including this one.
            ("quorum", &(others.div_ceil(2) + 1).to_string()),
        ]))
    }

    /// Describes the other nodes, for `SENTINEL SENTINELS`.
    fn describe_sentinels(&self) -> Value {
        let members = self.service.members().members;
        let others = members
            .iter()
            .filter(|member| member.id != self.service.node_id())
            .filter_map(|member| self.address(member))
            .map(|address| {
                let name = address.format(':');
                address.describe(&[("name", &name), ("flags", "sentinel")])
            });
        Value::Array(others.collect())
    }
}

impl Address {
    fn format(&self, separator: char) -> String {
        format!("{}{separator}{}", self.host, self.port)
    }

    /// Describes a server in Sentinel's format: a map with the address, followed by `fields`.
    fn describe(&self, fields: &[(&str, &str)]) -> Value {
        let port = self.port.to_string();
        let id = self.format(':');
        let address = [("ip", &*self.host), ("port", &port), ("runid", &id)];
        let fields = address
            .iter()
            .chain(fields)
            .map(|(name, value)| (Value::bulk(name), Value::bulk(value)));
        Value::Map(fields.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_requests_have_the_format_that_other_versions_expect() {
        let script = PeerRequest::Script {
            token_id: TokenId::default(),
            digest: "ab".to_owned(),
        };
        let bytes = |request| codec::encode(&request);
        assert_eq!(bytes(PeerRequest::Port), [0]);
        assert_eq!(bytes(script), *b"\x01\x02\0\x02ab");
    }
}
