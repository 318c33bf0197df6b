//! Finds the block (ban) that applies to a client, and lets administrators add and remove blocks.

pub(crate) mod list;

use std::net::IpAddr;
use std::sync::Arc;

use sluice_mqtt::mount::{Mount, tenant_of_client};
use sluice_telemetry::clock;
use sluice_tenants::Tenants;
use tokio::sync::watch;

use super::credentials::identity::Grant;
use super::errors::ManageError;
use super::providers::database;
use super::writes::Writes;
use list::{Block, BlockList, BlockType, MatchTarget, tombstone};

/// The blocked clients.
pub struct Blocks {
    tenants: Arc<Tenants>,
    writes: Arc<Writes>,
    permissions_changed: watch::Sender<()>,
    list: Arc<BlockList>,
}

impl Blocks {
    pub(crate) fn new(
        tenants: Arc<Tenants>,
        writes: Arc<Writes>,
        permissions_changed: watch::Sender<()>,
    ) -> Self {
        Self { tenants, writes, permissions_changed, list: Arc::default() }
    }

    pub fn list(&self) -> &Arc<BlockList> {
        &self.list
    }

    /// The block that applies to a global client ID with its own user name.
    pub fn block_of(
        &self,
        client_id: &str,
        username: Option<&str>,
        address: Option<IpAddr>,
    ) -> Option<Arc<Block>> {
        let global =
            self.tenants.of_client(client_id).and_then(|it| global_user(it.mount(), username));
        self.list.find(client_id, global.as_deref().or(username), address, clock::wall_ms())
    }

    /// The block of a user of the login database, whatever its case and its trailing spaces.
    pub fn block_of_database_user(
        &self,
        mount: &Mount,
        username: Option<&str>,
    ) -> Option<Arc<Block>> {
        self.list.find_spelling(global_user(mount, username).as_deref(), clock::wall_ms())
    }

    pub async fn block(&self, block: Block) -> Result<(), ManageError> {
        let _guard = self.writes.lock().await;
        if let Some(reason) = block.invalid_reason() {
            return Err(ManageError::Invalid(reason));
        }
        if let Some(limit) = self.list.exceeded_limit(&block) {
            return Err(ManageError::Conflict(limit.to_owned()));
        }
        self.writes.store(vec![block.row()]).await?;
        self.permissions_changed.send_replace(());
        Ok(())
    }

    /// Removes the blocks of this type and value. Unless `targets` is empty, a regular expression
    /// must also have one of them.
    pub async fn unblock(
        &self,
        kind: BlockType,
        value: &str,
        targets: &[MatchTarget],
    ) -> Result<(), ManageError> {
        let _guard = self.writes.lock().await;
        let mut found = self.list.find_by_value(kind, value);
        if !targets.is_empty() {
            found.retain(|block| block.target.is_none_or(|target| targets.contains(&target)));
        }
        if found.is_empty() {
            return Err(ManageError::NotFound);
        }
        self.writes.store(found.iter().map(|block| tombstone(&block.id())).collect()).await
    }

    /// Removes the blocks of the tenant's client IDs and user names.
    pub(crate) async fn remove_tenant(&self, tenant: &str) -> Result<(), ManageError> {
        for block in self.list.all() {
            if tenant_of_client(&block.value) == Some(tenant) {
                self.writes.store(vec![tombstone(&block.id())]).await?;
            }
        }
        Ok(())
    }
}

pub(crate) fn global_user(mount: &Mount, username: Option<&str>) -> Option<String> {
    username.map(|name| mount.client_id(name).to_string())
}

pub(crate) fn database_user(grant: &Grant) -> Option<&str> {
    grant.username().filter(|_| grant.provider() == database::NAME)
}
