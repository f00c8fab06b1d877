//! The built-in TLS connector, based on rustls.
//!
//! **The root certificates are read for each new connection,** so a bundle can be replaced while the program runs.
//!
//! **Like libpq, this accepts three kinds of certificate that rustls rejects.** The instructions in the PostgreSQL
//! manual produce all three:
//!
//! - a certificate that is its own root;
//! - a certificate that has its host name only as the common name;
//! - an X.509 version 1 certificate, if nothing is verified.

use std::{
    env, fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls12_signature, verify_tls13_signature_with_raw_key},
    pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject},
    server::ParsedCertificate,
};
use tokio_postgres_rustls::MakeRustlsConnect;
use x509_cert::{
    Certificate, TbsCertificate,
    der::{
        Decode, Encode,
        oid::db::{rfc4519::COMMON_NAME, rfc5280::ID_CE_SUBJECT_ALT_NAME},
    },
};

use super::{
    revocation_lists::RevocationLists,
    ssl_options::{RootCertSource, SslMode, SslOptions},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum VerificationLevel {
    Nothing,
    /// The certificate must be signed by a trusted root, but may name any host.
    Authority,
    AuthorityAndName,
}

/// Returns `None` if the mode requires root certificates and there are none, which fails the connection.
fn verification_level(mode: SslMode, has_roots: bool) -> Option<VerificationLevel> {
    match mode {
        SslMode::VerifyCa => has_roots.then_some(VerificationLevel::Authority),
        SslMode::Unset => Some(VerificationLevel::AuthorityAndName),
        SslMode::VerifyFull => has_roots.then_some(VerificationLevel::AuthorityAndName),
        _ => Some(if has_roots { VerificationLevel::Authority } else { VerificationLevel::Nothing }),
    }
}

/// Builds the TLS connector for `options`, with blocking reads of the certificate and revocation files. The error
/// message gives the cause and the remedy.
pub(super) fn connector(options: &SslOptions) -> Result<MakeRustlsConnect, String> {
    let mut root_certificates = read_roots(options)?;
    let level = verification_level(options.mode, !root_certificates.is_empty()).ok_or(
        "there are no roots to verify the certificate of the server: set sslrootcert to a file of them, or to `system`",
    )?;
    let revoked = match default_file("root.crl") {
        Some(file) if level != VerificationLevel::Nothing && options.roots != RootCertSource::System => {
            RevocationLists::read(&file)?
        }
        _ => RevocationLists::default(),
    };
    root_certificates.retain(|root| !parse_tbs_certificate(root).is_ok_and(|root| revoked.contains(&root)));
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(root_certificates.iter().cloned());
    let provider = Arc::new(aws_lc_rs::default_provider());
    let verifier =
        Verifier { level, roots, root_certificates, revoked, algorithms: provider.signature_verification_algorithms };
    let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = config.map_err(|error| error.to_string())?.dangerous();
    let mut config = config.with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth();
    // The server requires ALPN with `sslnegotiation=direct`.
    config.alpn_protocols = vec![b"postgresql".to_vec()];
    Ok(MakeRustlsConnect::new(config))
}

/// Loads the root certificates that `sslrootcert` selects. The default is the user's `root.crt` if it exists, or else
/// the system's roots if no mode is set.
fn read_roots(options: &SslOptions) -> Result<Vec<CertificateDer<'static>>, String> {
    let system_roots = || rustls_native_certs::load_native_certs().certs;
    match &options.roots {
        RootCertSource::System => Ok(system_roots()),
        RootCertSource::File(file) => read_pem_certificates(file, "the file of sslrootcert"),
        RootCertSource::Default => match default_file("root.crt") {
            Some(file) => read_pem_certificates(&file, &file.display().to_string()),
            None if options.mode == SslMode::Unset => Ok(system_roots()),
            None => Ok(Vec::new()),
        },
    }
}

fn default_file(name: &str) -> Option<PathBuf> {
    let folder = if cfg!(windows) {
        PathBuf::from(env::var_os("APPDATA")?).join("postgresql")
    } else {
        env::home_dir()?.join(".postgresql")
    };
    Some(folder.join(name)).filter(|file| file.exists())
}

