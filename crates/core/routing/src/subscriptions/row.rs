//! The rows of the subscriptions table.
//!
//! A *trailer* can follow the fields of a row: an epoch, and then a [`Note`].

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sluice_mqtt::{ClientId, SubscriptionOptions, TopicFilter};
use sluice_storage::{
    Epoch, Incarnation, LogOffset, Row, StorageError, Table, decode_row, encode_row,
};

use super::notes::Note;

/// First byte of a row that deletes a subscription, in place of the version byte.
const DELETED: u8 = 0xFF;
/// Stands for the epoch in a trailer without one. No claim is newer.
const ANY_EPOCH: [u8; 8] = u64::MAX.to_le_bytes();

/// A subscription. The key consists of the client ID and the filter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubscriptionRow {
    pub options: SubscriptionOptions,
    /// The incarnation of the session. Rows of other incarnations are ignored.
    pub incarnation: Incarnation,
    /// The log offset at which the subscription began, if this row replaces an earlier one. `None`
    /// means that it begins at the offset of this row.
    pub since: Option<LogOffset>,
}

#[derive(Serialize, Deserialize)]
struct SubscriptionFields {
    options: u8,
    subscription_id: Option<u32>,
    incarnation: Incarnation,
    since: Option<LogOffset>,
}

impl SubscriptionRow {
    pub fn key(client_id: &ClientId, filter: &TopicFilter) -> Bytes {
        let client = client_id.as_str().as_bytes();
        let filter = filter.as_str().as_bytes();
        let mut key = Vec::with_capacity(2 + client.len() + filter.len());
        key.extend_from_slice(&(client.len() as u16).to_be_bytes());
        key.extend_from_slice(client);
        key.extend_from_slice(filter);
        Bytes::from(key)
    }

    /// Decodes a [`Self::key`].
    pub fn parse_key(key: &[u8]) -> Result<(ClientId, TopicFilter), StorageError> {
        let invalid = || StorageError::Damaged("invalid subscription key".into());
        let (len, rest) = key.split_at_checked(2).ok_or_else(invalid)?;
        let len = usize::from(u16::from_be_bytes([len[0], len[1]]));
        let (client, filter) = rest.split_at_checked(len).ok_or_else(invalid)?;
        let client = std::str::from_utf8(client).map_err(|_| invalid())?;
        let filter = std::str::from_utf8(filter).map_err(|_| invalid())?;
        Ok((ClientId::new(client), TopicFilter::new(filter).map_err(|_| invalid())?))
    }

    /// Creates a row that deletes the subscription. Used only in a cluster. The row has no effect
    /// if the subscription now belongs to a session with a different `incarnation`.
    pub fn deletion(client_id: &ClientId, filter: &TopicFilter, incarnation: Incarnation) -> Row {
        let value = [&[DELETED], &incarnation.get().to_le_bytes()[..]].concat();
        let key = Self::key(client_id, filter);
        Row { table: Table::Subscriptions, key, value: Some(Bytes::from(value)) }
    }

    /// If a row deletes a subscription, returns the incarnation of its session.
    pub fn deleted_incarnation(value: &[u8]) -> Option<Incarnation> {
        let (&DELETED, number) = value.split_first()? else { return None };
        Some(Incarnation::new(u64::from_le_bytes(*number.first_chunk()?)))
    }

    /// Appends the epoch of the connection that subscribes or unsubscribes. In a cluster, the row
    /// is then ignored if it reaches the log after the claim of a newer connection.
    pub fn with_epoch(row: Row, epoch: Epoch) -> Row {
        let value = row.value.map(|value| {
            let trailer = Self::trailer(&value).unwrap_or_default();
            let fields = &value[..value.len() - trailer.len()];
            let note = trailer.get(ANY_EPOCH.len()..).unwrap_or_default();
            [fields, &epoch.get().to_le_bytes(), note].concat().into()
        });
        Row { value, ..row }
    }

    /// Returns the epoch that [`Self::with_epoch`] has appended.
    pub fn epoch(value: &[u8]) -> Option<Epoch> {
        Some(Epoch::new(u64::from_le_bytes(*Self::trailer(value)?.first_chunk()?)))
    }

    pub fn note(value: &[u8]) -> Option<Note> {
        Note::decode(Self::trailer(value)?.get(ANY_EPOCH.len()..)?)
    }

    fn trailer(value: &[u8]) -> Option<&[u8]> {
        match value.split_first()? {
            (&DELETED, fields) => fields.get(size_of::<u64>()..),
            (_, fields) => Some(postcard::take_from_bytes::<SubscriptionFields>(fields).ok()?.1),
        }
    }

    /// Like [`Self::encode`], with a note.
    pub fn encode_with(&self, note: &Note) -> Bytes {
        let note = note.encode();
        if note.is_empty() {
            return self.encode();
        }
        [&self.encode()[..], &ANY_EPOCH, &note].concat().into()
    }

    pub fn encode(&self) -> Bytes {
        encode_row(&SubscriptionFields {
            options: self.options.to_byte(),
            subscription_id: self.options.subscription_id,
            incarnation: self.incarnation,
            since: self.since,
        })
    }

    pub fn decode(value: &[u8]) -> Result<Self, StorageError> {
        let fields: SubscriptionFields = decode_row(value, "subscription")?;
        let options = SubscriptionOptions::from_byte(fields.options, fields.subscription_id)
            .ok_or_else(|| StorageError::Damaged("invalid subscription options".into()))?;
        Ok(Self { options, incarnation: fields.incarnation, since: fields.since })
    }
}

#[cfg(test)]
mod tests {
    use sluice_mqtt::QoS;

    use super::*;

    #[test]
    fn rows_and_keys_are_decoded() {
        let row = SubscriptionRow {
            options: SubscriptionOptions {
                no_local: true,
                subscription_id: Some(268_435_455),
                ..SubscriptionOptions::v3(QoS::ExactlyOnce)
            },
            incarnation: Incarnation::new(7),
            since: Some(LogOffset::new(9)),
        };
        assert_eq!(SubscriptionRow::decode(&row.encode()).expect("decodes"), row);
        let (client, filter) = (ClientId::new("a/b"), TopicFilter::new("c/#").expect("valid"));
        let key = SubscriptionRow::key(&client, &filter);
        assert_eq!(SubscriptionRow::parse_key(&key).expect("decodes"), (client, filter));
    }

    /// TOP-11: different pairs of client ID and filter have different keys.
    #[test]
    fn keys_do_not_collide() {
        let key = |client: &str, filter: &str| {
            SubscriptionRow::key(&ClientId::new(client), &TopicFilter::new(filter).expect("valid"))
        };
        assert_ne!(key("a", "b/c"), key("a/b", "c"));
        assert_ne!(key("a", "ba"), key("ab", "a"));
    }
}
