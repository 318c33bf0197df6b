//! The names of the state database's keyspaces.

use sluice_storage::Table;
use sluice_storage_io::Space;

/// Each space has its own keyspace. The names are stored on disk, so they must not change. Add
/// new ones at the end: if the names are unreadable, a repair relies on this order.
pub(crate) const KEYSPACES: [(Space, &str); 11] = [
    (Space::Meta, "meta"),
    (Space::Queues, "queues"),
    (Space::Entries, "entries"),
    (Space::Relocated, "kept"),
    (Space::Table(Table::Sessions), "sessions"),
    (Space::Table(Table::Subscriptions), "subscriptions"),
    (Space::Table(Table::Retained), "retained"),
    (Space::Table(Table::Credentials), "credentials"),
    (Space::Table(Table::Blocked), "blocked"),
    (Space::Table(Table::Settings), "settings"),
    (Space::Table(Table::Integrations), "integrations"),
];

/// The name of a space's keyspace. These names are also part of the backup format.
pub(crate) fn keyspace_name(space: Space) -> &'static str {
    KEYSPACES.iter().find(|(known, _)| *known == space).map_or("", |(_, name)| name)
}

pub(crate) fn space_of(keyspace: &str) -> Option<Space> {
    KEYSPACES.iter().find(|(_, name)| *name == keyspace).map(|(space, _)| *space)
}
