//! Finds the connected clients that a change of access control would affect, before it is made.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sluice_mqtt::mount::Mount;

use super::blocks::list::{Block, BlockList};
use super::blocks::{database_user, global_user};
use super::credentials::identity::Grant;
use super::credentials::self_service::is_simple;
use super::providers::ANONYMOUS;
use super::rules::permissions::AuthRules;

/// Selects the clients that meet any of these conditions.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ClientSelector {
    /// The client has logged in with a credential of one of these names.
    pub credentials: BTreeSet<String>,
    /// Limits `credentials` to the clients whose names would make these rules too large.
    pub rules: Option<AuthRules>,
    /// One of these providers has accepted the client.
    pub providers: Vec<String>,
    pub block: Option<Block>,
    /// No provider has checked the client.
    pub anonymous: bool,
    /// Only this tenant's clients count, and `credentials` are its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

impl ClientSelector {
    /// Compiles regular expressions, so it needs a thread that may block.
    pub fn invalid_reason(&self) -> Option<String> {
        let of_block = self.block.as_ref().and_then(Block::invalid_reason);
        of_block.or_else(|| self.rules.as_ref()?.invalid_reason())
    }
}

/// A [`ClientSelector`] that is ready for use.
pub struct ClientMatcher {
    selector: ClientSelector,
    blocks: BlockList,
}

impl ClientMatcher {
    pub fn new(mut selector: ClientSelector) -> Self {
        let blocks = BlockList::default();
        if let Some(block) = selector.block.take() {
            blocks.set(Arc::new(block));
        }
        // A tenant must not have costly expressions compiled for each of its clients.
        if let (Some(rules), Some(_)) = (&mut selector.rules, &selector.tenant) {
            rules
                .publish
                .iter_mut()
                .chain(&mut rules.subscribe)
                .for_each(|list| list.retain(|text| is_simple(text)));
        }
        Self { selector, blocks }
    }

    /// `username` is that of the CONNECT, if the grant has another one. This can compile regular
    /// expressions, so it needs a thread that may block.
    pub fn matches(
        &self,
        client_id: &str,
        username: Option<&str>,
        address: Option<IpAddr>,
        grant: Option<&Grant>,
    ) -> bool {
        let mount = grant.and_then(Grant::mount).unwrap_or(Mount::root());
        if self.selector.tenant.as_deref().is_some_and(|name| Some(name) != mount.tenant_name()) {
            return false;
        }
        let is_blocked = |name| {
            self.blocks.find(client_id, global_user(mount, name).as_deref(), address, 0).is_some()
        };
        is_blocked(username)
            || is_blocked(grant.and_then(Grant::username))
            || self
                .blocks
                .find_spelling(global_user(mount, grant.and_then(database_user)).as_deref(), 0)
                .is_some()
            || grant.map_or(self.selector.anonymous, |grant| self.matches_grant(grant))
    }

    fn matches_grant(&self, grant: &Grant) -> bool {
        let ClientSelector { credentials, rules, providers, anonymous, tenant, .. } =
            &self.selector;
        let credential =
            grant.credential.lock().clone().filter(|it| it.tenant() == tenant.as_deref());
        providers.iter().any(|name| name == grant.provider())
            || (*anonymous && grant.provider() == ANONYMOUS)
            || (credential.is_some_and(|it| credentials.contains(&it.name))
                && rules.as_ref().is_none_or(|rules| grant.compile(rules).is_err()))
    }
}
