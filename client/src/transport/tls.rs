//! TLS, with the cargo feature `tls`. Without the feature, [`Tls`] has no values.

#[cfg(feature = "tls")]
pub use enabled::Tls;
#[cfg(not(feature = "tls"))]
use {crate::error::Error, std::path::Path};

/// TLS settings. They need the cargo feature `tls`.
#[cfg(not(feature = "tls"))]
#[derive(Clone, Debug)]
pub enum Tls {}

#[cfg(not(feature = "tls"))]
impl Tls {
    /// Would read PEM files.
    ///
    /// # Errors
    /// Always, without the cargo feature `tls`.
    pub fn from_files(_: Option<&Path>, _: Option<&Path>, _: Option<&Path>) -> Result<Self, Error> {
        Err(Error::invalid(
            "TLS",
            "needs the cargo feature `tls` of lockring-client",
        ))
    }
}

#[cfg(feature = "tls")]
mod enabled {
    use std::io;
    use std::path::{Path, PathBuf};
    use std::sync::{Arc, Mutex, PoisonError};

    use rustls::RootCertStore;
    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
    use tokio::net::TcpStream;
    use tokio_rustls::TlsConnector;
    use tokio_rustls::client::TlsStream;

    use crate::error::Error;

    /// TLS settings: the trusted CA, and optionally a client certificate.
    #[derive(Clone)]
    pub struct Tls {
        files: Parts<PathBuf>,
        /// The last contents of the files that were valid.
        last: Arc<Mutex<(Parts<Vec<u8>>, TlsConnector)>>,
    }

    /// The CA, the client certificate and its key.
    type Parts<T> = [Option<T>; 3];

    fn read([ca, cert, key]: &Parts<PathBuf>) -> Result<Parts<Vec<u8>>, Error> {
        let read = |what, path: &Option<PathBuf>| {
            let Some(path) = path else { return Ok(None) };
            let why = |error| format!("{} cannot be read: {error}", path.display());
            let bytes = std::fs::read(path).map_err(|error| Error::invalid(what, why(error)));
            bytes.map(Some)
        };
        let ca = read("CA certificate", ca)?;
        Ok([
            ca,
            read("client certificate", cert)?,
            read("client key", key)?,
        ])
    }

