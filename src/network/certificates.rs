//! Validates this node's certificate and the CA certificates when they are loaded, and reports when
//! they expire.
//!
//! The TLS library loads any certificate that it can parse. A misconfiguration would only appear
//! later, as a failed connection with an obscure error. These checks instead report which file is
//! wrong, and why.

use std::path::Path;

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer;
use x509_parser::time::ASN1Time;
use x509_parser::x509::X509Version;

use super::tls::{Certificate, TlsError, TlsSettings, certificates, roots};
use crate::config::TlsFiles;

/// A certificate that expires within this time causes a warning.
const EXPIRY_WARNING_SECONDS: i64 = 30 * 86_400;

/// The certificate that expires first among those that this node depends on. Used for both the
/// expiry metric and the expiry warning.
#[derive(Debug)]
pub struct Expiry {
    subject: String,
    expires: ASN1Time,
    is_in_ca_file: bool,
}

impl TlsSettings {
    /// Returns the first certificate to expire, or `None` if the certificates cannot be parsed.
    #[must_use]
    pub fn expiry(&self) -> Option<Expiry> {
        Expiry::find(&self.chain(), &self.authorities())
    }
}

impl Expiry {
    /// Finds the first to expire among the certificates that the node presents and the CAs that its
    /// certificate chains up to.
    ///
    /// Other CAs are ignored, because the CA file often still contains an old CA after a rotation.
    fn find(chain: &[CertificateDer<'_>], authorities: &[CertificateDer<'_>]) -> Option<Self> {
        let chain = parse_all(chain);
        let authorities = parse_all(authorities);
        let trusted: Vec<_> = authorities.iter().collect();
        let presented: Vec<_> = chain.iter().skip(1).collect();
        let first = chain
            .iter()
            .chain([first_to_expire(chain.first()?, &trusted, &presented)])
            .min_by_key(|certificate| certificate.validity().not_after)?;
        Some(Self {
            subject: first.subject().to_string(),
            expires: first.validity().not_after,
            is_in_ca_file: !chain.contains(first),
        })
    }

    /// The number of seconds until the certificate expires, or 0 if it has expired.
    #[must_use]
    pub fn seconds_left(&self) -> i64 {
        (self.expires.timestamp() - ASN1Time::now().timestamp()).max(0)
    }

    /// Logs a warning if the certificate expires soon, or has expired.
    pub fn warn_if_soon(&self, files: &TlsFiles) {
        if self.seconds_left() >= EXPIRY_WARNING_SECONDS {
            return;
        }
        let path = if self.is_in_ca_file {
            &files.ca
        } else {
            &files.certificate
        };
        tracing::warn!(
            path = %path.display(),
            subject = %self.subject,
            expires = %self.expires,
            "certificate expires soon"
        );
    }
}

