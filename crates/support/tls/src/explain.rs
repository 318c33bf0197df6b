//! Describes why a handshake has failed, in an operator's terms.

use rustls::{
    AlertDescription as Alert, CertificateError, Error, InvalidMessage, OtherError,
    PeerIncompatible,
};

use crate::certificate::UnacceptedAlgorithm;
use crate::trust::{Peer, UnacceptedIssuer};

/// Returns one of a fixed set of sentences, so the result contains no text from the peer.
pub fn explain(error: &Error, peer: Peer) -> String {
    let peer = match peer {
        Peer::Client => "client",
        Peer::Server => "server",
    };
    let predicate = match error {
        Error::InvalidCertificate(error) => {
            return format!("the {peer}'s certificate {}", certificate(error));
        }
        Error::InvalidCertRevocationList(_) => "has a CA whose revocation list cannot be verified",
        Error::NoCertificatesPresented => "sent no certificate, but one is required",
        Error::AlertReceived(received) => alert(*received),
        Error::PeerIncompatible(reason) => incompatibility(reason),
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => "does not use TLS",
        Error::InvalidMessage(InvalidMessage::InvalidServerName)
        | Error::PeerMisbehaved(rustls::PeerMisbehaved::ServerNameMustContainOneHostName) => {
            "requested an invalid host name (SNI)"
        }
        Error::DecryptError => "sent data that cannot be decrypted",
        _ => "violated the TLS protocol",
    };
    format!("the {peer} {predicate}")
}

fn certificate(error: &CertificateError) -> String {
    use CertificateError as E;
    let text = match error {
        E::Expired | E::ExpiredContext { .. } => "has expired",
        E::NotValidYet | E::NotValidYetContext { .. } => "is not valid yet",
        E::Revoked => "has been revoked",
        E::UnknownIssuer => "is not from a trusted CA, or lacks its intermediate certificates",
        E::NotValidForName | E::NotValidForNameContext { .. } => "is for another host name",
        E::InvalidPurpose | E::InvalidPurposeContext { .. } => {
            "is for another purpose (extendedKeyUsage)"
        }
        E::BadSignature
        | E::UnsupportedSignatureAlgorithmContext { .. }
        | E::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "has a wrong or unsupported signature, or is used with the wrong key"
        }
        E::BadEncoding => "is malformed",
        E::Other(OtherError(error))
            if error.is::<UnacceptedAlgorithm>() || error.is::<UnacceptedIssuer>() =>
        {
            return error.to_string();
        }
        E::Other(OtherError(error)) => match error.downcast_ref() {
            Some(webpki::Error::CaUsedAsEndEntity | webpki::Error::UnsupportedCertVersion) => {
                "is not from a public CA; configure its CA, or the certificate itself, as trusted"
            }
            Some(webpki::Error::EndEntityUsedAsCa) => "is signed by a certificate that is not a CA",
            Some(webpki::Error::NameConstraintViolation) => "has a name that its CA may not sign",
            Some(webpki::Error::UnsupportedCriticalExtension) => {
                "has an unsupported critical extension"
            }
            _ => "is invalid",
        },
        _ => "is invalid",
    };
    text.to_owned()
}

fn alert(alert: Alert) -> &'static str {
    match alert {
        Alert::UnknownCA => "does not trust the CA of Sluice's certificate",
        Alert::CertificateExpired => "considers Sluice's certificate expired; check its clock too",
        Alert::CertificateRevoked => "considers Sluice's certificate revoked",
        Alert::BadCertificate
        | Alert::CertificateUnknown
        | Alert::UnsupportedCertificate
        | Alert::DecryptError => "rejected Sluice's certificate; check its CA, names and dates",
        Alert::CertificateRequired => "requires a client certificate",
        Alert::ProtocolVersion => "shares no TLS version with Sluice",
        Alert::HandshakeFailure | Alert::InsufficientSecurity => {
            "refused the handshake; check the cipher suites and the certificates that it requires"
        }
        Alert::UnrecognisedName => "does not serve this host name",
        Alert::RecordOverflow => {
            "has too small a buffer, and must request a maximum fragment length"
        }
        // Mosquitto's clients send `internal_error` if the host name does not match.
        _ => "aborted the handshake; check that it accepts the names in Sluice's certificate",
    }
}

fn incompatibility(reason: &PeerIncompatible) -> &'static str {
    use PeerIncompatible as P;
    match reason {
        P::NoCipherSuitesInCommon | P::NoSignatureSchemesInCommon => {
            "shares no cipher suite or signature algorithm that fits the key of Sluice's certificate"
        }
        P::NoKxGroupsInCommon | P::NamedGroupsExtensionRequired => {
            "supports none of the curves X25519, P-256 and P-384"
        }
        P::ServerDoesNotSupportTls12Or13
        | P::ServerTlsVersionIsDisabledByOurConfig
        | P::SupportedVersionsExtensionRequired
        | P::Tls12NotOffered
        | P::Tls12NotOfferedOrEnabled => "supports none of the enabled TLS versions",
        P::SignatureAlgorithmsExtensionRequired => "offers no signature algorithm except SHA-1",
        _ => "lacks a TLS feature that Sluice requires",
    }
}
