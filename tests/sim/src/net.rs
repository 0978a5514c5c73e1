//! The simulated network: connections that can break, over links that can be slow or cut.
//!
//! **Loss, reordering and duplication.** Nodes use TCP, which delivers the bytes of a connection
//! once and in order, or breaks the connection. So the simulation has the faults that remain
//! visible to users of TCP:
//!
//! - *Delay*: each write takes a different time. Order is kept within a connection, but not between
//!   connections.
//! - *Loss*: a connection breaks, and data in flight is lost.
//! - *Reordering and duplication*: a connection breaks for the sender, which sends the message
//!   again on a new one, while the data in flight on the old one still arrives.
//! - *Cut links*: data is held, in one or both directions, and delivered when the link heals, as
//!   TCP retransmits it.
//! - *Links that half work*: see [`LinkFault`].
//! - *Dead nodes*: a killed process closes its connections. A node without power sends nothing, so
//!   its peers notice only when it restarts or TCP's keep-alive expires.
//!
//! Data moves only in [`Net::deliver`], once per millisecond, in the order in which the connections
//! were opened.

mod pipe;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use lockring::network::transport::{Acceptor, Incoming};
use lockring::network::{Duplex, Transport};
use lockring_core::NodeId;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::rng::{Rng, Trace};
use pipe::{Pipe, Reader, Writer};

/// How many connections may wait to be accepted.
const BACKLOG: usize = 64;

/// A write of more bytes does not fit into one packet.
const PACKET_BYTES_MAX: usize = 1_200;

/// What is wrong with one direction of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkFault {
    /// It holds all data.
    Cut,
    /// Old connections work, and new ones fail, as with an expired certificate.
    RejectsNew,
    /// Old connections work, and new ones time out, as with a new rule of a firewall.
    DropsNew,
    /// A connection stops at its first large message, as with a wrong MTU.
    DropsLarge,
}

/// The network. Clones are the same network.
#[derive(Clone, Debug)]
pub struct Net(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    now_ms: u64,
    rng: Rng,
    trace: Trace,
    listeners: BTreeMap<NodeId, mpsc::Sender<Duplex>>,
    /// The addresses that lead to another machine than the one with their number.
    routes: BTreeMap<NodeId, NodeId>,
    /// The two directions of each connection, in the order in which they were opened.
    connections: Vec<[Arc<Mutex<Pipe>>; 2]>,
    dials: Vec<Dial>,
    /// The faults of links, with their senders and receivers.
    faults: BTreeSet<(NodeId, NodeId, LinkFault)>,
    /// Nodes without power.
    dark: BTreeSet<NodeId>,
    /// The shortest and longest delay on every link.
    latency_ms: (u64, u64),
    /// Additional delays of slow links, in milliseconds.
    slow: BTreeMap<(NodeId, NodeId), u64>,
    /// The delays that are no faults.
    distances: BTreeMap<(NodeId, NodeId), u64>,
}

/// A connection that is being opened.
#[derive(Debug)]
struct Dial {
    from: NodeId,
    to: NodeId,
    due_ms: u64,
    answer: oneshot::Sender<io::Result<Duplex>>,
}

/// The peer address of a node.
#[must_use]
pub fn address(node: NodeId) -> String {
    format!("peer-{node}")
}

fn node_at(address: &str) -> Option<NodeId> {
    address.strip_prefix("peer-")?.parse().ok()
}

impl Net {
    /// A network without faults.
    #[must_use]
    pub fn new(rng: Rng, trace: Trace) -> Self {
        Self(Arc::new(Mutex::new(State {
            now_ms: 0,
            rng,
            trace,
            listeners: BTreeMap::new(),
            routes: BTreeMap::new(),
            connections: Vec::new(),
            dials: Vec::new(),
            faults: BTreeSet::new(),
            dark: BTreeSet::new(),
            latency_ms: (1, 1),
            slow: BTreeMap::new(),
            distances: BTreeMap::new(),
        })))
    }

    /// The network as one node sees it.
    #[must_use]
    pub fn of(&self, node: NodeId) -> NodeNet {
        let net = self.clone();
        NodeNet { net, node }
    }

