//! Mutual TLS. Both nodes need a certificate that the cluster's CA has issued.
//!
//! The dialer checks the listener's certificate against the address that it connects to. The
//! listener checks the dialer's certificate against the address of the node that the dialer claims
//! to be. A certificate that the CA issued for a different purpose therefore cannot be used to
//! impersonate a node.
//!
//! There are three exceptions, which `consensus/members/trust.rs` implements:
//!
//! - A listener that has not joined a cluster yet does not know the members' addresses, so it
//!   accepts any certificate from the CA.
//! - A dialer that is not a member yet has no address to check against. It can complete the
//!   handshake, but cannot send RPCs.
//! - A listener that knows no leader may fall back to the addresses in its configuration.

use std::error::Error;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arc_swap::ArcSwap;
use lockring_client::text::read_pem;
use rustls::client::verify_server_name;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::{
    ClientCertVerifierBuilder, NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier,
};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::config::TlsFiles;

/// The certificate of a peer, signed by a trusted CA.
#[derive(Clone, Debug)]
pub struct Certificate(CertificateDer<'static>);

impl Certificate {
    pub(crate) fn new(der: CertificateDer<'static>) -> Self {
        Self(der)
    }

    /// Returns the client's certificate, if the client presented one.
    #[must_use]
    pub fn of<S>(stream: &TlsStream<S>) -> Option<Self> {
        let chain = stream.get_ref().1.peer_certificates()?;
        Some(Self(chain.first()?.clone().into_owned()))
    }

    /// Whether the certificate is valid for the host in `address`, which is `HOST:PORT` or `HOST`.
    #[must_use]
    pub fn is_for(&self, address: &str) -> bool {
        let parsed = ParsedCertificate::try_from(&self.0);
        match (parsed, server_name(address)) {
            (Ok(certificate), Ok(name)) => verify_server_name(&certificate, &name).is_ok(),
            _ => false,
        }
    }
}

/// Why TLS cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read, or does not contain a certificate or key in PEM format.
    #[error("cannot read {}: {source}", path.display())]
    File { path: PathBuf, source: pem::Error },
    /// A certificate cannot be used by a node.
    #[error("{}: {why}", path.display())]
    Certificate { path: PathBuf, why: String },
    /// The TLS library rejects a certificate or the key, for example because they do not match.
    #[error("invalid TLS certificate or key: {0}")]
    Invalid(#[source] Box<dyn Error + Send + Sync>),
}

/// This node's TLS configuration, for connections with clients and other nodes.
///
/// The certificates can be reloaded without closing existing connections. Clones share the same
/// configuration, so a reload affects all of them.
#[derive(Clone, Debug)]
pub struct TlsSettings(Arc<ArcSwap<LoadedTls>>);

struct LoadedTls {
    chain: Vec<CertificateDer<'static>>,
    authorities: Vec<CertificateDer<'static>>,
    to_nodes: TlsConnector,
    for_nodes: TlsAcceptor,
    for_clients: TlsAcceptor,
}

impl fmt::Debug for LoadedTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LoadedTls")
    }
}

/// Whether clients can send a certificate instead of an access token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientCertificates {
    Accepted,
    /// The server does not request a client certificate, because the request would make browsers
    /// prompt the user for one.
    Unused,
}

impl TlsSettings {
    /// Loads the certificates and the private key from `files`.
    pub fn load(files: &TlsFiles, clients: ClientCertificates) -> Result<Self, TlsError> {
        let loaded = LoadedTls::read(files, clients)?;
        Ok(Self(Arc::new(ArcSwap::from_pointee(loaded))))
    }

    /// Reloads the files. If this fails, the previous certificates remain in use.
    pub fn reload(&self, files: &TlsFiles, clients: ClientCertificates) -> Result<(), TlsError> {
        self.0.store(Arc::new(LoadedTls::read(files, clients)?));
        Ok(())
    }

    /// This node's certificate, followed by any intermediate certificates.
    pub(super) fn chain(&self) -> Vec<CertificateDer<'static>> {
        self.0.load().chain.clone()
    }

    /// The certificates of the trusted CAs.
    pub(super) fn authorities(&self) -> Vec<CertificateDer<'static>> {
        self.0.load().authorities.clone()
    }

    /// Returns the connector for connections to other nodes, with the current certificates.
    pub(super) fn to_nodes(&self) -> TlsConnector {
        self.0.load().to_nodes.clone()
    }

    /// Returns the acceptor for connections from other nodes, with the current certificates.
    pub(super) fn for_nodes(&self) -> TlsAcceptor {
        self.0.load().for_nodes.clone()
    }

    /// Performs the TLS handshake with a client, using the current certificates.
    pub(crate) async fn accept_client(
        &self,
        stream: TcpStream,
    ) -> io::Result<TlsStream<TcpStream>> {
        let acceptor = self.0.load().for_clients.clone();
        accept(&acceptor, stream).await
    }
}

