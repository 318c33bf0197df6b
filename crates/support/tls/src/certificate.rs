//! Reads the fields of an X.509 certificate of any version (RFC 5280 section 4.1).

use std::ops::RangeInclusive;

use pkcs8::ObjectIdentifier as Oid;
use pkcs8::der::Decode;
use pkcs8::der::asn1::{GeneralizedTime, UintRef, UtcTime};
use pkcs8::spki::{AlgorithmIdentifierRef, SubjectPublicKeyInfoRef};
use rustls::pki_types::alg_id;

use crate::algorithms::ALGORITHMS;
use crate::der::{Signed, Value, tag};

pub(crate) const BASIC_CONSTRAINTS: Oid = Oid::new_unwrap("2.5.29.19");
pub(crate) const SUBJECT_ALT_NAME: Oid = Oid::new_unwrap("2.5.29.17");
const COMMON_NAME: Oid = Oid::new_unwrap("2.5.4.3");
const ORGANIZATION: Oid = Oid::new_unwrap("2.5.4.10");
const ORGANIZATIONAL_UNIT: Oid = Oid::new_unwrap("2.5.4.11");
/// MD5 with RSA, SHA-1 with RSA, and SHA-1 with ECDSA.
const BROKEN_SIGNATURES: [Oid; 3] = [
    Oid::new_unwrap("1.2.840.113549.1.1.4"),
    Oid::new_unwrap("1.2.840.113549.1.1.5"),
    Oid::new_unwrap("1.2.840.10045.4.1"),
];
const MIN_RSA_BITS: usize = 2048;

/// The messages continue a sentence that starts with "the certificate".
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnacceptedAlgorithm {
    #[error("is signed with SHA-1 or MD5; sign it again with SHA-256")]
    BrokenHash,
    #[error("has an RSA key of fewer than 2048 bits; create a longer key")]
    ShortRsaKey,
    #[error("has an unsupported type of key; use RSA, P-256, P-384, P-521 or Ed25519")]
    KeyType,
    #[error("has an unsupported type of signature; sign it again with SHA-256")]
    SignatureType,
}

/// A certificate that has not been verified.
#[derive(Debug)]
pub struct Certificate<'a> {
    signed: Signed<'a>,
    serial: Value<'a>,
    algorithm: Value<'a>,
    issuer: Value<'a>,
    validity: Value<'a>,
    subject: Value<'a>,
    public_key: Value<'a>,
    extensions: Vec<Extension<'a>>,
}

#[derive(Debug)]
struct Extension<'a> {
    id: &'a [u8],
    value: &'a [u8],
    encoded: &'a [u8],
}

impl<'a> Extension<'a> {
    fn parse(extension: Value<'a>) -> Option<Self> {
        let ([id, value] | [id, _, value]) = extension.children()?[..] else { return None };
        Some(Self { id: id.content, value: value.content, encoded: extension.encoded })
    }
}

impl<'a> Certificate<'a> {
    pub fn parse(der: &'a [u8]) -> Option<Self> {
        let signed = Signed::parse(der)?;
        let fields = signed.body.children()?;
        let has_version = fields.first()?.tag == tag::explicit(0);
        let (&[serial, algorithm, issuer, validity, subject, public_key], optional) =
            fields[usize::from(has_version)..].split_first_chunk()?;
        let extensions = match optional {
            [] => Vec::new(),
            [list] if list.tag == tag::explicit(3) => Value::parse(list.content)?.children()?,
            _ => return None,
        };
        let extensions = extensions.into_iter().map(Extension::parse).collect::<Option<_>>()?;
        Some(Self { signed, serial, algorithm, issuer, validity, subject, public_key, extensions })
    }

