//! Checks that each master has the settings and permissions that Sluice needs.
//!
//! The checks change no key and no setting. They use neither CONFIG nor ACL, which managed services
//! disable. A setting that INFO omits is not reported.

use std::sync::Arc;

use sluice_storage::StorageError;

use super::connection::MasterConnection;
use super::info::ServerInfo;
use super::permissions::Refusals;
use super::shards::{ConnectionPurpose, Shard, Shards};
use crate::need::{UnmetNeed, shell_quote};
use crate::redis_settings::{RedisKind, RedisSettings};

/// Each slot has a hash tag among the decimal numbers below this one.
const TAGS: u32 = 110_000;

/// Checks what Sluice needs from Redis.
#[derive(Clone)]
pub struct RedisNeeds {
    shards: Arc<Shards>,
}

impl RedisNeeds {
    pub(super) fn new(shards: Arc<Shards>) -> Self {
        Self { shards }
    }

    /// Returns the unmet needs of all masters. Fails if one of them is unavailable.
    pub async fn check(&self) -> Result<Vec<UnmetNeed>, StorageError> {
        let mut needs = Vec::new();
        for shard in self.shards.masters() {
            let connection = self.shards.connection(&shard, ConnectionPurpose::General).await?;
            let info = connection.info(&["server", "memory"]).await?;
            let master = Master { settings: &self.shards.settings, connection: &connection, info };
            needs.extend(master.mode());
            needs.extend(master.eviction());
            needs.extend(master.permissions(&self.key_on(&shard)).await?);
        }
        Ok(needs)
    }

    /// A key that looks like that of a shelf, in a slot of this shard.
    fn key_on(&self, shard: &Arc<Shard>) -> String {
        let is_on_shard = |tag: &String| Arc::ptr_eq(&self.shards.of_key(tag.as_bytes()), shard);
        let tag = (0..TAGS).map(|tag| tag.to_string()).find(is_on_shard).unwrap_or_default();
        format!("{}{{{tag}}}c", self.shards.settings.prefix)
    }
}

struct Master<'a> {
    settings: &'a RedisSettings,
    connection: &'a MasterConnection,
    info: ServerInfo,
}

impl Master<'_> {
    /// The node still connects, because a Redis Cluster works like a standalone server as long as
    /// one master has all slots.
    fn mode(&self) -> Option<UnmetNeed> {
        self.info.wrong_mode(&self.settings.kind, self.connection.address())
    }

    /// The `volatile-*` policies evict only keys with an expiry, which no shelf has.
    fn eviction(&self) -> Option<UnmetNeed> {
        let policy =
            self.info.text("maxmemory_policy").filter(|name| name.starts_with("allkeys"))?;
        let has_limit = self.info.number("maxmemory") != Some(0);
        let when = if has_limit { "when its memory is full" } else { "if maxmemory is ever set" };
        let problem = format!(
            "has maxmemory-policy {policy}, so it deletes the audit log and cached messages {when}"
        );
        let remedy = self.command("CONFIG SET maxmemory-policy noeviction");
        Some(self.need("redis-eviction", &problem, remedy))
    }

    async fn permissions(&self, key: &str) -> Result<Vec<UnmetNeed>, StorageError> {
        let mut refusals = Refusals::default();
        refusals.check_data_commands(self.connection, key).await?;
        if matches!(self.settings.kind, RedisKind::Cluster { .. }) && self.mode().is_none() {
            let mut slots = redis::cmd("CLUSTER");
            refusals.attempt::<()>(self.connection, "cluster|slots", slots.arg("SLOTS")).await?;
        }
        Ok(self.refused(&refusals))
    }

    fn refused(&self, refusals: &Refusals) -> Vec<UnmetNeed> {
        let id = "redis-permissions";
        let mut needs = Vec::new();
        let mut rules: Vec<_> = refusals.denied.iter().map(|name| format!("+{name}")).collect();
        if refusals.denies_keys {
            rules.push(format!("~{}*", escape_glob(&self.settings.prefix)));
        }
        if !rules.is_empty() {
            let user = shell_quote(self.settings.username.as_deref().unwrap_or("default"));
            let rules = rules.iter().map(|rule| shell_quote(rule)).collect::<Vec<_>>().join(" ");
            let problem = format!("does not grant {rules} to the user {user}, which Sluice needs");
            needs.push(self.need(
                id,
                &problem,
                self.command(&format!("ACL SETUSER {user} {rules}")),
            ));
        }
        if !refusals.unknown.is_empty() {
            let names = refusals.unknown.join(", ").replace('|', " ").to_uppercase();
            let remedy = format!("enable {names} (see rename-command), or use another service");
            needs.push(self.need(
                id,
                &format!("does not support {names}, which Sluice needs"),
                remedy,
            ));
        }
        needs
    }

    fn need(&self, id: &'static str, problem: &str, remedy: String) -> UnmetNeed {
        UnmetNeed::new(id, format!("Redis at {} {problem}", self.connection.address()), remedy)
    }

    /// A command line for an administrator, who must add their own credentials.
    fn command(&self, arguments: &str) -> String {
        let address = self.connection.address();
        let tls = if self.settings.tls.is_some() { " --tls" } else { "" };
        format!("redis-cli -h {} -p {}{tls} {arguments}", shell_quote(&address.host), address.port)
    }
}

fn escape_glob(text: &str) -> String {
    let escape = |c| r"\*?[]".contains(c).then_some('\\').into_iter().chain([c]);
    text.chars().flat_map(escape).collect()
}
