//! Collects which logins a change of credentials can affect, so that the other connections need not
//! be judged again.

use std::collections::HashSet;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::certificate::ClientCertificate;
use super::credential::{Credential, CredentialKey};

/// With more names than this, all logins count as affected.
const NAMES: usize = 100_000;

/// The changes since the connections were last judged.
#[derive(Debug, Default)]
pub struct Changes {
    /// Client IDs, user names and common names.
    names: HashSet<String, ahash::RandomState>,
    all_names: bool,
    all_certificates: bool,
}

impl Changes {
    pub(crate) fn concern_name(&self, name: &str) -> bool {
        self.all_names || self.names.contains(name)
    }

    pub(crate) fn concern_certificate(&self, certificate: &ClientCertificate) -> bool {
        self.all_certificates || certificate.common_names.iter().any(|cn| self.concern_name(cn))
    }

    pub(crate) fn add(&mut self, credential: &Credential) {
        match credential.key() {
            CredentialKey::Both { username, client_id } => self.names.extend([username, client_id]),
            CredentialKey::ClientId(name)
            | CredentialKey::Username(name)
            | CredentialKey::Scram(name, _)
            | CredentialKey::Cn(name) => self.names.extend([name]),
            CredentialKey::CnExpression(_) => self.all_certificates = true,
        }
        self.limit();
    }

    fn limit(&mut self) {
        if self.all_names || self.names.len() > NAMES {
            (self.names, self.all_names) = (HashSet::default(), true);
        }
    }
}

/// Hands the changes to the task that judges the connections.
#[derive(Debug, Default)]
pub struct PendingChanges {
    changes: Mutex<Changes>,
    added: Notify,
}

impl PendingChanges {
    pub(crate) fn add(&self, more: Changes) {
        let mut changes = self.changes.lock();
        changes.names.extend(more.names);
        changes.all_names |= more.all_names;
        changes.all_certificates |= more.all_certificates;
        changes.limit();
        self.added.notify_one();
    }

    pub(crate) fn add_certificates(&self) {
        self.add(Changes { all_certificates: true, ..Changes::default() });
    }

    /// Waits for changes, and returns them to only one caller. Cancel safe: yes.
    pub async fn take(&self) -> Changes {
        self.added.notified().await;
        std::mem::take(&mut *self.changes.lock())
    }
}
