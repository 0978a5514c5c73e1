//! TLS for client connections and for the connections between cache nodes.
//!
//! A node that connects to a peer verifies the peer's certificate against the host in the peer's
//! announced address. Client certificates are not used: both clients and nodes authenticate with
//! the password.

use std::error::Error;
use std::fmt::Debug;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use lockring_client::text::read_pem;
use parking_lot::Mutex;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, InvalidDnsNameError, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// How long a client may take for the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the PEM files are checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// A connection with or without TLS. Writes must be followed by a flush, because TLS buffers them.
pub(crate) type Stream = Box<dyn Socket>;

/// A TCP socket with or without TLS. Tests use in-memory sockets instead.
pub(crate) trait Socket: AsyncRead + AsyncWrite + Debug + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Debug + Send + Unpin> Socket for S {}

type BoxError = Box<dyn Error + Send + Sync>;

/// The TLS settings of a cache node.
#[derive(Clone, Debug)]
pub struct Tls {
    files: PemFiles,
    configs: Arc<Mutex<TlsConfigs>>,
    /// The name for which the certificates of all nodes are valid, instead of their addresses.
    shared_name: Option<String>,
}

/// The reason why the TLS settings are invalid. The message already includes the source error's
/// message.
#[derive(Debug, thiserror::Error)]
pub enum TlsConfigError {
    #[error("cannot read a certificate from {}: {source}", .path.display())]
    Certificate { path: PathBuf, source: BoxError },
    #[error("cannot read a private key from {}: {source}", .path.display())]
    Key { path: PathBuf, source: pem::Error },
    #[error(
        "cannot use the key {} with the certificate {}: {source}",
        .key.display(),
        .certificate.display()
    )]
    KeyPair {
        key: PathBuf,
        certificate: PathBuf,
        source: Box<rustls::Error>,
    },
    #[error("{host}: {source}")]
    HostName {
        host: String,
        source: InvalidDnsNameError,
    },
    #[error("other cache nodes would reject this node's TLS certificate: {0}")]
    Rejected(#[source] rustls::Error),
}

#[derive(Clone, Debug)]
struct PemFiles {
    certificate: PathBuf,
    key: PathBuf,
    ca: PathBuf,
}

#[derive(Debug)]
struct TlsConfigs {
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
    verifier: Arc<WebPkiServerVerifier>,
    chain: Vec<CertificateDer<'static>>,
    cas: Vec<CertificateDer<'static>>,
}

impl Tls {
    /// Reads the TLS settings from PEM files.
    ///
    /// - `certificate`: this node's certificate, followed by any intermediate certificates
    /// - `key`: the certificate's private key
    /// - `ca`: the CA certificates with which cache nodes verify each other's certificates
    ///
    /// # Errors
    /// Returns an error if a file is unreadable or invalid, or if the key does not match the
    /// certificate. The error message includes the file's path.
    pub fn load(certificate: &Path, key: &Path, ca: &Path) -> Result<Self, TlsConfigError> {
        let files = PemFiles {
            certificate: certificate.to_owned(),
            key: key.to_owned(),
            ca: ca.to_owned(),
        };
        let configs = Arc::new(Mutex::new(TlsConfigs::read(&files)?));
        Ok(Self {
            files,
            configs,
            shared_name: None,
        })
    }

    /// Verifies the certificates of all nodes against one host name, if `name` is set. This is for
    /// nodes whose addresses are not known when their certificate is issued.
    #[must_use]
    pub fn with_shared_name(self, name: Option<String>) -> Self {
        Self {
            shared_name: name,
            ..self
        }
    }

    /// Returns what the certificate of the node at `address` must be valid for.
    fn name_of<'a>(&'a self, address: &'a str) -> &'a str {
        self.shared_name.as_deref().unwrap_or(address)
    }

    /// Checks that the certificate is valid for this node's announced address. Returns a future
    /// that polls the files, and applies changed certificates if they pass the same check.
    pub(crate) fn watch_files(
        self,
        address: String,
    ) -> Result<impl Future<Output = ()>, TlsConfigError> {
        let address = self.name_of(&address).to_owned();
        self.configs.lock().verify_certificate_for(&address)?;
        Ok(async move {
            // Reload only regular files, because a pipe can be read only once.
            let PemFiles {
                certificate,
                key,
                ca,
            } = &self.files;
            if !(certificate.is_file() && key.is_file() && ca.is_file()) {
                return;
            }

            // The error of the previous attempt, so that a persistent error is logged only once.
            let mut reported = None;
            loop {
                sleep(RELOAD_INTERVAL).await;
                let error = self.reload(&address).err().map(|error| error.to_string());
                if error.is_some() && error != reported {
                    tracing::warn!(
                        error,
                        "cannot reload the certificates, keeping the current ones"
                    );
                }
                reported = error;
            }
        })
    }

    fn reload(&self, address: &str) -> Result<(), TlsConfigError> {
        let new = TlsConfigs::read(&self.files)?;
        let mut old = self.configs.lock();
        if new.chain != old.chain || new.cas != old.cas {
            new.verify_certificate_for(address)?;
            *old = new;
            tracing::info!("reloaded the certificates");
        }
        Ok(())
    }
}