    /// Delivers what is due at this time.
    pub fn deliver(&self, now_ms: u64) {
        let mut state = self.0.lock();
        state.now_ms = now_ms;
        for dial in std::mem::take(&mut state.dials) {
            state.answer(dial);
        }

        let state = &mut *state;
        for pipes in &state.connections {
            if pipes.iter().any(|pipe| pipe.lock().has_vanished(now_ms)) {
                pipes.iter().for_each(|pipe| pipe.lock().snap(false));
            }
        }

        for pipe in state.connections.iter().flatten() {
            let mut pipe = pipe.lock();
            let from = pipe.from;
            let to = pipe.to;
            let has = |fault| state.faults.contains(&(from, to, fault));
            if has(LinkFault::Cut) || state.dark.contains(&to) {
                continue;
            }

            let (least, most) = state.latency_ms;
            let more = state.slow.get(&(from, to)).copied().unwrap_or(0);
            let more = more + state.distance_ms(from, to);
            let rng = &mut state.rng;
            pipe.deliver(
                now_ms,
                has(LinkFault::DropsLarge).then_some(PACKET_BYTES_MAX),
                || rng.between(least, most) + more,
                |bytes| state.trace.note("bytes", &[now_ms, from, to], bytes),
            );
        }

        let over = |pipe: &Arc<Mutex<Pipe>>| pipe.lock().is_over();
        state.connections.retain(|pipes| !pipes.iter().all(over));
    }

    /// Lets the address of a node lead to another machine. The connections to the old machine
    /// break, but those that it has opened stay.
    pub fn route(&self, node: NodeId, machine: NodeId) {
        let mut state = self.0.lock();
        let old = state.routes.insert(node, machine).unwrap_or(node);
        for pipes in &state.connections {
            if pipes[0].lock().to == old {
                pipes.iter().for_each(|pipe| pipe.lock().snap(false));
            }
        }
    }

    /// Sets the range of delays on every link.
    pub fn set_latency(&self, least_ms: u64, most_ms: u64) {
        self.0.lock().latency_ms = (least_ms, most_ms);
    }

    /// Sets the time that data needs between two nodes, in each direction.
    pub fn set_distance(&self, one: NodeId, other: NodeId, ms: u64) {
        (self.0.lock().distances).extend([((one, other), ms), ((other, one), ms)]);
    }

    /// Adds a delay on one link.
    pub fn slow_down(&self, from: NodeId, to: NodeId, by_ms: u64) {
        self.0.lock().slow.insert((from, to), by_ms);
    }

    /// Removes the additional delays of all links.
    pub fn speed_up(&self) {
        self.0.lock().slow.clear();
    }

    /// Cuts these links and heals all others.
    pub fn cut_only(&self, links: impl IntoIterator<Item = (NodeId, NodeId)>) {
        let cuts = links
            .into_iter()
            .map(|(from, to)| (from, to, LinkFault::Cut));
        self.0.lock().faults = cuts.collect();
    }

    /// Adds a fault to these links.
    pub fn add_fault(&self, fault: LinkFault, links: impl IntoIterator<Item = (NodeId, NodeId)>) {
        let faults = links.into_iter().map(|(from, to)| (from, to, fault));
        self.0.lock().faults.extend(faults);
    }

    /// Heals the links between these nodes.
    pub fn heal_among(&self, nodes: &[NodeId]) {
        let faults = &mut self.0.lock().faults;
        faults.retain(|(from, to, _)| !nodes.contains(from) || !nodes.contains(to));
    }

    /// Breaks each connection with this probability, in millionths. For half of them, data in
    /// flight still arrives.
    pub fn break_some(&self, in_a_million: u64) {
        let mut state = self.0.lock();
        let State {
            connections, rng, ..
        } = &mut *state;
        for pipes in connections {
            if rng.happens_per_million(in_a_million) {
                let late = rng.coin();
                pipes.iter().for_each(|pipe| pipe.lock().snap(late));
            }
        }
    }

    /// Handles the end of a node's process. If the node lost power (`silent`), its peers must not
    /// notice that its connections close. They close when its runtime is dropped, so call this
    /// first.
    pub fn gone(&self, node: NodeId, silent: bool) {
        let mut state = self.0.lock();
        state.listeners.remove(&node);
        if silent {
            state.dark.insert(node);
            for pipe in state.connections.iter().flatten() {
                let mut pipe = pipe.lock();
                if pipe.from == node {
                    pipe.stall(state.now_ms);
                }
            }
        }
    }