    /// The readable common names of the subject.
    pub fn common_names(&self) -> Vec<&'a str> {
        self.subject_texts(COMMON_NAME)
    }

    pub fn organizations(&self) -> Vec<&'a str> {
        self.subject_texts(ORGANIZATION)
    }

    pub fn organizational_units(&self) -> Vec<&'a str> {
        self.subject_texts(ORGANIZATIONAL_UNIT)
    }

    fn subject_texts(&self, field: Oid) -> Vec<&'a str> {
        let text_of = |attribute: Value<'a>| {
            let [id, value] = attribute.children()?[..] else { return None };
            // Old OpenSSL configurations use TeletexString for names that contain `_` or `*`.
            let is_text = tag::UTF8_COMPATIBLE.contains(&value.tag)
                || (value.tag == tag::TELETEX_STRING && value.content.is_ascii());
            let text = str::from_utf8(value.content).ok()?;
            (is_text && id.content == field.as_bytes()).then_some(text)
        };
        let sets = self.subject.children().unwrap_or_default();
        sets.into_iter().filter_map(Value::children).flatten().filter_map(text_of).collect()
    }

    /// The validity period, in seconds since 1970-01-01 UTC.
    pub fn validity(&self) -> Option<RangeInclusive<u64>> {
        let [start, end] = self.validity.children()?[..] else { return None };
        Some(unix_seconds(start)?..=unix_seconds(end)?)
    }

    /// The SubjectPublicKeyInfo, in DER.
    pub fn public_key(&self) -> &'a [u8] {
        self.public_key.encoded
    }

    /// Compares only the names, and does not verify the signature.
    pub fn names_as_issuer(&self, other: &Certificate<'_>) -> bool {
        self.issuer.encoded == other.subject.encoded
    }

    /// Without their tags and lengths, as webpki returns them.
    pub(crate) fn issuer_and_serial(&self) -> [&'a [u8]; 2] {
        [self.issuer.content, self.serial.content]
    }

    pub fn is_self_issued(&self) -> bool {
        self.names_as_issuer(self)
    }

    /// Whether it may sign other certificates. Old roots have no extension that says so.
    pub fn is_ca(&self) -> bool {
        match self.extension(BASIC_CONSTRAINTS).as_deref() {
            Some([flag, ..]) => flag.tag == tag::BOOLEAN && flag.content != [0],
            Some([]) => false,
            None => self.is_self_issued(),
        }
    }

    pub fn check_algorithms(&self) -> Result<(), UnacceptedAlgorithm> {
        let signature = AlgorithmIdentifierRef::from_der(self.algorithm.encoded);
        if signature.is_ok_and(|signature| BROKEN_SIGNATURES.contains(&signature.oid)) {
            return Err(UnacceptedAlgorithm::BrokenHash);
        }
        self.check_key()
    }

    /// Whether Sluice can verify the kind of signature that the issuer has made.
    pub fn check_signature_type(&self) -> Result<(), UnacceptedAlgorithm> {
        let mut known = ALGORITHMS.all.iter().map(|algorithm| algorithm.signature_alg_id());
        let is_known = known.any(|id| *id == *self.algorithm.content);
        if is_known { Ok(()) } else { Err(UnacceptedAlgorithm::SignatureType) }
    }

    pub fn check_key(&self) -> Result<(), UnacceptedAlgorithm> {
        let fields = self.public_key.children().unwrap_or_default();
        let is = |id: &[u8]| fields.first().is_some_and(|algorithm| algorithm.content == id);
        let curves = [alg_id::ECDSA_P256, alg_id::ECDSA_P384, alg_id::ECDSA_P521, alg_id::ED25519];
        if curves.iter().any(|curve| is(curve)) {
            return Ok(());
        }
        match self.modulus_bits().filter(|_| is(&alg_id::RSA_ENCRYPTION)) {
            Some(MIN_RSA_BITS..) => Ok(()),
            Some(_) => Err(UnacceptedAlgorithm::ShortRsaKey),
            None => Err(UnacceptedAlgorithm::KeyType),
        }
    }

    fn modulus_bits(&self) -> Option<usize> {
        let key = SubjectPublicKeyInfoRef::from_der(self.public_key()).ok()?.subject_public_key;
        let numbers = Vec::<UintRef<'_>>::from_der(key.raw_bytes()).ok()?;
        Some(numbers.first()?.as_bytes().len() * 8)
    }

    pub(crate) fn signed(&self) -> Signed<'a> {
        self.signed
    }

    /// The encoded fields between the version and the extensions.
    pub(crate) fn basic_fields(&self) -> Vec<u8> {
        [self.serial, self.algorithm, self.issuer, self.validity, self.subject, self.public_key]
            .map(|field| field.encoded)
            .concat()
    }

    /// The items of an extension whose value is a sequence. A malformed one has no items.
    pub(crate) fn extension(&self, id: Oid) -> Option<Vec<Value<'a>>> {
        let extension = self.extensions.iter().find(|extension| extension.id == id.as_bytes())?;
        Some(Value::parse(extension.value).and_then(Value::children).unwrap_or_default())
    }

    /// The encoded extensions, without those that have one of the `ids`.
    pub(crate) fn extensions_except(&self, ids: &[Oid]) -> Vec<u8> {
        let is_kept = |other: &&Extension<'_>| ids.iter().all(|id| id.as_bytes() != other.id);
        self.extensions.iter().filter(is_kept).flat_map(|kept| kept.encoded).copied().collect()
    }
}

fn unix_seconds(time: Value<'_>) -> Option<u64> {
    let since_1970 = match time.tag {
        tag::UTC_TIME => UtcTime::from_der(time.encoded).ok()?.to_unix_duration(),
        _ => GeneralizedTime::from_der(time.encoded).ok()?.to_unix_duration(),
    };
    Some(since_1970.as_secs())
}
