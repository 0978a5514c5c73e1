//! TLS support, which requires the Cargo feature `tls` or `tls-no-provider`. Without either
//! feature, [`Tls`] is an uninhabited type, so the API is the same but no value can be built.

use std::fmt;
use std::path::PathBuf;

use crate::error::Error;
#[cfg(feature = "tls-no-provider")]
pub use enabled::Tls;

/// TLS settings. Building a value requires the Cargo feature `tls` or `tls-no-provider`.
#[cfg(not(feature = "tls-no-provider"))]
#[derive(Clone, Debug)]
pub enum Tls {}

impl Tls {
    /// Returns a builder with the default settings, which trust the system's root certificates and
    /// send no client certificate.
    ///
    /// ```no_run
    /// # use lockring_client::Tls;
    /// let tls = Tls::builder().ca_file("ca.pem").identity_files("shop.pem", "shop.key").build()?;
    /// # Ok::<(), lockring_client::Error>(())
    /// ```
    pub fn builder() -> TlsBuilder {
        TlsBuilder::default()
    }
}

/// A builder for [`Tls`]. All certificates and keys must be in PEM format.
///
/// Files are read again for each new connection, so you can rotate certificates without restarting
/// the process. While the files are unreadable or invalid, new connections use the last valid
/// contents.
#[derive(Clone, Default)]
#[must_use = "call `build` to read the certificates"]
pub struct TlsBuilder {
    ca: Option<Pem>,
    /// The client certificate and its key.
    identity: Option<(Pem, Pem)>,
}

#[derive(Clone)]
#[cfg_attr(
    not(feature = "tls-no-provider"),
    expect(dead_code, reason = "nothing reads it")
)]
enum Pem {
    File(PathBuf),
    Bytes(Vec<u8>),
}

/// Omits all fields, so that the private key cannot leak into logs.
impl fmt::Debug for TlsBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsBuilder").finish_non_exhaustive()
    }
}

impl TlsBuilder {
    /// Trusts only the CA certificates in this file, instead of the system's root certificates.
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.ca = Some(Pem::File(super::absolute(path.into())));
        self
    }

    /// Like [`Self::ca_file`], but takes the PEM data instead of a path.
    pub fn ca_pem(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.ca = Some(Pem::Bytes(pem.into()));
        self
    }

    /// Sets the files that contain the client certificate and its private key, for mutual TLS.
    pub fn identity_files(mut self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.identity = Some((
            Pem::File(super::absolute(cert.into())),
            Pem::File(super::absolute(key.into())),
        ));
        self
    }

    /// Like [`Self::identity_files`], but takes the PEM data instead of paths.
    pub fn identity_pem(mut self, cert: impl Into<Vec<u8>>, key: impl Into<Vec<u8>>) -> Self {
        self.identity = Some((Pem::Bytes(cert.into()), Pem::Bytes(key.into())));
        self
    }

    /// Loads the certificates and the private key, and builds the TLS settings.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] in these cases:
    ///
    /// - A certificate or the key cannot be read or is invalid.
    /// - Neither of the Cargo features `tls` and `tls-no-provider` is enabled.
    /// - Only `tls-no-provider` is enabled, and the process has not installed a rustls
    ///   `CryptoProvider`.
    pub fn build(self) -> Result<Tls, Error> {
        let (cert, key) = self.identity.unzip();
        Tls::open([self.ca, cert, key])
    }
}

/// The CA certificates, the client certificate and the client's private key, in that order.
type PemSet<T> = [Option<T>; 3];

#[cfg(not(feature = "tls-no-provider"))]
impl Tls {
    fn open(_: PemSet<Pem>) -> Result<Self, Error> {
        Err(Error::invalid(
            "TLS",
            "requires the `tls` Cargo feature of lockring-client",
        ))
    }
}

#[cfg(feature = "tls-no-provider")]
mod enabled {
    use std::io;
    use std::sync::{Arc, Mutex, PoisonError};

    use rustls::crypto::CryptoProvider;
    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
    use rustls::{CertificateError, InvalidMessage, RootCertStore};
    use tokio::net::TcpStream;
    use tokio_rustls::TlsConnector;
    use tokio_rustls::client::TlsStream;

    use super::{Pem, PemSet};
    use crate::error::Error;
    use crate::text;

    /// TLS settings: the trusted CA certificates and an optional client certificate. Use
    /// [`Tls::builder`] to create them.
    #[derive(Clone)]
    pub struct Tls {
        sources: PemSet<Pem>,
        last_valid: Arc<Mutex<CachedConnector>>,
    }

    /// A connector and the PEM data from which it was built.
    struct CachedConnector {
        contents: PemSet<String>,
        connector: TlsConnector,
    }