    /// Handles the restart of a node. Connections of its previous process are reset.
    pub fn back(&self, node: NodeId) {
        let mut state = self.0.lock();
        state.dark.remove(&node);
        for pipes in &state.connections {
            if pipes.iter().any(|pipe| pipe.lock().from == node) {
                pipes.iter().for_each(|pipe| pipe.lock().snap(false));
            }
        }
    }
}

impl State {
    fn distance_ms(&self, from: NodeId, to: NodeId) -> u64 {
        self.distances.get(&(from, to)).copied().unwrap_or(0)
    }

    /// Opens a connection, or refuses it if the node does not listen. The connection stays pending
    /// until it is due, its links are not cut, and the node has power.
    fn answer(&mut self, dial: Dial) {
        let from = dial.from;
        let to = dial.to;
        if dial.answer.is_closed() {
            return;
        }

        let has = |fault| self.faults.contains(&(from, to, fault));
        let is_cut = has(LinkFault::Cut) || self.faults.contains(&(to, from, LinkFault::Cut));
        let held = is_cut || has(LinkFault::DropsNew);
        if dial.due_ms > self.now_ms || held || self.dark.contains(&to) {
            self.dials.push(dial);
            return;
        }
        if has(LinkFault::RejectsNew) {
            let _ = dial
                .answer
                .send(Err(io::Error::other("certificate expired")));
            return;
        }

        let forth = Pipe::new(from, to);
        let back = Pipe::new(to, from);
        let near = duplex(&back, &forth);
        let accepted = match self.listeners.get(&to) {
            None => false,
            Some(listener) => listener.try_send(duplex(&forth, &back)).is_ok(),
        };
        self.trace
            .note("dial", &[self.now_ms, from, to, u64::from(accepted)], &[]);
        if accepted {
            self.connections.push([forth, back]);
        }

        let refused = || Err(io::Error::from(io::ErrorKind::ConnectionRefused));
        // The caller may have timed out.
        let _ = dial
            .answer
            .send(if accepted { Ok(near) } else { refused() });
    }
}

fn duplex(read: &Arc<Mutex<Pipe>>, write: &Arc<Mutex<Pipe>>) -> Duplex {
    Duplex {
        read: Box::new(Reader(Arc::clone(read))),
        write: Box::new(Writer(Arc::clone(write))),
        certificate: None,
    }
}

/// The network as one node sees it.
#[derive(Clone, Debug)]
pub struct NodeNet {
    net: Net,
    node: NodeId,
}

impl Transport for NodeNet {
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Duplex>> {
        Box::pin(async move {
            let unknown = || io::Error::from(io::ErrorKind::AddrNotAvailable);
            let to = node_at(address).ok_or_else(unknown)?;
            let (answer, opened) = oneshot::channel();
            {
                let mut state = self.net.0.lock();
                let to = state.routes.get(&to).copied().unwrap_or(to);
                let (least, most) = state.latency_ms;
                // TCP's handshake takes a round trip.
                let from = self.node;
                let one_way_ms = state.rng.between(least, most) + state.distance_ms(from, to);
                let due_ms = state.now_ms + 2 * one_way_ms;
                state.dials.push(Dial {
                    from,
                    to,
                    due_ms,
                    answer,
                });
            }
            opened.await.map_err(io::Error::other)?
        })
    }

    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Acceptor>>> {
        let (sender, incoming) = mpsc::channel(BACKLOG);
        self.net.0.lock().listeners.insert(self.node, sender);
        let address = address.to_owned();
        Box::pin(
            async move { Ok(Box::new(SimListener { address, incoming }) as Box<dyn Acceptor>) },
        )
    }
}

struct SimListener {
    address: String,
    incoming: mpsc::Receiver<Duplex>,
}

impl Acceptor for SimListener {
    fn address(&self) -> String {
        self.address.clone()
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<Incoming>> {
        Box::pin(async move {
            let duplex = self.incoming.recv().await;
            let duplex = duplex.ok_or_else(|| io::Error::other("the network is gone"))?;
            Ok(Incoming {
                from: "simulated".to_owned(),
                open: Box::pin(async move { Ok(duplex) }),
            })
        })
    }
}
