//! Reads certificates and their keys.

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::{AuthError, hex};
use crate::state::NodeId;

/// Returns the node that a verified certificate was created for.
///
/// # Errors
/// [`AuthError::Foreign`] when it names no node of this cluster.
pub fn node_of(certificate: &CertificateDer<'_>, cluster: &str) -> Result<NodeId, AuthError> {
    use x509_parser::extensions::GeneralName;
    let foreign = |text: String| AuthError::Foreign(text);
    let (_, parsed) =
        x509_parser::parse_x509_certificate(certificate).map_err(|error| foreign(error.to_string()))?;
    let names = parsed.subject_alternative_name().map_err(|error| foreign(error.to_string()))?;
    let names = names.map(|extension| extension.value.general_names.as_slice()).unwrap_or_default();
    let node = names.iter().find_map(|name| match name {
        GeneralName::DNSName(name) => {
            let (node, of) = name.strip_prefix("node-")?.split_once('.')?;
            (of == cluster).then(|| node.parse().ok().map(NodeId))?
        }
        _ => None,
    });
    node.ok_or_else(|| foreign("it names no node of this cluster".to_owned()))
}

/// Returns the public key of a certificate (PEM) in hexadecimal.
///
/// # Errors
/// [`AuthError::Foreign`].
pub fn certified_key(certificate_pem: &str) -> Result<String, AuthError> {
    let der = CertificateDer::from_pem_slice(certificate_pem.as_bytes());
    let der = der.map_err(|error| AuthError::Foreign(error.to_string()))?;
    let parsed = x509_parser::parse_x509_certificate(&der);
    let (_, parsed) = parsed.map_err(|error| AuthError::Foreign(error.to_string()))?;
    Ok(hex(&parsed.public_key().subject_public_key.data))
}

/// Returns when a certificate (PEM) becomes valid and when it expires, in seconds of Unix time, and whether
/// its issuer is this authority (PEM).
///
/// # Errors
/// [`AuthError::Foreign`].
pub fn validity(certificate_pem: &str, authority_pem: &str) -> Result<(i64, i64, bool), AuthError> {
    let foreign = |text: String| AuthError::Foreign(text);
    let der = |pem: &str| {
        CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|error| foreign(error.to_string()))
    };
    let (certificate, authority) = (der(certificate_pem)?, der(authority_pem)?);
    let parse = |der| x509_parser::parse_x509_certificate(der).map_err(|error| foreign(error.to_string()));
    let ((_, certificate), (_, authority)) = (parse(&certificate)?, parse(&authority)?);
    let valid = certificate.validity();
    let signed = certificate.issuer() == authority.subject();
    Ok((valid.not_before.timestamp(), valid.not_after.timestamp(), signed))
}

/// Parses a public key in hexadecimal.
pub fn public_key_bytes(text: &str) -> Option<[u8; 32]> {
    blixard_util::hex::parse(&text.to_ascii_lowercase())
}