/// Reads the certificates in a PEM file, and fails if it contains none. `name` describes the file in error messages.
fn read_pem_certificates(file: &Path, name: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let text = fs::read(file).map_err(|error| {
        format!("{name} cannot be read: {error}. Correct the path; a relative one begins at the working directory")
    })?;
    let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&text);
    let roots = CertificateDer::pem_slice_iter(text).collect::<Result<Vec<_>, _>>().ok();
    roots.filter(|roots| !roots.is_empty()).ok_or_else(|| {
        format!("{name} is malformed: it must hold certificates in PEM format, each from -----BEGIN CERTIFICATE-----")
    })
}

/// Verifies server certificates by the rules of libpq.
#[derive(Debug)]
struct Verifier {
    level: VerificationLevel,
    roots: RootCertStore,
    /// The certificates in `roots`, for recognising a server certificate that is its own root.
    root_certificates: Vec<CertificateDer<'static>>,
    revoked: RevocationLists,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    /// Unlike rustls, this accepts an unexpired certificate that is itself a root, and a host name that appears only as
    /// the common name.
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.level == VerificationLevel::Nothing {
            return Ok(ServerCertVerified::assertion());
        }
        if !self.revoked.is_empty() {
            for certificate in [end_entity].into_iter().chain(intermediates) {
                if self.revoked.contains(&parse_tbs_certificate(certificate)?) {
                    return Err(CertificateError::Revoked.into());
                }
            }
        }
        let parsed = ParsedCertificate::try_from(end_entity)?;
        if !(self.root_certificates.contains(end_entity) && is_valid_at(&parse_tbs_certificate(end_entity)?, now)) {
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, self.algorithms.all)?;
        }
        if self.level == VerificationLevel::AuthorityAndName
            && !parse_tbs_certificate(end_entity).is_ok_and(|end_entity| matches_by_common_name_only(&end_entity, host))
        {
            verify_server_name(&parsed, host)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        end_entity: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, end_entity, signature, &self.algorithms)
    }

    /// Verifies a handshake signature with the certificate's raw public key, so that it also works for an X.509 version
    /// 1 certificate, which rustls cannot parse.
    fn verify_tls13_signature(
        &self,
        message: &[u8],
        end_entity: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = match ParsedCertificate::try_from(end_entity) {
            Ok(parsed) => parsed.subject_public_key_info(),
            Err(error) => {
                parse_tbs_certificate(end_entity)?.subject_public_key_info().to_der().map_err(|_| error)?.into()
            }
        };
        verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn parse_tbs_certificate(certificate: &CertificateDer<'_>) -> Result<TbsCertificate, Error> {
    Ok(Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?.tbs_certificate().clone())
}

fn is_valid_at(certificate: &TbsCertificate, now: UnixTime) -> bool {
    let validity = certificate.validity();
    let [from, until] = [validity.not_before, validity.not_after].map(|time| time.to_unix_duration().as_secs());
    (from..=until).contains(&now.as_secs())
}

/// Returns whether the certificate has no subject alternative names, and its common name matches `host`. libpq accepts
/// such a certificate and rustls does not, so the verifier then skips the name check of rustls.
fn matches_by_common_name_only(certificate: &TbsCertificate, host: &ServerName<'_>) -> bool {
    let has_alt_names =
        certificate.extensions().into_iter().flatten().any(|field| field.extn_id == ID_CE_SUBJECT_ALT_NAME);
    let name = certificate.subject().iter().find(|field| field.oid == COMMON_NAME);
    !has_alt_names && name.is_some_and(|name| name.value.value().eq_ignore_ascii_case(host.to_str().as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_mode_verifies_what_it_does_in_libpq() {
        let (nothing, authority, all) = (
            Some(VerificationLevel::Nothing),
            Some(VerificationLevel::Authority),
            Some(VerificationLevel::AuthorityAndName),
        );
        // Without roots, and with roots.
        let table = [
            (SslMode::Unset, [all, all]),
            (SslMode::Allow, [nothing, authority]),
            (SslMode::Prefer, [nothing, authority]),
            (SslMode::Require, [nothing, authority]),
            (SslMode::VerifyCa, [None, authority]),
            (SslMode::VerifyFull, [None, all]),
        ];
        for (mode, checks) in table {
            let found = [false, true].map(|has_roots| verification_level(mode, has_roots));
            assert_eq!(found, checks, "{mode:?}");
        }
    }
}
