//! Ports for servers in other processes.
//!
//! The system chooses each port, and a socket stays bound to it without listening. Linux then gives
//! the port neither to an outgoing connection nor to another socket that asks for any port. But a
//! server that sets `SO_REUSEADDR`, as nearly all do, can listen on it, also after a restart.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use tokio::net::TcpSocket;

/// A port of the loopback interface, which is reserved until this is dropped. Connections to it are
/// refused while no server listens.
#[derive(Debug)]
pub struct ReservedPort {
    /// `127.0.0.1` and the port.
    pub address: SocketAddr,
    _socket: TcpSocket,
}

impl ReservedPort {
    /// Reserves a free port.
    ///
    /// # Errors
    /// If the system has no free port, or the process no free file descriptor.
    pub fn open() -> io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        Ok(Self {
            address: socket.local_addr()?,
            _socket: socket,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn port_of_a_stopped_server_is_given_to_nobody_else() {
        let reserved: Vec<_> = (0..100).map(|_| ReservedPort::open().unwrap()).collect();
        let addresses: BTreeSet<_> = reserved.iter().map(|port| port.address).collect();
        assert_eq!(addresses.len(), 100);
        for address in &addresses {
            assert!(TcpStream::connect(address).is_err());
            let _server = TcpListener::bind(address).unwrap();
        }
        // Without the reservation, about 70 of these would get one of the ports.
        for _ in 0..5_000 {
            let other = TcpListener::bind("127.0.0.1:0").unwrap();
            assert!(!addresses.contains(&other.local_addr().unwrap()));
        }
    }
}
