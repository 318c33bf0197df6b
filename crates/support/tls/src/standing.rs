//! Tells whether a chain that was verified earlier still holds, without verifying it again.
//!
//! Signatures do not change. Only two things do: which certificates the operator trusts, and which
//! ones are revoked. So a short digest of each is all that a connection has to keep.

use std::collections::HashSet;

use ring::digest::{Context, SHA256};

use crate::certificate::Certificate;

/// What a verified chain relies on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lineage {
    /// Identifies the trusted certificate at which the chain ends. `None`: only revocations count.
    pub root: Option<u64>,
    /// Identifies each certificate of the chain by its issuer and its serial number. These digests
    /// are stored.
    pub certificates: Vec<u64>,
}

impl Lineage {
    pub(crate) fn new(root: u64, chain: &[Certificate<'_>]) -> Self {
        let certificates = chain.iter().map(|it| digest(it.issuer_and_serial())).collect();
        Self { root: Some(root), certificates }
    }
}

/// The trusted and the revoked certificates of a [`Trust`](crate::Trust).
#[derive(Debug, PartialEq, Eq)]
pub struct Standing {
    pub(crate) roots: HashSet<u64>,
    pub(crate) revoked: HashSet<u64>,
}

impl Standing {
    pub fn trusts_root_of(&self, lineage: &Lineage) -> bool {
        lineage.root.is_none_or(|root| self.roots.contains(&root))
    }

    pub fn revokes(&self, lineage: &Lineage) -> bool {
        lineage.certificates.iter().any(|certificate| self.revoked.contains(certificate))
    }
}

pub(crate) fn digest<const N: usize>(parts: [&[u8]; N]) -> u64 {
    let mut context = Context::new(&SHA256);
    for part in parts {
        context.update(&(part.len() as u64).to_be_bytes());
        context.update(part);
    }
    context.finish().as_ref().iter().take(8).fold(0, |number, byte| number << 8 | u64::from(*byte))
}
