//! `lockring cert`

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;
use lockring_client::text::read_pem;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::exit::Exit;
use super::{print, timestamp};

/// Create a CA and TLS certificates for the nodes
///
/// Use this command if you do not already have a certificate authority (CA). The first run creates
/// the CA as ca.pem and ca.key, and later runs reuse it.
///
/// Do not copy ca.key to the nodes, because anyone who has this key can sign certificates for new
/// members.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lockring cert --dir certs 10.0.0.1 10.0.0.2 10.0.0.3
  lockring cert --dir certs node-1.example.com,10.0.0.1

Each argument produces the files NAME.pem and NAME.key, where NAME is the first name in the
argument. A node needs these two files and ca.pem. Clients need only ca.pem.

To renew a certificate, run the same command again.")]
pub(super) struct Cert {
    /// Comma-separated host names and IP addresses of one node, as used in the `members` setting
    #[arg(value_name = "NAME,...", required = true)]
    nodes: Vec<String>,
    /// Directory for the CA and certificate files
    #[arg(long, value_name = "DIR", default_value = ".")]
    dir: PathBuf,
    /// Validity period of the node certificates, in days
    #[arg(long, value_name = "N", default_value_t = 730)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=36_500))]
    days: u32,
}

/// The validity period of the CA, in days. It is long enough to renew the node certificates several
/// times.
const AUTHORITY_DAYS: u32 = 3650;

const MS_PER_DAY: u64 = 86_400_000;

impl Cert {
    pub(super) fn run(self) -> anyhow::Result<()> {
        let dir = &self.dir;
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;

        let path = dir.join("ca.pem");
        let key_path = dir.join("ca.key");
        let has_authority = path.exists();
        if has_authority != key_path.exists() {
            let message = format!("{} contains only one of ca.pem and ca.key", dir.display());
            return Err(Exit::usage(message).into());
        }
        let issuer = if has_authority {
            read_authority(&path, &key_path)?
        } else {
            create_authority(&path, &key_path)?
        };

        for node in &self.nodes {
            let names: Vec<String> = node.split(',').map(str::to_owned).collect();
            if names[0] == "ca" {
                let message = "the file names ca.pem and ca.key are reserved for the CA; for a \
                               node named `ca`, list one of its other names first, as in \
                               10.0.0.1,ca";
                return Err(Exit::usage(message).into());
            }

            // Keep the colons of an IPv6 address out of the file name.
            let file = dir.join(names[0].replace(':', "_"));
            let invalid = |error| Exit::usage(format!("invalid host name in {node:?}: {error}"));
            let mut params = CertificateParams::new(names).map_err(invalid)?;
            // Nodes connect to each other, so each certificate serves both roles.
            params.extended_key_usages = vec![
                ExtendedKeyUsagePurpose::ServerAuth,
                ExtendedKeyUsagePurpose::ClientAuth,
            ];
            params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
            params.use_authority_key_identifier_extension = true;
            set_name_and_validity(&mut params, node, self.days);

            let key = generate_key()?;
            let certificate = params.signed_by(&key, &issuer)?;
            let certificate_path = file.with_added_extension("pem");
            write_private(&certificate_path, &certificate.pem())?;
            write_private(&file.with_added_extension("key"), &key.serialize_pem())?;
            print::line(certificate_path.display())?;
        }
        Ok(())
    }
}

/// Generates a P-256 key. Some TLS 1.2 clients, such as Envoy, accept no other curve by default.
fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

fn set_name_and_validity(params: &mut CertificateParams, name: &str, days: u32) {
    let today = timestamp::now_ms() / MS_PER_DAY;
    let date = |day| {
        let date = timestamp::in_utc(day * MS_PER_DAY);
        rcgen::date_time_ymd(
            date.year().into(),
            date.month().unsigned_abs(),
            date.day().unsigned_abs(),
        )
    };
    // Backdate the certificate by a day to allow for clock skew between hosts.
    params.not_before = date(today - 1);
    params.not_after = date(today + u64::from(days));
    params.distinguished_name.push(DnType::CommonName, name);
}

fn create_authority(path: &Path, key_path: &Path) -> anyhow::Result<Issuer<'static, KeyPair>> {
    let mut params = CertificateParams::default();
    // A path length of 0 forbids intermediate CAs.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_name_and_validity(&mut params, "lockring CA", AUTHORITY_DAYS);
    let key = generate_key()?;
    write_private(key_path, &key.serialize_pem())?;
    write_private(path, &params.self_signed(&key)?.pem())?;
    print::line(path.display())?;
    Ok(Issuer::new(params, key))
}

fn read_authority(path: &Path, key_path: &Path) -> anyhow::Result<Issuer<'static, KeyPair>> {
    let unusable = |path: &Path| format!("cannot use {}", path.display());
    let key = read_pem(key_path).with_context(|| unusable(key_path))?;
    let key = KeyPair::from_pem(&key).with_context(|| unusable(key_path))?;
    let certificate = read_pem(path).with_context(|| unusable(path))?;
    let certificate =
        CertificateDer::from_pem_slice(certificate.as_bytes()).with_context(|| unusable(path))?;
    Issuer::from_ca_cert_der(&certificate, key).with_context(|| unusable(path))
}

/// Writes a file that only its owner can read. The file is replaced atomically, so that a node
/// never reads a partially written file.
pub(super) fn write_private(path: &Path, text: &str) -> anyhow::Result<()> {
    let temporary = path.with_added_extension("new");
    OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&temporary)
        .and_then(|mut file| {
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            fs::rename(&temporary, path)
        })
        .with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    #[test]
    fn certificates_are_valid_for_at_most_a_century() {
        let parse = |days: &str| {
            let arguments = ["lockring", "cert", "10.0.0.1", "--days", days];
            crate::cli::command().try_get_matches_from(arguments)
        };
        assert!(parse("36500").is_ok());
        // Without a limit, the date would be out of range.
        for days in ["0", "4000000000"] {
            assert!(parse(days).is_err(), "{days}");
        }
    }
}
