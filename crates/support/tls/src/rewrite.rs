//! Converts certificates and revocation lists into the form that webpki accepts.
//!
//! webpki refuses what OpenSSL creates by default: version 1, a peer's certificate that is marked
//! as a CA, and a host name that appears only as the common name. Instead of verifying those with
//! code of its own, Sluice gives webpki an equivalent copy. webpki then builds the path, and checks
//! dates, purposes, name constraints and revocation as usual. The issuer has not signed the copy, so
//! [`OverOriginals`] verifies its signature over the original bytes.
//!
//! Only the peer's own certificate is converted, and the copy is never a CA. So a conversion cannot
//! give a certificate the right to sign others.

use std::net::IpAddr;

use pkcs8::ObjectIdentifier as Oid;
use rustls::pki_types::{AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm};

use crate::certificate::{BASIC_CONSTRAINTS, Certificate, SUBJECT_ALT_NAME};
use crate::der::{Signed, encode, tag};

const CRL_NUMBER: Oid = Oid::new_unwrap("2.5.29.20");
// The tags of a GeneralName.
const DNS_NAME: u8 = 0x82;
const IP_ADDRESS: u8 = 0x87;

/// The copy of a certificate or a revocation list.
#[derive(Debug)]
pub(crate) struct Rewritten {
    der: Vec<u8>,
    body: Vec<u8>,
    original_body: Vec<u8>,
}

impl Rewritten {
    fn new(original: Signed<'_>, fields: &[&[u8]]) -> Self {
        let body = encode(tag::SEQUENCE, fields);
        let parts = [&body, original.algorithm.encoded, original.signature.encoded];
        let der = encode(tag::SEQUENCE, &parts);
        Self { der, body, original_body: original.body.encoded.to_vec() }
    }

    /// A version 3 certificate that is not a CA.
    pub(crate) fn end_entity(original: &Certificate<'_>) -> Self {
        Self::version_3(original, &[&original.extensions_except(&[BASIC_CONSTRAINTS])])
    }

    /// Like [`Self::end_entity`], with all host names as alternative names.
    pub(crate) fn server(original: &Certificate<'_>) -> Self {
        let others = original.extensions_except(&[BASIC_CONSTRAINTS, SUBJECT_ALT_NAME]);
        let names = extension(SUBJECT_ALT_NAME, &alternative_names(original));
        Self::version_3(original, &[&others, &names])
    }

    fn version_3(original: &Certificate<'_>, extensions: &[&[u8]]) -> Self {
        let version = encode(tag::explicit(0), &[&version(3)]);
        let extensions = encode(tag::explicit(3), &[&encode(tag::SEQUENCE, extensions)]);
        Self::new(original.signed(), &[&version, &original.basic_fields(), &extensions])
    }

    /// A version 2 list with a number. `None` if the list is malformed, or needs no conversion.
    pub(crate) fn revocation_list(der: &[u8]) -> Option<Self> {
        let original = Signed::parse(der)?;
        let fields = original.body.children()?;
        if fields.last()?.tag == tag::explicit(0) {
            return None;
        }
        let version = if fields.first()?.tag == tag::INTEGER { Vec::new() } else { version(2) };
        let number = extension(CRL_NUMBER, &encode(tag::INTEGER, &[&[1]]));
        let extensions = encode(tag::explicit(0), &[&encode(tag::SEQUENCE, &[&number])]);
        Some(Self::new(original, &[&version, original.body.content, &extensions]))
    }

    pub(crate) fn der(&self) -> &[u8] {
        &self.der
    }
}

fn version(number: u8) -> Vec<u8> {
    encode(tag::INTEGER, &[&[number - 1]])
}

fn extension(id: Oid, value: &[u8]) -> Vec<u8> {
    let id = encode(tag::OID, &[id.as_bytes()]);
    encode(tag::SEQUENCE, &[&id, &encode(tag::OCTET_STRING, &[value])])
}

/// As in Mosquitto, the common name counts only if no alternative name identifies a host (RFC 6125
/// section 6.4.4), and an IP address may be written as a DNS name.
fn alternative_names(certificate: &Certificate<'_>) -> Vec<u8> {
    let listed = certificate.extension(SUBJECT_ALT_NAME).unwrap_or_default();
    let mut names = Vec::new();
    for name in &listed {
        match (name.tag, str::from_utf8(name.content)) {
            (DNS_NAME, Ok(text)) => names.extend(host_name(text)),
            _ => names.extend(name.encoded),
        }
    }
    if !listed.iter().any(|name| matches!(name.tag, DNS_NAME | IP_ADDRESS)) {
        names.extend(certificate.common_names().into_iter().take(1).flat_map(host_name));
    }
    encode(tag::SEQUENCE, &[&names])
}

fn host_name(text: &str) -> Vec<u8> {
    match text.parse() {
        Ok(IpAddr::V4(address)) => encode(IP_ADDRESS, &[&address.octets()]),
        Ok(IpAddr::V6(address)) => encode(IP_ADDRESS, &[&address.octets()]),
        Err(_) => encode(DNS_NAME, &[text.as_bytes()]),
    }
}

/// A signature algorithm that replaces the body of each of the `copies` with its original.
#[derive(Debug)]
pub(crate) struct OverOriginals<'a> {
    pub(crate) algorithm: &'a dyn SignatureVerificationAlgorithm,
    pub(crate) copies: &'a [&'a Rewritten],
}

impl SignatureVerificationAlgorithm for OverOriginals<'_> {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let copy = self.copies.iter().find(|copy| copy.body == message);
        let signed = copy.map_or(message, |copy| &copy.original_body);
        self.algorithm.verify_signature(public_key, signed, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}
