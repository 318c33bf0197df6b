//! What Sluice keeps of a login with the database, in order to look the client up again.

use std::net::IpAddr;

/// A digest of a row's password hash and salt.
pub(crate) type Fingerprint = [u8; 16];

/// The same for all user names that differ only in case and trailing spaces, which many collations
/// ignore.
pub(crate) fn folded(username: &str) -> String {
    username.trim_end_matches(' ').to_uppercase()
}

/// The values of a client that queries and rules can use. The password is not among them.
#[derive(Clone, Debug)]
pub(crate) struct Login {
    pub(crate) client_id: Box<str>,
    pub(crate) username: Option<Box<str>>,
    pub(crate) cn: Option<Box<str>>,
    pub(crate) address: Option<IpAddr>,
    pub(crate) tenant: Option<Box<str>>,
    /// `None`: no password was checked.
    pub(crate) row: Option<AcceptedRow>,
}

/// The row that has accepted the client's password.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AcceptedRow {
    pub(crate) fingerprint: Fingerprint,
    pub(crate) is_superuser: bool,
}

impl Login {
    pub(crate) fn unverified(
        client_id: &str,
        username: Option<&str>,
        cn: Option<&str>,
        address: Option<IpAddr>,
    ) -> Self {
        Self {
            client_id: client_id.into(),
            username: username.map(Box::from),
            cn: cn.map(Box::from),
            address: address.map(|address| address.to_canonical()),
            tenant: None,
            row: None,
        }
    }
}
