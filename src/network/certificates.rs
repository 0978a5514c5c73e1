//! Checks the files with the certificates of this node and of the CAs when they are loaded, and
//! measures how long they are still valid.
//!
//! The TLS library accepts any certificate that it can parse. A mistake would only show as a failed
//! connection, with an error that is hard to understand. This check reports the file and what is
//! wrong with it.

use std::path::{Path, PathBuf};

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer;
use x509_parser::x509::X509Version;

use super::tls::{Certificate, TlsError, TlsSettings, certificates, roots};
use crate::config::TlsFiles;

/// A certificate that expires within this time causes a warning.
pub const WARN_DAYS: i64 = 30;

impl TlsSettings {
    /// The time in seconds until a certificate in the chain of this node expires, or the last of
    /// the trusted CAs. 0 if that has happened.
    #[must_use]
    pub fn seconds_left(&self) -> i64 {
        let chain = self.chain().iter().map(seconds_left).min();
        // An old CA often stays in the file after it was replaced.
        let authorities = self.authorities().iter().map(seconds_left).max();
        chain.min(authorities).unwrap_or(0)
    }
}

fn seconds_left(der: &CertificateDer<'_>) -> i64 {
    let Ok((_, certificate)) = X509Certificate::from_der(der) else {
        return 0;
    };
    let left = certificate.validity().time_to_expiration();
    left.map_or(0, |left| left.whole_seconds())
}

/// Checks the certificates in these files. The certificate of the node must be for the host of one
/// of its `addresses`, which are given as `HOST:PORT`.
///
/// # Errors
/// The first problem.
pub fn check(files: &TlsFiles, addresses: &[&str]) -> Result<(), TlsError> {
    check_authorities(&files.ca)?;
    let chain = certificates(&files.certificate)?;
    check_with(&files.certificate, &chain[0], |certificate| {
        check_validity(&files.certificate, certificate)?;
        check_purposes(certificate)
    })?;
    for intermediate in &chain[1..] {
        let path = &files.certificate;
        // If the chain needs this certificate, the check of the signature fails.
        if let Err(error) = check_with(path, intermediate, |it| check_validity(path, it)) {
            tracing::warn!(%error, "an intermediate certificate is not valid");
        }
    }
    check_signature(files, &chain)?;

    let certificate = Certificate::new(chain[0].clone());
    if addresses.iter().any(|address| certificate.is_for(address)) {
        return Ok(());
    }
    let join_names = |certificate: &X509Certificate<'_>| Ok(names(certificate).join(", "));
    let names = check_with(&files.certificate, &chain[0], join_names)?;
    let addresses = addresses.join(" and ");
    let why = format!("it is for {names}, but this node has the address {addresses}");
    Err(invalid(&files.certificate, why))
}

/// Checks that a trusted CA has issued the certificate of the node. The other nodes have the same
/// CAs, so they would reject any other.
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
    verified.map_err(|why| invalid(path, format!("no CA in {ca} has issued it: {why}")))
}

