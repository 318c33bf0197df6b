//! Certificates and keys for listeners and for outgoing connections.
//!
//! rustls follows the rules of the public web. Fleets have their own certificate authorities (CAs),
//! usually made with OpenSSL's defaults, and cannot replace the certificates on their devices. This
//! crate makes rustls accept those, if the operator has named their CA or the certificate itself.
//! It opens no sockets, and implements no cryptography.
//!
//! A module uses only those listed before it:
//!
//! * `der` splits and joins DER values, and `algorithms` lists the signature algorithms
//! * `certificate` reads the fields of a certificate
//! * `rewrite` converts certificates and revocation lists into the form that webpki accepts
//! * `source` reads PEM files and texts, and `key` pairs a private key with its certificate
//! * `standing` tells whether a chain that was verified earlier still holds
//! * `revocation` and `trust` verify a peer's certificate
//! * `verifiers` connects them to rustls
//! * `hello` reads the parts of a ClientHello that rustls does not expose
//! * `explain` describes why a handshake has failed

mod algorithms;
mod certificate;
mod der;
mod explain;
mod hello;
mod key;
mod revocation;
mod rewrite;
mod source;
mod standing;
mod trust;
mod verifiers;

#[cfg(test)]
mod tests;

pub use algorithms::provider;
pub use certificate::{Certificate, UnacceptedAlgorithm};
pub use explain::explain;
pub use hello::ClientHello;
pub use key::{certified_key, client_identity};
pub use revocation::RevocationLists;
pub use source::{Pem, certificate_files};
pub use standing::{Lineage, Standing};
pub use trust::{Peer, Trust, verify_name};
pub use verifiers::{any_name, any_server, client_verifier, server_verifier};
