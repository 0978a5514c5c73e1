//! Sets up the proxies between nodes and clients, and writes each node's configuration file.

use std::fmt::Write as _;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::time::Duration;

use super::Cluster;
use crate::link::{End, Proxy};
use crate::node::Node;
use crate::options::{Protocol, Wiring};

/// The worker number that represents all clients without dedicated links.
const PUBLIC_WORKER: u64 = 0;

impl Cluster {
    /// Creates a proxy for each link, including the links of nodes that may be added later.
    ///
    /// `ports` lists the API, peer and Redis ports of the initial nodes, followed by the ports of
    /// the spares. Worker 0 represents all clients that have no dedicated links.
    pub(super) fn wire(&mut self, ports: &[[u16; 3]]) -> anyhow::Result<()> {
        let Wiring::Proxied { workers, .. } = self.options.wiring else {
            return Ok(());
        };

        let ids = 1..=ports.len() as u64;
        let mut links = Vec::new();
        for (to, [api, peer, redis]) in ids.clone().zip(ports) {
            if self.options.public.is_some() {
                links.push((End::Redis, to, *redis));
            }
            links.extend((0..=workers).map(|nth| (End::Worker(nth), to, *api)));
            let others = ids.clone().filter(|from| *from != to);
            links.extend(others.map(|from| (End::Node(from), to, *peer)));
        }

        for (from, to, port) in links {
            let listener = match (&self.options.public, from) {
                (Some(public), End::Worker(PUBLIC_WORKER)) => public.listen(to, Protocol::Http)?,
                (Some(public), End::Redis) => public.listen(to, Protocol::Redis)?,
                _ => TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?,
            };
            let target = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
            let delay = match from {
                End::Node(_) => self.options.infrastructure.round_trip / 2,
                End::Worker(_) | End::Redis => Duration::ZERO,
            };
            let proxy = Proxy::open(listener, target, delay)?;
            self.mesh.add(from, End::Node(to), proxy);
        }

        Ok(())
    }

    /// Returns the URL at which `worker` reaches node `id`, which is the proxy's URL if the link
    /// has a proxy. Worker 0 represents all clients that have no dedicated links.
    ///
    /// # Panics
    /// Panics if the node does not exist.
    #[must_use]
    pub fn url_for(&self, worker: u64, id: u64) -> String {
        let node = &self.nodes[id as usize - 1];
        match self.mesh.link(End::Worker(worker), End::Node(id)) {
            None => node.api.url().to_owned(),
            Some(link) => {
                let scheme = node.api.url().split("://").next().unwrap_or("http");
                format!("{scheme}://{}", self.public_address(link))
            }
        }
    }

    /// Returns the URL at which clients without dedicated links reach node `id`.
    pub(crate) fn public_url(&self, id: u64) -> String {
        self.url_for(PUBLIC_WORKER, id)
    }

    /// Returns the URL of a node's proxy for Redis clients, or `None` if there is no such proxy.
    pub(crate) fn redis_url(&self, id: u64) -> Option<String> {
        let link = self.mesh.link(End::Redis, End::Node(id))?;
        Some(format!("redis://{}", self.public_address(link)))
    }

    /// Returns the address at which clients reach a proxy.
    fn public_address(&self, link: &Proxy) -> String {
        let bound = link.address();
        self.options
            .public
            .as_ref()
            .map_or(bound.to_string(), |public| public.address(bound))
    }

    /// Writes the configuration file of the node at `index`. Only the initial nodes are listed as
    /// members.
    pub(super) fn write_config(&self, index: usize) -> anyhow::Result<()> {
        let mut text = "[cluster]\nid = \"test\"\nmembers = [\n".to_owned();
        for Node { id, peer, .. } in &self.nodes[..self.options.nodes as usize] {
            let api = self.public_url(*id);
            writeln!(text, "  {{ id = {id}, api = {api:?}, peer = {peer:?} }},")?;
        }
        text.push_str("]\n");
        if let Some(election_ms) = self.options.election_ms {
            writeln!(text, "election_ms = {election_ms}")?;
        }

        let node = &self.nodes[index];
        let id = node.id;
        let data = node.data_dir();
        let api = node.api.address();
        let peer = &node.peer;
        let redis = &node.redis;
        let cluster = &self.options.cluster;
        let sections = self.options.sections();
        let dial = self.dial_setting(id);
        let workers = self.options.infrastructure.workers_of(id);
        let redis_link = self.mesh.link(End::Redis, End::Node(id));
        let redis_port = redis_link.map_or(String::new(), |link| {
            format!("redis_port = {}\n", link.address().port())
        });

        write!(
            text,
            "{cluster}\n[node]\nid = {id}\ndata_dir = {data:?}\napi_listen = {api:?}\n\
             peer_listen = {peer:?}\nredis_listen = {redis:?}\nworkers = {workers}\n\
             {redis_port}{dial}\n{sections}\n"
        )?;
        Ok(fs::write(node.config_path(), text)?)
    }

    /// Returns the `dial` setting that routes a node's peer traffic through its proxies, or an
    /// empty string if there are no proxies.
    fn dial_setting(&self, id: u64) -> String {
        let nodes = self.nodes.iter().map(|node| (node.id, node.peer.clone()));
        let next = self.nodes.len() as u64 + 1;
        let spares = (next..)
            .zip(self.spares.iter())
            .map(|(id, [_, peer, _])| (id, format!("127.0.0.1:{peer}")));
        let mut overrides = Vec::new();
        for (to, peer) in nodes.chain(spares) {
            if let Some(link) = self.mesh.link(End::Node(id), End::Node(to)) {
                overrides.push(format!("{peer:?} = \"{}\"", link.address()));
            }
        }
        if overrides.is_empty() {
            String::new()
        } else {
            format!("dial = {{ {} }}\n", overrides.join(", "))
        }
    }
}