    fn read_pem_set([ca, cert, key]: &PemSet<Pem>) -> Result<PemSet<String>, Error> {
        let read_pem = |what, pem: &Option<Pem>| match pem {
            None => Ok(None),
            Some(Pem::Bytes(bytes)) => Ok(Some(text::clean(&String::from_utf8_lossy(bytes)))),
            // Omit a path that is by mistake the text of the file, which can contain a key.
            Some(Pem::File(path)) => text::read_pem(path).map(Some).map_err(|error| {
                let path = path.to_string_lossy();
                let is_secret = what == "client key" || path.contains("-----BEGIN");
                let file = if is_secret { "file" } else { &path };
                Error::invalid(what, format!("{file} cannot be read: {error}"))
            }),
        };
        let ca = read_pem("CA certificate", ca)?;
        let cert = read_pem("client certificate", cert)?;
        let key = read_pem("client key", key)?;
        Ok([ca, cert, key])
    }

    impl std::fmt::Debug for Tls {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("Tls").finish_non_exhaustive()
        }
    }

    fn invalid(what: &'static str, error: &dyn std::fmt::Display) -> Error {
        Error::invalid(what, format_args!("cannot be used: {error}"))
    }

    /// Returns the process's default crypto provider or, with the feature `tls`, falls back to
    /// aws-lc-rs. Never installs a default, because the application may install its own later.
    fn provider() -> Result<Arc<CryptoProvider>, Error> {
        match CryptoProvider::get_default() {
            Some(installed) => Ok(Arc::clone(installed)),
            #[cfg(feature = "tls")]
            None => Ok(Arc::new(rustls::crypto::aws_lc_rs::default_provider())),
            #[cfg(not(feature = "tls"))]
            None => Err(Error::invalid(
                "TLS provider",
                "is not installed; call rustls's `CryptoProvider::install_default` before you \
                 create the client, or enable the `tls` Cargo feature of lockring-client",
            )),
        }
    }

    fn parse_roots(ca: &str) -> Result<RootCertStore, Error> {
        let what = "CA certificate";
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(ca.as_bytes()) {
            let certificate = certificate.map_err(|error| invalid(what, &error))?;
            roots
                .add(certificate)
                .map_err(|error| invalid(what, &error))?;
        }
        if roots.is_empty() {
            return Err(invalid(what, &"no certificate in PEM format found"));
        }
        Ok(roots)
    }

    fn system_roots() -> Result<RootCertStore, Error> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        if roots.is_empty() {
            return Err(Error::invalid(
                "CA certificate",
                "is not set, and the system has no trusted root certificates",
            ));
        }
        Ok(roots)
    }

    impl Tls {
        pub(super) fn open(sources: PemSet<Pem>) -> Result<Self, Error> {
            let contents = read_pem_set(&sources)?;
            let connector = Self::connector(&contents)?;
            let last_valid = Arc::new(Mutex::new(CachedConnector {
                contents,
                connector,
            }));
            Ok(Self {
                sources,
                last_valid,
            })
        }

        fn connector([ca, cert, key]: &PemSet<String>) -> Result<TlsConnector, Error> {
            let roots = ca.as_deref().map_or_else(system_roots, parse_roots)?;
            let builder = rustls::ClientConfig::builder_with_provider(provider()?)
                .with_safe_default_protocol_versions()
                .map_err(|error| invalid("TLS provider", &error))?
                .with_root_certificates(roots);
            let config = match cert.as_ref().zip(key.as_ref()) {
                None => builder.with_no_client_auth(),
                Some((certificate, key)) => {
                    let what = "client certificate and key";
                    // The parser's errors quote the text, and both files can contain the key.
                    let chain = CertificateDer::pem_slice_iter(certificate.as_bytes())
                        .collect::<Result<Vec<_>, _>>()
                        .map_err(|_| invalid(what, &"the certificate is not in PEM format"))?;
                    let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
                        .map_err(|_| invalid(what, &"no private key in PEM format found"))?;
                    builder
                        .with_client_auth_cert(chain, key)
                        .map_err(|error| invalid(what, &error))?
                }
            };
            Ok(TlsConnector::from(Arc::new(config)))
        }

        /// Returns the connector for a new connection. Rebuilds the cached connector first if the
        /// files have changed and are valid.
        fn current_connector(&self) -> TlsConnector {
            let mut last = self
                .last_valid
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            // Reload only if all paths are regular files, because a pipe can be read only once.
            let cannot_reread = |pem: &Pem| matches!(pem, Pem::File(path) if !path.is_file());
            if !self.sources.iter().flatten().any(cannot_reread)
                && let Ok(contents) = read_pem_set(&self.sources)
                && contents != last.contents
                && let Ok(connector) = Self::connector(&contents)
            {
                *last = CachedConnector {
                    contents,
                    connector,
                };
            }
            last.connector.clone()
        }

        pub(crate) async fn connect(
            &self,
            host: &str,
            tcp: TcpStream,
        ) -> io::Result<TlsStream<TcpStream>> {
            let name = ServerName::try_from(host.to_owned())
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
            let handshake = self.current_connector().connect(name, tcp);
            handshake.await.map_err(with_advice)
        }
    }

    /// A handshake error that is caused by misconfiguration, with advice on how to fix it.
    #[derive(Debug, thiserror::Error)]
    #[error("{source}; {advice}")]
    struct HandshakeError {
        source: rustls::Error,
        advice: &'static str,
    }

    /// Adds advice to the handshake errors that indicate a misconfiguration.
    fn with_advice(error: io::Error) -> io::Error {
        let Some(source) = error.get_ref().and_then(|inner| inner.downcast_ref()) else {
            return error;
        };
        let advice = match source {
            // `BadSignature` occurs if a trusted CA has the same name as the certificate's issuer
            // but a different key.
            rustls::Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature,
            ) => {
                "the server's certificate is not signed by a trusted CA; set the cluster's CA \
                 certificate with LOCKRING_CACERT, `--cacert` on the command line, or \
                 `TlsBuilder::ca_file`"
            }
            rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
                "this port does not use TLS; use http:// and do not configure certificates"
            }
            _ => return error,
        };
        let source = source.clone();
        io::Error::new(error.kind(), HandshakeError { source, advice })
    }

    #[cfg(test)]
    #[cfg(feature = "tls")]
    mod tests {
        use std::time::Duration;

        use tokio::io::{AsyncReadExt, AsyncWriteExt};

        use super::*;
        use crate::{Call, Client, Connection, Endpoint};

        /// Starts a TLS server for `localhost`. Returns its URL and its certificate.
        async fn server() -> (String, String) {
            let reply = "HTTP/1.1 200 OK\r\nlockring-revision: 1\r\ncontent-length: 2\r\n\r\n{}";

            let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
            let key = PrivateKeyDer::from_pem_slice(made.signing_key.serialize_pem().as_bytes());
            let crypto = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
            let config = rustls::ServerConfig::builder_with_provider(crypto)
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_no_client_auth()
                .with_single_cert(vec![made.cert.der().clone()], key.unwrap())
                .unwrap();
            let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));

            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let port = listener.local_addr().unwrap().port();
            tokio::spawn(async move {
                loop {
                    let (tcp, _) = listener.accept().await.unwrap();
                    // A client that does not trust the certificate aborts the handshake.
                    let Ok(mut tls) = acceptor.accept(tcp).await else {
                        continue;
                    };
                    let mut request = Vec::new();
                    while tls.read_buf(&mut request).await.is_ok_and(|read| read > 0) {
                        if request.ends_with(b"\r\n\r\n") {
                            request.clear();
                            tls.write_all(reply.as_bytes()).await.unwrap();
                            tls.flush().await.unwrap();
                        }
                    }
                }
            });

            (format!("https://localhost:{port}"), made.cert.pem())
        }

        const TIMEOUT: Duration = Duration::from_secs(10);

        #[tokio::test]
        async fn only_a_server_with_a_trusted_certificate_is_accepted() {
            let (url, certificate) = server().await;
            let tls = Tls::builder()
                .ca_pem(certificate.as_bytes())
                .build()
                .unwrap();
            let endpoint = Endpoint::parse_with(&url, Some(&tls)).unwrap();
            let mut connection = Connection::open(&endpoint, None, TIMEOUT).await.unwrap();
            for _ in 0..2 {
                let reply = connection.call(Call::get("/healthz")).await.unwrap();
                assert_eq!((reply.status, reply.body), (200, &b"{}"[..]));
            }

            // The test server handles one connection at a time.
            drop(connection);
            let (_, other) = server().await;
            let tls = Tls::builder().ca_pem(other.as_bytes()).build().unwrap();
            let endpoint = Endpoint::parse_with(&url, Some(&tls)).unwrap();
            let refused = Connection::open(&endpoint, None, TIMEOUT).await;
            assert_eq!(refused.unwrap_err().kind(), io::ErrorKind::InvalidData);
        }

        #[tokio::test]
        async fn new_connection_uses_the_last_valid_files() {
            let (url, new) = server().await;
            let (_, old) = server().await;
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, &old).unwrap();
            let tls = Tls::builder().ca_file(file.path()).build().unwrap();
            let endpoint = Endpoint::parse_with(&url, Some(&tls)).unwrap();
            for (ca, is_trusted) in [(&*old, false), (&new, true), ("", true), (&old, false)] {
                std::fs::write(&file, ca).unwrap();
                let opened = Connection::open(&endpoint, None, TIMEOUT).await;
                assert_eq!(opened.is_ok(), is_trusted);
            }
        }

        #[tokio::test]
        async fn untrusted_certificate_is_an_error_without_retries() {
            let (url, _) = server().await;
            let (_, other) = server().await;
            let tls = Tls::builder().ca_pem(other.as_bytes()).build().unwrap();
            let within = Duration::from_secs(600);
            let builder = Client::builder().tls(tls).timeout(within);
            let client = builder.endpoint(url).build().unwrap();
            let asked = tokio::time::timeout(TIMEOUT, client.admin().cluster()).await;
            let error = asked.expect("the client does not retry").unwrap_err();
            assert!(matches!(error, Error::Distrusted { .. }), "{error}");
            assert!(error.to_string().contains("LOCKRING_CACERT"), "{error}");
        }

        #[test]
        fn invalid_certificates_are_rejected() {
            for bytes in [&b""[..], b"no PEM", b"-----BEGIN CERTIFICATE-----\nAA\n"] {
                assert!(Tls::builder().ca_pem(bytes).build().is_err());
            }
        }
    }
}