/// Parses certificates, and skips any that are malformed.
fn parse_all<'a>(certificates: &'a [CertificateDer<'_>]) -> Vec<X509Certificate<'a>> {
    certificates
        .iter()
        .filter_map(|der| X509Certificate::from_der(der).ok())
        .map(|(_, certificate)| certificate)
        .collect()
}

/// The certificate that expires first on the path from `certificate` to its root.
///
/// As in OpenSSL, an issuer in the CA file (`trusted`) takes precedence over an issuer that the
/// node presents. If a file contains multiple issuers, such as a CA and its renewed certificate,
/// the path that remains valid longest is used.
fn first_to_expire<'a, 'der>(
    certificate: &'a X509Certificate<'der>,
    trusted: &[&'a X509Certificate<'der>],
    presented: &[&'a X509Certificate<'der>],
) -> &'a X509Certificate<'der> {
    if has_issued(certificate, certificate) {
        return certificate;
    }
    // Each level of the recursion removes its issuers from the candidates, so the search terminates
    // even if CAs have cross-signed each other.
    let split = |candidates: &[&'a X509Certificate<'der>]| -> (Vec<_>, Vec<_>) {
        candidates
            .iter()
            .copied()
            .partition(|candidate| has_issued(candidate, certificate))
    };
    let (trusted_issuers, trusted) = split(trusted);
    let (presented_issuers, presented) = split(presented);
    let issuers = if trusted_issuers.is_empty() {
        presented_issuers
    } else {
        trusted_issuers
    };
    // Each issuer starts one path to a root, and a path is valid until its first certificate
    // expires. Choose the path that remains valid longest. Then compare that path's first
    // certificate to expire with `certificate`, and return whichever expires earlier (`certificate`
    // in a tie).
    issuers
        .into_iter()
        .map(|issuer| first_to_expire(issuer, &trusted, &presented))
        .max_by_key(|first| first.validity().not_after)
        .filter(|first| first.validity().not_after < certificate.validity().not_after)
        .unwrap_or(certificate)
}

/// Whether `issuer` issued `certificate`. Verifies the signature as well as the name, because a new
/// CA often has the same name as the CA that it replaces.
fn has_issued(issuer: &X509Certificate<'_>, certificate: &X509Certificate<'_>) -> bool {
    if issuer.subject().as_raw() != certificate.issuer().as_raw() {
        return false;
    }
    let key = &issuer.public_key().subject_public_key.data;
    let message = certificate.tbs_certificate.as_ref();
    let signature = &certificate.signature_value.data;
    aws_lc_rs::default_provider()
        .signature_verification_algorithms
        .all
        .iter()
        .any(|algorithm| algorithm.verify_signature(key, message, signature).is_ok())
}

/// Validates the node's certificate chain and the CA certificates. The node's certificate must be
/// valid for the host of at least one of `addresses`, which have the form `HOST:PORT`.
///
/// # Errors
/// Returns the first problem that was found.
pub fn check(files: &TlsFiles, addresses: &[&str]) -> Result<(), TlsError> {
    check_authorities(&files.ca)?;
    let chain = certificates(&files.certificate)?;
    parse_and_check(&files.certificate, &chain[0], |certificate| {
        check_validity(certificate)?;
        check_purposes(certificate)
    })?;
    for intermediate in &chain[1..] {
        let path = &files.certificate;
        // Only warn here. If the chain actually needs this certificate, `check_signature` fails.
        if let Err(error) = parse_and_check(path, intermediate, check_validity) {
            tracing::warn!(%error, "an intermediate certificate is not valid");
        }
    }
    check_signature(files, &chain)?;
    if let Some(expiry) = Expiry::find(&chain, &certificates(&files.ca)?) {
        expiry.warn_if_soon(files);
    }

    let certificate = Certificate::new(chain[0].clone());
    if addresses.iter().any(|address| certificate.is_for(address)) {
        return Ok(());
    }
    let join_names =
        |certificate: &X509Certificate<'_>| Ok(alternative_names(certificate).join(", "));
    let names = parse_and_check(&files.certificate, &chain[0], join_names)?;
    let addresses = addresses.join(" and ");
    let why =
        format!("the certificate is valid for {names}, but this node has the address {addresses}");
    Err(invalid(&files.certificate, why))
}

/// Checks that a trusted CA issued the node's certificate. The other nodes trust the same CAs, so
/// they would reject a certificate from any other issuer.
fn check_signature(files: &TlsFiles, chain: &[CertificateDer<'_>]) -> Result<(), TlsError> {
    let path = &files.certificate;
    let ca = files.ca.display();
    let roots = roots(&certificates(&files.ca)?)?;
    let verified = ParsedCertificate::try_from(&chain[0]).and_then(|leaf| {
        let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms;
        let intermediates = &chain[1..];
        let now = UnixTime::now();
        verify_server_cert_signed_by_trust_anchor(&leaf, &roots, intermediates, now, algorithms.all)
    });
    verified.map_err(|why| {
        invalid(
            path,
            format!("the certificate was not issued by any CA in {ca}: {why}"),
        )
    })
}

/// Validates the CA certificates in a file.
///
/// An old CA certificate often remains in the file after a rotation. A certificate outside its
/// validity period therefore only causes a warning, as long as at least one certificate is valid.
///
/// # Errors
/// Returns the first problem that was found.
pub fn check_authorities(path: &Path) -> Result<(), TlsError> {
    let authorities = certificates(path)?;
    let mut errors = Vec::new();
    for ca in &authorities {
        parse_and_check(path, ca, check_authority)?;
        if let Err(error) = parse_and_check(path, ca, check_validity) {
            errors.push(error);
        }
    }
    if errors.len() == authorities.len() {
        return Err(errors.swap_remove(0));
    }
    for error in errors {
        tracing::warn!(%error, "a CA certificate is not valid");
    }
    Ok(())
}

fn invalid(path: &Path, why: String) -> TlsError {
    let path = path.to_owned();
    TlsError::Certificate { path, why }
}

/// Parses a certificate and runs `check` on it. Errors are attributed to the file at `path`.
fn parse_and_check<T>(
    path: &Path,
    der: &CertificateDer<'_>,
    check: impl FnOnce(&X509Certificate<'_>) -> Result<T, String>,
) -> Result<T, TlsError> {
    let (_, certificate) = X509Certificate::from_der(der)
        .map_err(|error| invalid(path, format!("cannot parse the certificate: {error}")))?;
    check(&certificate).map_err(|why| invalid(path, why))
}

/// Fails if the current time is outside the certificate's validity period.
fn check_validity(certificate: &X509Certificate<'_>) -> Result<(), String> {
    let validity = certificate.validity();
    if !validity.is_valid() {
        let from = validity.not_before;
        let to = validity.not_after;
        return Err(format!("the certificate is only valid from {from} to {to}"));
    }
    Ok(())
}

fn check_authority(certificate: &X509Certificate<'_>) -> Result<(), String> {
    if !certificate.is_ca() {
        return Err("the certificate is not a CA certificate".to_owned());
    }
    Ok(())
}

/// Checks that the certificate has a `subjectAltName`, and that it may be used by both a TLS server
/// and a TLS client, because a node is both.
fn check_purposes(certificate: &X509Certificate<'_>) -> Result<(), String> {
    if certificate.version() != X509Version::V3 {
        let why = "the certificate has no X.509 v3 extensions; with openssl, create it with \
            -extfile or -copy_extensions";
        return Err(why.to_owned());
    }
    if alternative_names(certificate).is_empty() {
        return Err(
            "the certificate has no subjectAltName with the node's host names or IP addresses"
                .to_owned(),
        );
    }
    let usage = certificate.extended_key_usage().ok().flatten();
    // Without an `extendedKeyUsage` extension, a certificate may be used for any purpose.
    let Some(usage) = usage.map(|extension| extension.value) else {
        return Ok(());
    };
    let allows_both = usage.any || (usage.server_auth && usage.client_auth);
    if !allows_both {
        return Err(
            "the certificate's extendedKeyUsage must include both serverAuth and clientAuth"
                .to_owned(),
        );
    }
    Ok(())
}

/// The DNS names and IP addresses in a certificate's `subjectAltName` extension.
fn alternative_names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let alternatives = certificate.subject_alternative_name().ok().flatten();
    let names = alternatives
        .iter()
        .flat_map(|extension| &extension.value.general_names);
    let text = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(std::net::IpAddr::from);
            let v6 = <[u8; 16]>::try_from(*bytes).map(std::net::IpAddr::from);
            v4.or(v6).ok().map(|address| address.to_string())
        }
        _ => None,
    };
    names.filter_map(text).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rcgen::{
        BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
        KeyPair, date_time_ymd,
    };

    use super::*;
    use crate::network::ClientCertificates;

    /// Creates a CA and a node certificate. `change` can modify the node certificate's parameters.
    fn create(directory: &Path, change: impl FnOnce(&mut CertificateParams)) -> TlsFiles {
        let key = KeyPair::generate().unwrap();
        let mut ca = CertificateParams::default();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let write = |name: &str, text: String| {
            let path = directory.join(name);
            fs::write(&path, text).unwrap();
            path
        };
        let pem = ca.self_signed(&key).unwrap().pem();
        let path = write("ca.pem", pem);
        let mut params = CertificateParams::new(vec!["10.0.0.1".to_owned()]).unwrap();
        change(&mut params);
        let issuer = Issuer::new(ca, &key);
        let certificate = params.signed_by(&key, &issuer).unwrap().pem();
        TlsFiles {
            ca: path,
            certificate: write("node.pem", certificate),
            key: write("node.key", key.serialize_pem()),
        }
    }

    /// Runs `check` on a node certificate whose parameters were modified by `change`.
    fn checked(change: impl FnOnce(&mut CertificateParams)) -> Result<(), String> {
        let directory = tempfile::tempdir().unwrap();
        let files = create(directory.path(), change);
        check(&files, &["10.0.0.1:7421"]).map_err(|error| error.to_string())
    }

    #[test]
    fn expired_certificate_has_no_time_left() {
        let seconds_left = |year| {
            let directory = tempfile::tempdir().unwrap();
            let not_after = date_time_ymd(year, 1, 1);
            let files = create(directory.path(), |params| params.not_after = not_after);
            TlsSettings::load(&files, ClientCertificates::Unused)
                .unwrap()
                .expiry()
                .unwrap()
                .seconds_left()
        };
        assert_eq!(seconds_left(2020), 0);
        assert!(seconds_left(3000) > 900 * 365 * 86_400);
    }

    /// A CA certificate that expires in `year`.
    fn ca(year: i32) -> String {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = date_time_ymd(year, 1, 1);
        let key = KeyPair::generate().unwrap();
        params.self_signed(&key).unwrap().pem()
    }

    /// A certificate for `key` that expires in `year`. It is self-signed if there is no issuer.
    fn issue(
        name: &str,
        key: &KeyPair,
        year: i32,
        issuer: Option<(&str, &KeyPair)>,
    ) -> CertificateDer<'static> {
        let params = |name: &str| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            params.not_after = date_time_ymd(year, 1, 1);
            params
        };
        let (issuer_name, issuer_key) = issuer.unwrap_or((name, key));
        let issuer = Issuer::new(params(issuer_name), issuer_key);
        params(name).signed_by(key, &issuer).unwrap().into()
    }

    /// The year of the first expiry.
    fn year(chain: &[&CertificateDer<'static>], ca_file: &[&CertificateDer<'static>]) -> i32 {
        let chain: Vec<_> = chain.iter().copied().cloned().collect();
        let ca_file: Vec<_> = ca_file.iter().copied().cloned().collect();
        let expiry = Expiry::find(&chain, &ca_file).unwrap();
        expiry.expires.to_datetime().year()
    }

    #[test]
    fn expiry_includes_the_issuing_ca_in_either_file() {
        let [root_key, issuing_key, key] = [(); 3].map(|()| KeyPair::generate().unwrap());
        let root = issue("root", &root_key, 2090, None);
        let issuing = issue("issuing", &issuing_key, 2020, Some(("root", &root_key)));
        let node = issue("node", &key, 2050, Some(("issuing", &issuing_key)));
        assert_eq!(year(&[&node, &issuing], &[&root]), 2020);
        assert_eq!(year(&[&node], &[&root, &issuing]), 2020);

        let renewed = issue("issuing", &issuing_key, 2060, Some(("root", &root_key)));
        assert_eq!(year(&[&node], &[&root, &issuing, &renewed]), 2050);
        assert_eq!(year(&[&node, &renewed], &[&root, &issuing]), 2020);
        let short_root = issue("root", &root_key, 2040, None);
        assert_eq!(year(&[&node, &renewed], &[&short_root]), 2040);
    }

    #[test]
    fn old_ca_counts_only_while_the_node_has_a_certificate_from_it() {
        let [old_key, new_key, key] = [(); 3].map(|()| KeyPair::generate().unwrap());
        let old = issue("ca", &old_key, 2020, None);
        let new = issue("ca", &new_key, 2090, None);
        let before = issue("node", &key, 2050, Some(("ca", &old_key)));
        let after = issue("node", &key, 2050, Some(("ca", &new_key)));
        assert_eq!(year(&[&before], &[&old, &new]), 2020);
        assert_eq!(year(&[&after], &[&old, &new]), 2050);
    }

    #[test]
    fn expiry_is_found_if_cas_have_signed_each_other() {
        let [a_key, b_key, key] = [(); 3].map(|()| KeyPair::generate().unwrap());
        let a = issue("a", &a_key, 2045, Some(("b", &b_key)));
        let b = issue("b", &b_key, 2040, Some(("a", &a_key)));
        let node = issue("node", &key, 2050, Some(("a", &a_key)));
        assert_eq!(year(&[&node], &[&a, &b]), 2040);
    }

    #[test]
    fn expired_ca_is_an_error_only_if_no_other_is_valid() {
        let old = ca(2020);
        let directory = tempfile::tempdir().unwrap();
        let files = create(directory.path(), |_| {});
        let new = fs::read_to_string(&files.ca).unwrap();
        fs::write(&files.ca, format!("{old}{new}")).unwrap();
        check(&files, &["10.0.0.1:7421"]).unwrap();
        fs::write(&files.ca, old).unwrap();
        let error = check(&files, &["10.0.0.1:7421"]).unwrap_err().to_string();
        assert!(
            error.contains("ca.pem: the certificate is only valid from"),
            "{error}"
        );
    }

    #[test]
    fn certificate_that_no_trusted_ca_has_issued_is_an_error() {
        let our_directory = tempfile::tempdir().unwrap();
        let their_directory = tempfile::tempdir().unwrap();
        let ours = create(our_directory.path(), |_| {});
        let theirs = create(their_directory.path(), |_| {});
        let mixed = TlsFiles {
            ca: theirs.ca,
            ..ours
        };
        let error = check(&mixed, &["10.0.0.1:7421"]).unwrap_err().to_string();
        assert!(
            error.contains("node.pem: the certificate was not issued by any CA in"),
            "{error}"
        );
    }

    #[test]
    fn problem_is_reported_with_its_file() {
        assert_eq!(checked(|_| {}), Ok(()));
        let expired = checked(|params| params.not_after = date_time_ymd(2020, 1, 1));
        let other = CertificateParams::new(vec!["node-1".to_owned(), "::1".to_owned()]).unwrap();
        let other = checked(|params| params.subject_alt_names = other.subject_alt_names);
        let nameless = checked(|params| params.subject_alt_names.clear());
        let server_only = checked(|params| {
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        });
        for (result, problem) in [
            (expired, "the certificate is only valid from"),
            (
                other,
                "is valid for node-1, ::1, but this node has the address 10.0.0.1:7421",
            ),
            (nameless, "the certificate has no"),
            (server_only, "both serverAuth and clientAuth"),
        ] {
            let error = result.unwrap_err();
            assert!(error.contains("node.pem"), "{error}");
            assert!(error.contains(problem), "{error}");
        }
    }
}