/// Checks the certificates of the CAs. The old certificate of a CA often stays in the file after it
/// was replaced. So if one of them is valid, the others only cause a warning.
///
/// # Errors
/// The first problem.
pub fn check_authorities(path: &PathBuf) -> Result<(), TlsError> {
    let authorities = certificates(path)?;
    let mut errors = Vec::new();
    for ca in &authorities {
        check_with(path, ca, check_authority)?;
        if let Err(error) = check_with(path, ca, |ca| check_validity(path, ca)) {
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

fn check_with<T>(
    path: &Path,
    der: &CertificateDer<'_>,
    check: impl FnOnce(&X509Certificate<'_>) -> Result<T, String>,
) -> Result<T, TlsError> {
    let parsed = X509Certificate::from_der(der);
    let parsed = parsed.map_err(|error| invalid(path, format!("it cannot be parsed: {error}")));
    let (_, certificate) = parsed?;
    check(&certificate).map_err(|why| invalid(path, why))
}

/// Fails if the certificate is not valid now. Logs a warning if it expires soon.
fn check_validity(path: &Path, certificate: &X509Certificate<'_>) -> Result<(), String> {
    let validity = certificate.validity();
    let from = validity.not_before;
    let to = validity.not_after;
    let Some(left) = validity.time_to_expiration() else {
        return Err(format!("it is only valid from {from} to {to}"));
    };
    if left.whole_days() < WARN_DAYS {
        let subject = certificate.subject();
        let path = path.display();
        tracing::warn!(%path, %subject, expires = %to, "a certificate expires soon");
    }
    Ok(())
}

fn check_authority(certificate: &X509Certificate<'_>) -> Result<(), String> {
    if !certificate.is_ca() {
        return Err("it is not the certificate of a CA".to_owned());
    }
    Ok(())
}

fn check_purposes(certificate: &X509Certificate<'_>) -> Result<(), String> {
    if certificate.version() != X509Version::V3 {
        let why = "it has no extensions; with openssl, create it with -extfile or -copy_extensions";
        return Err(why.to_owned());
    }
    if names(certificate).is_empty() {
        return Err("it has no subjectAltName with the names or addresses of the node".to_owned());
    }
    let usage = certificate.extended_key_usage().ok().flatten();
    let Some(usage) = usage.map(|extension| extension.value) else {
        return Ok(());
    };
    let allows_both = usage.any || (usage.server_auth && usage.client_auth);
    if !allows_both {
        return Err("its extendedKeyUsage needs both serverAuth and clientAuth".to_owned());
    }
    Ok(())
}

/// The names and addresses that a certificate is for.
fn names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let alternatives = certificate.subject_alternative_name().ok().flatten();
    let names = alternatives.iter().flat_map(|it| &it.value.general_names);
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
        BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
        date_time_ymd,
    };

    use super::*;
    use crate::network::ClientCertificates;

    /// Creates a CA and a node certificate, which `change` can change.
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

    /// The result for a node certificate after `change`.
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
            let settings = TlsSettings::load(&files, ClientCertificates::Unused);
            settings.unwrap().seconds_left()
        };
        assert_eq!(seconds_left(2020), 0);
        assert!(seconds_left(3000) > 900 * 365 * 86_400);
    }

    /// The certificate of a CA that expires in this year.
    fn ca(year: i32) -> String {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = date_time_ymd(year, 1, 1);
        let key = KeyPair::generate().unwrap();
        params.self_signed(&key).unwrap().pem()
    }

    #[test]
    fn time_left_ends_with_an_intermediate_certificate_or_the_last_ca() {
        let seconds_left = |intermediate: String, authorities: String| {
            let directory = tempfile::tempdir().unwrap();
            let files = create(directory.path(), |_| {});
            let leaf = fs::read_to_string(&files.certificate).unwrap();
            fs::write(&files.certificate, leaf + &intermediate).unwrap();
            fs::write(&files.ca, authorities).unwrap();
            let settings = TlsSettings::load(&files, ClientCertificates::Unused);
            settings.unwrap().seconds_left()
        };
        assert_eq!(seconds_left(ca(2020), ca(3000)), 0);
        assert_eq!(seconds_left(ca(3000), ca(2020)), 0);
        assert!(seconds_left(ca(3000), ca(2020) + &ca(3000)) > 0);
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
        assert!(error.contains("ca.pem: it is only valid from"), "{error}");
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
        assert!(error.contains("node.pem: no CA in"), "{error}");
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
            (expired, "it is only valid from"),
            (
                other,
                "it is for node-1, ::1, but this node has the address 10.0.0.1:7421",
            ),
            (nameless, "it has no"),
            (server_only, "both serverAuth and clientAuth"),
        ] {
            let error = result.unwrap_err();
            assert!(error.contains("node.pem"), "{error}");
            assert!(error.contains(problem), "{error}");
        }
    }
}
