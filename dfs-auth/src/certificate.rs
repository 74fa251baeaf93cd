//! Finds the expiry of a certificate from another CA, such as a gateway's.

use std::time::SystemTime;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use yasna::tags::TAG_UTCTIME;
use yasna::{ASN1Result, BERReader, Tag};

/// Returns the earliest expiry in a chain in PEM format, or `None` if the chain is malformed.
#[must_use]
pub fn expiry(chain: &[u8]) -> Option<SystemTime> {
    // `None` is less than any time.
    CertificateDer::pem_slice_iter(chain).map(|der| not_after(&der.ok()?)).min()?
}

/// Reads the field `tbsCertificate.validity.notAfter` of RFC 5280.
fn not_after(certificate: &[u8]) -> Option<SystemTime> {
    let elements =
        |der: &[u8]| yasna::parse_der(der, |all| all.collect_sequence_of(|one| one.read_der())).ok();
    let fields = elements(elements(certificate)?.first()?)?;
    let has_version =
        yasna::parse_der(fields.first()?, |one| one.read_tagged_der()).ok()?.tag() == Tag::context(0);
    // The serial number, the algorithm and the issuer come before the validity.
    yasna::parse_der(elements(fields.get(3 + usize::from(has_version))?)?.get(1)?, time).ok()
}

fn time(reader: BERReader<'_, '_>) -> ASN1Result<SystemTime> {
    Ok(match reader.lookahead_tag()? {
        TAG_UTCTIME => (*reader.read_utctime()?.datetime()).into(),
        _ => (*reader.read_generalized_time()?.datetime()).into(),
    })
}
