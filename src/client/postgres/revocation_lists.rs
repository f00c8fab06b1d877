//! Reads the certificate revocation lists in `root.crl`.
//!
//! **rustls cannot read a version 1 list,** which `openssl ca` writes by default, so this module parses the lists
//! itself. Their signatures are not verified: the file is trusted like `root.crt`, and can only cause a server to be
//! rejected.

use std::{fs, path::Path};

use rustls::pki_types::{CertificateRevocationListDer, pem::PemObject};
use x509_cert::{
    TbsCertificate,
    crl::RevokedCert,
    der::{Any, Decode, Encode, Tag, Tagged},
    name::Name,
};

/// Each issuer, with the certificates that it has revoked.
#[derive(Debug, Default)]
pub(super) struct RevocationLists(Vec<(Name, Vec<RevokedCert>)>);

impl RevocationLists {
    /// Reads the lists from a PEM file, with blocking I/O. The error message gives the cause and the remedy.
    pub(super) fn read(file: &Path) -> Result<Self, String> {
        let name = file.display();
        let text =
            fs::read(file).map_err(|error| format!("{name} cannot be read: {error}. Correct its permissions"))?;
        Self::parse(&text).ok_or_else(|| {
            format!("{name} is malformed: it must hold lists in PEM format, each from -----BEGIN X509 CRL-----")
        })
    }

    /// Parses PEM-encoded lists, ignoring a byte order mark. Returns `None` if a list is malformed, or if the text is
    /// not blank but contains no list.
    fn parse(text: &[u8]) -> Option<Self> {
        let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
        let lists = CertificateRevocationListDer::pem_slice_iter(text).map(|list| parse_list(&list.ok()?));
        let lists: Vec<_> = lists.collect::<Option<_>>()?;
        (!lists.is_empty() || text.trim_ascii().is_empty()).then_some(Self(lists))
    }

    /// Returns whether no certificate is revoked.
    pub(super) fn is_empty(&self) -> bool {
        self.0.iter().all(|(_, revoked)| revoked.is_empty())
    }

    /// Returns whether a list from the certificate's issuer revokes its serial number.
    pub(super) fn contains(&self, certificate: &TbsCertificate) -> bool {
        let issuer_lists = self.0.iter().filter(|(issuer, _)| issuer == certificate.issuer());
        issuer_lists
            .flat_map(|(_, revoked)| revoked)
            .any(|revoked| revoked.serial_number == *certificate.serial_number())
    }
}

/// Parses a DER-encoded revocation list into its issuer and its revoked certificates. Returns `None` if it is
/// malformed.
///
/// The `SEQUENCE` fields of a list are its algorithm, its issuer and, if there are any, the revoked certificates (RFC
/// 5280).
fn parse_list(list: &[u8]) -> Option<(Name, Vec<RevokedCert>)> {
    let fields: Vec<Any> = Vec::<Any>::from_der(list).ok()?.first()?.decode_as().ok()?;
    let mut sequences = fields.iter().filter(|field| field.tag() == Tag::Sequence).skip(1);
    let issuer = Name::from_der(&sequences.next()?.to_der().ok()?).ok()?;
    let revoked = sequences.next().map_or(Ok(Vec::new()), Any::decode_as).ok()?;
    Some((issuer, revoked))
}
