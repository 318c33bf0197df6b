//! The tables and their rows.

use bytes::Bytes;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum Table {
    Sessions = 1,
    Subscriptions = 2,
    Retained = 3,
    Credentials = 4,
    /// The rules that block clients.
    Blocked = 5,
    Settings = 6,
    /// Integrations, and the messages that their targets have rejected.
    Integrations = 7,
}

impl Table {
    pub const ALL: [Table; 7] = [
        Table::Sessions,
        Table::Subscriptions,
        Table::Retained,
        Table::Credentials,
        Table::Blocked,
        Table::Settings,
        Table::Integrations,
    ];

    /// The table that is stored as this number.
    pub fn from_number(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|table| *table as u8 == number)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    pub table: Table,
    pub key: Bytes,
    /// `None` deletes the row.
    pub value: Option<Bytes>,
}
