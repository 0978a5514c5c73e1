//! The client at the other end of a connection.

use std::net::IpAddr;
use std::sync::atomic::AtomicBool;

use crate::access::AdmittedConnection;
use crate::network::Certificate;

/// The client at the other end of a connection.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) address: IpAddr,
    /// The TLS certificate that the client presented, if any.
    pub(super) certificate: Option<Certificate>,
    pub(super) admitted: AdmittedConnection,
    /// Whether the current request has a body that has not been read to its end.
    pub(super) has_unread_body: AtomicBool,
    /// Whether the response is a backup, after which the connection is closed.
    pub(super) receives_backup: AtomicBool,
}