impl TlsConfigs {
    fn read(files: &PemFiles) -> Result<Self, TlsConfigError> {
        let PemFiles {
            certificate,
            key,
            ca,
        } = files;
        let chain = certificates(certificate)?;
        let cas = certificates(ca)?;
        let private_key = read_pem(key)
            .map_err(pem::Error::Io)
            .and_then(|text| PrivateKeyDer::from_pem_slice(text.as_bytes()))
            .map_err(|source| TlsConfigError::Key {
                path: key.clone(),
                source,
            })?;

        let mut roots = RootCertStore::empty();
        for root in cas.clone() {
            roots.add(root).map_err(|error| unreadable(ca, error))?;
        }
        let provider = Arc::new(aws_lc_rs::default_provider());
        let verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider.clone())
                .build()
                .map_err(|error| unreadable(ca, error))?;

        let versions = "the crypto provider supports the default versions of TLS";
        let client = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .expect(versions)
            .with_webpki_verifier(verifier.clone())
            .with_no_client_auth();
        let server = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect(versions)
            .with_no_client_auth()
            .with_single_cert(chain.clone(), private_key)
            .map_err(|source| TlsConfigError::KeyPair {
                key: key.clone(),
                certificate: certificate.clone(),
                source: Box::new(source),
            })?;

        Ok(Self {
            server: Arc::new(server),
            client: Arc::new(client),
            verifier,
            chain,
            cas,
        })
    }

    /// Checks that other nodes will accept this node's certificate for the announced `address`.
    fn verify_certificate_for(&self, address: &str) -> Result<(), TlsConfigError> {
        let name = server_name(address)?;
        let end_entity = &self.chain[0];
        let intermediates = &self.chain[1..];
        self.verifier
            .verify_server_cert(end_entity, intermediates, &name, &[], UnixTime::now())
            .map_err(TlsConfigError::Rejected)?;
        Ok(())
    }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsConfigError> {
    let text = read_pem(path).map_err(|error| unreadable(path, error))?;
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    match all {
        Ok(all) if all.is_empty() => Err(unreadable(path, pem::Error::NoItemsFound)),
        all => all.map_err(|error| unreadable(path, error)),
    }
}

fn unreadable(path: &Path, source: impl Into<BoxError>) -> TlsConfigError {
    TlsConfigError::Certificate {
        path: path.to_owned(),
        source: source.into(),
    }
}

fn server_name(address: &str) -> Result<ServerName<'static>, TlsConfigError> {
    let (host, _) = address.rsplit_once(':').unwrap_or((address, ""));
    let host = host.trim_matches(['[', ']']);
    ServerName::try_from(host.to_owned()).map_err(|source| TlsConfigError::HostName {
        host: host.to_owned(),
        source,
    })
}

/// Performs the server side of the TLS handshake, if TLS is enabled.
pub(crate) async fn accept(tls: Option<&Tls>, stream: TcpStream) -> io::Result<Stream> {
    let Some(tls) = tls else {
        return Ok(Box::new(stream));
    };

    // After the node has stalled, the listen backlog can contain thousands of connections whose
    // clients have timed out. Computing a handshake signature for each of them would delay the live
    // clients by seconds.
    #[cfg(target_os = "linux")]
    if has_hung_up(&stream) {
        return Err(io::ErrorKind::ConnectionAborted.into());
    }

    let handshake = TlsAcceptor::from(tls.configs.lock().server.clone()).accept(stream);
    let stream = timeout(HANDSHAKE_TIMEOUT, handshake).await??;
    Ok(Box::new(stream))
}

/// Whether the client has closed the connection, even if its data is still unread.
#[cfg(target_os = "linux")]
fn has_hung_up(stream: &TcpStream) -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    let mut sockets = [PollFd::new(stream, PollFlags::RDHUP)];
    let no_wait = Timespec::default();
    poll(&mut sockets, Some(&no_wait)) == Ok(1)
}

/// Connects to another cache node, with TLS if it is enabled.
pub(crate) async fn connect(tls: Option<&Tls>, address: &str) -> io::Result<Stream> {
    #[cfg(test)]
    if let Some(stream) = crate::tests::cluster::connect_in_memory(address) {
        return Ok(stream);
    }

    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let Some(tls) = tls else {
        return Ok(Box::new(stream));
    };

    let connector = TlsConnector::from(tls.configs.lock().client.clone());
    let name = server_name(tls.name_of(address)).map_err(io::Error::other)?;
    let stream = connector.connect(name, stream).await?;
    Ok(Box::new(stream))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn no_handshake_begins_with_a_client_that_has_left() {
        let own = rcgen::generate_simple_self_signed([]).unwrap();
        let pem = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&pem, own.cert.pem() + &own.signing_key.serialize_pem()).unwrap();
        let tls = Tls::load(pem.path(), pem.path(), pem.path()).unwrap();

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        drop(TcpStream::connect(address).await.unwrap());
        let (stream, _) = listener.accept().await.unwrap();
        assert_eq!(stream.peek(&mut [0]).await.unwrap(), 0);
        let error = accept(Some(&tls), stream).await.unwrap_err();
        // A handshake would have failed with `UnexpectedEof`.
        assert_eq!(error.kind(), io::ErrorKind::ConnectionAborted);
    }
}