/// Performs the server side of a TLS handshake.
pub(super) async fn accept(
    acceptor: &TlsAcceptor,
    stream: TcpStream,
) -> io::Result<TlsStream<TcpStream>> {
    // After a stall or during a flood, the listen backlog can contain thousands of connections
    // whose clients have already disconnected. Computing a signature for each of them would delay
    // the remaining clients by seconds, so skip them.
    #[cfg(target_os = "linux")]
    if has_hung_up(&stream) {
        return Err(io::ErrorKind::ConnectionAborted.into());
    }
    acceptor.accept(stream).await
}

/// Whether the client has closed the connection, even if its data is still unread.
#[cfg(target_os = "linux")]
fn has_hung_up(stream: &TcpStream) -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    let mut sockets = [PollFd::new(stream, PollFlags::RDHUP)];
    let no_wait = Timespec::default();
    // `poll` returns the number of sockets that have an event.
    poll(&mut sockets, Some(&no_wait)) == Ok(1)
}

impl LoadedTls {
    fn read(files: &TlsFiles, clients: ClientCertificates) -> Result<Self, TlsError> {
        let provider = Arc::new(aws_lc_rs::default_provider());
        let chain = certificates(&files.certificate)?;
        let key = private_key(files)?;
        let certificate = CertifiedKey::from_der(chain.clone(), key, &provider).map_err(invalid)?;
        let own = Arc::new(SingleCertAndKey::from(certificate));
        let authorities = certificates(&files.ca)?;
        let roots = Arc::new(roots(&authorities)?);

        let to_nodes = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(invalid)?
            .with_root_certificates(Arc::clone(&roots))
            .with_client_cert_resolver(Arc::clone(&own) as _);
        let verifier_builder = || {
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
        };
        let server_builder = || {
            ServerConfig::builder_with_provider(Arc::clone(&provider))
                .with_safe_default_protocol_versions()
                .map_err(invalid)
        };
        let verifying_server = |verifier: ClientCertVerifierBuilder| {
            let mut config = server_builder()?
                .with_client_cert_verifier(verifier.build().map_err(invalid)?)
                .with_cert_resolver(Arc::clone(&own) as _);
            // Disable session resumption. A resumed session skips certificate verification, so it
            // would keep the client's identity after its certificate has expired.
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
            Ok(config)
        };

        // Other nodes must present a certificate. For clients, a certificate is optional or unused.
        let for_nodes = verifying_server(verifier_builder())?;
        let for_clients = match clients {
            ClientCertificates::Unused => server_builder()?
                .with_no_client_auth()
                .with_cert_resolver(own),
            ClientCertificates::Accepted => {
                verifying_server(verifier_builder().allow_unauthenticated())?
            }
        };
        Ok(Self {
            chain,
            authorities,
            to_nodes: TlsConnector::from(Arc::new(to_nodes)),
            for_nodes: TlsAcceptor::from(Arc::new(for_nodes)),
            for_clients: TlsAcceptor::from(Arc::new(for_clients)),
        })
    }
}

pub(super) fn roots(authorities: &[CertificateDer<'_>]) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in authorities {
        roots.add(certificate.clone()).map_err(invalid)?;
    }
    Ok(roots)
}

pub(super) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let file_error = |source| TlsError::File {
        path: path.to_owned(),
        source,
    };
    let text = read_pem(path).map_err(pem::Error::Io).map_err(file_error)?;
    let certificates = CertificateDer::pem_slice_iter(text.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .map_err(file_error)?;
    if certificates.is_empty() {
        return Err(file_error(pem::Error::NoItemsFound));
    }
    Ok(certificates)
}

fn private_key(files: &TlsFiles) -> Result<PrivateKeyDer<'static>, TlsError> {
    read_pem(&files.key)
        .map_err(pem::Error::Io)
        .and_then(|text| PrivateKeyDer::from_pem_slice(text.as_bytes()))
        .map_err(|source| TlsError::File {
            path: files.key.clone(),
            source,
        })
}

/// Describes a read error during the node handshake, and recognizes a rejected certificate.
///
/// With TLS 1.3, the dialer completes the TLS handshake before the listener has verified the
/// dialer's certificate. A rejection therefore surfaces as an alert on the first read.
pub(super) fn explain(error: &io::Error) -> String {
    use rustls::AlertDescription as Alert;
    let source = error.get_ref().and_then(|error| error.downcast_ref());
    match source {
        Some(rustls::Error::AlertReceived(
            alert @ (Alert::BadCertificate
            | Alert::UnsupportedCertificate
            | Alert::CertificateRevoked
            | Alert::CertificateExpired
            | Alert::CertificateUnknown
            | Alert::CertificateRequired
            | Alert::UnknownCA),
        )) => format!("the peer rejected this node's certificate: {alert:?}"),
        _ => error.to_string(),
    }
}

fn invalid(error: impl Error + Send + Sync + 'static) -> TlsError {
    TlsError::Invalid(Box::new(error))
}

/// Extracts the host from `HOST`, `HOST:PORT` or `[IPV6]:PORT`, as the name that a certificate must
/// be valid for.
pub(super) fn server_name(address: &str) -> io::Result<ServerName<'static>> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']');
    ServerName::try_from(host.to_owned())
        .map_err(|why| io::Error::new(io::ErrorKind::InvalidInput, format!("{host}: {why}")))
}