    impl std::fmt::Debug for Tls {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("Tls").finish_non_exhaustive()
        }
    }

    fn invalid(what: &'static str, error: &dyn std::fmt::Display) -> Error {
        Error::invalid(what, format_args!("cannot be used: {error}"))
    }

    fn roots_in(ca: &[u8]) -> Result<RootCertStore, Error> {
        let (what, mut roots) = ("CA certificate", RootCertStore::empty());
        for certificate in CertificateDer::pem_slice_iter(ca) {
            let certificate = certificate.map_err(|error| invalid(what, &error))?;
            let added = roots.add(certificate);
            added.map_err(|error| invalid(what, &error))?;
        }
        if roots.is_empty() {
            return Err(invalid(what, &"no certificate in PEM format found"));
        }
        Ok(roots)
    }

    fn roots_of_the_system() -> Result<RootCertStore, Error> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        if roots.is_empty() {
            return Err(Error::invalid(
                "CA certificate",
                "is not set, and the system has none",
            ));
        }
        Ok(roots)
    }

    impl Tls {
        /// Reads PEM files. Servers need a certificate from a CA in `ca`, or without it, from one
        /// that the system trusts. With `cert` and `key`, the client also authenticates itself.
        ///
        /// Each new connection reads the files again, so that they can be replaced. While they are
        /// invalid, it uses their last valid contents.
        ///
        /// # Errors
        /// [`Error::Invalid`] if a file cannot be used, or only one of `cert` and `key` is given.
        pub fn from_files(
            ca: Option<&Path>,
            cert: Option<&Path>,
            key: Option<&Path>,
        ) -> Result<Self, Error> {
            if cert.is_some() != key.is_some() {
                let what = "client certificate and key";
                return Err(Error::invalid(what, "must be given together"));
            }
            let files = [ca, cert, key].map(|path| path.map(Path::to_owned));
            let contents = read(&files)?;
            let connector = Self::connector(&contents)?;
            let last = Arc::new(Mutex::new((contents, connector)));
            Ok(Self { files, last })
        }

        /// As [`Self::from_files`], with their contents. `identity` is the certificate and the key.
        ///
        /// # Errors
        /// [`Error::Invalid`] if one of the three is invalid.
        pub fn from_pem(
            ca: Option<&[u8]>,
            identity: Option<(&[u8], &[u8])>,
        ) -> Result<Self, Error> {
            let (cert, key) = identity.unzip();
            let connector = Self::connector(&[ca, cert, key].map(|pem| pem.map(Vec::from)))?;
            Ok(Self {
                files: Parts::default(),
                last: Arc::new(Mutex::new((Parts::default(), connector))),
            })
        }

        fn connector([ca, cert, key]: &Parts<Vec<u8>>) -> Result<TlsConnector, Error> {
            let roots = ca.as_deref().map_or_else(roots_of_the_system, roots_in)?;
            let crypto = Arc::new(rustls::crypto::ring::default_provider());
            let builder = rustls::ClientConfig::builder_with_provider(crypto)
                .with_safe_default_protocol_versions()
                .map_err(|error| invalid("TLS provider", &error))?
                .with_root_certificates(roots);
            let config = match cert.as_ref().zip(key.as_ref()) {
                None => builder.with_no_client_auth(),
                Some((certificate, key)) => {
                    let what = "client certificate and key";
                    let chain = CertificateDer::pem_slice_iter(certificate)
                        .collect::<Result<Vec<_>, _>>()
                        .map_err(|error| invalid(what, &error))?;
                    let key = PrivateKeyDer::from_pem_slice(key)
                        .map_err(|error| invalid(what, &error))?;
                    builder
                        .with_client_auth_cert(chain, key)
                        .map_err(|error| invalid(what, &error))?
                }
            };
            Ok(TlsConnector::from(Arc::new(config)))
        }

        fn newest(&self) -> TlsConnector {
            let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
            // A pipe can be read only once.
            if self.files.iter().flatten().all(|path| path.is_file())
                && let Ok(contents) = read(&self.files)
                && contents != last.0
                && let Ok(connector) = Self::connector(&contents)
            {
                *last = (contents, connector);
            }
            last.1.clone()
        }

        pub(crate) async fn connect(
            &self,
            host: &str,
            tcp: TcpStream,
        ) -> io::Result<TlsStream<TcpStream>> {
            let name = ServerName::try_from(host.to_owned())
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
            self.newest().connect(name, tcp).await
        }
    }

    #[cfg(test)]
    mod tests {
        use std::time::Duration;

        use tokio::io::{AsyncReadExt, AsyncWriteExt};

        use super::*;
        use crate::transport::answer::from_json;
        use crate::{Call, Client, Connection, Endpoint, Method};

        /// Starts a TLS server for `localhost`. Its responses have these header lines. Returns its
        /// URL and its certificate.
        async fn server(headers: &str) -> (String, String) {
            let reply = format!("HTTP/1.1 200 OK\r\n{headers}content-length: 2\r\n\r\n{{}}");
            let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
            let key = PrivateKeyDer::from_pem_slice(made.signing_key.serialize_pem().as_bytes());
            let crypto = Arc::new(rustls::crypto::ring::default_provider());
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
                    // A client that does not trust the certificate ends the handshake.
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
            let (url, certificate) = server("").await;
            let tls = Tls::from_pem(Some(certificate.as_bytes()), None).unwrap();
            let endpoint = Endpoint::parse_with(&url, Some(&tls)).unwrap();
            let mut connection = Connection::open(&endpoint, None, TIMEOUT).await.unwrap();
            for _ in 0..2 {
                let reply = connection.call(Call::get("/healthz")).await.unwrap();
                assert_eq!((reply.status, reply.body), (200, &b"{}"[..]));
            }

            // The server takes one connection at a time.
            drop(connection);
            let (_, other) = server("").await;
            let tls = Tls::from_pem(Some(other.as_bytes()), None).unwrap();
            let endpoint = Endpoint::parse_with(&url, Some(&tls)).unwrap();
            let refused = Connection::open(&endpoint, None, TIMEOUT).await;
            assert_eq!(refused.unwrap_err().kind(), io::ErrorKind::InvalidData);
        }

        #[tokio::test]
        async fn new_connection_uses_the_last_valid_files() {
            let ((url, new), (_, old)) = (server("").await, server("").await);
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, &old).unwrap();
            let tls = Tls::from_files(Some(file.path()), None, None).unwrap();
            let endpoint = Endpoint::parse_with(&url, Some(&tls)).unwrap();
            for (ca, is_trusted) in [(&*old, false), (&new, true), ("", true), (&old, false)] {
                std::fs::write(&file, ca).unwrap();
                let opened = Connection::open(&endpoint, None, TIMEOUT).await;
                assert_eq!(opened.is_ok(), is_trusted);
            }
        }

        #[tokio::test]
        async fn untrusted_certificate_is_an_error_without_retries() {
            let ((url, _), (_, other)) = (server("").await, server("").await);
            let tls = Tls::from_pem(Some(other.as_bytes()), None).unwrap();
            let within = Duration::from_secs(600);
            let builder = Client::builder().tls(tls).timeout(within);
            let client = builder.endpoint(url).build().unwrap();
            let asked = tokio::time::timeout(TIMEOUT, client.cluster()).await;
            let error = asked.expect("the client does not retry").unwrap_err();
            assert!(matches!(error, Error::Distrusted { .. }), "{error}");
            assert!(error.to_string().contains("certificate"), "{error}");
        }

        /// Regression test: with one endpoint, the second call failed.
        #[tokio::test]
        async fn leader_with_an_untrusted_certificate_is_not_used() {
            let (leader, _) = server("").await;
            let (url, certificate) = server(&format!("lockring-leader: {leader}\r\n")).await;
            let tls = Tls::from_pem(Some(certificate.as_bytes()), None).unwrap();
            let client = Client::builder().tls(tls).endpoint(url).build().unwrap();
            for _ in 0..2 {
                let mut request =
                    client
                        .transport()
                        .request(Method::Get, "/healthz".to_owned(), Vec::new());
                let answer = client
                    .transport()
                    .call(&mut request, from_json::<serde_json::Value>);
                let answer = tokio::time::timeout(TIMEOUT, answer).await.unwrap();
                assert!(answer.is_ok(), "{answer:?}");
            }
        }

        #[test]
        fn invalid_certificates_are_rejected() {
            for bytes in [&b""[..], b"no PEM", b"-----BEGIN CERTIFICATE-----\nAA\n"] {
                assert!(Tls::from_pem(Some(bytes), None).is_err());
            }
        }
    }
}
