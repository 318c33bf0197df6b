//! The encoding of table rows: a version byte, and then the fields.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sluice_mqtt::{ClientId, SubscriptionOptions, TopicFilter};
use sluice_storage::{Row, StorageError, Table};

const VERSION: u8 = 1;
/// First byte of a row that deletes a subscription, in place of the version byte.
const DELETED: u8 = 0xFF;

/// A subscription. The key consists of the client ID and the filter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubscriptionRow {
    pub options: SubscriptionOptions,
    /// The incarnation of the session. Rows of other incarnations are ignored.
    pub incarnation: u64,
    /// The log offset at which the subscription began, if this row replaces an earlier one. `None`
    /// means that it begins at the offset of this row.
    pub since: Option<u64>,
}

#[derive(Serialize, Deserialize)]
struct SubscriptionFields {
    options: u8,
    subscription_id: Option<u32>,
    incarnation: u64,
    since: Option<u64>,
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
    pub fn deletion(client_id: &ClientId, filter: &TopicFilter, incarnation: u64) -> Row {
        let value = [&[DELETED], &incarnation.to_le_bytes()[..]].concat();
        let key = Self::key(client_id, filter);
        Row { table: Table::Subscriptions, key, value: Some(Bytes::from(value)) }
    }

    /// If a row deletes a subscription, returns the incarnation of its session.
    pub fn deleted_incarnation(value: &[u8]) -> Option<u64> {
        let (&DELETED, number) = value.split_first()? else { return None };
        Some(u64::from_le_bytes(*number.first_chunk()?))
    }

    /// Appends the epoch of the connection that subscribes or unsubscribes. In a cluster, the row
    /// is then ignored if it reaches the log after the claim of a newer connection.
    pub fn with_epoch(row: Row, epoch: u64) -> Row {
        let value = row.value.map(|value| [&value[..], &epoch.to_le_bytes()].concat().into());
        Row { value, ..row }
    }

    /// Returns the epoch that [`Self::with_epoch`] has appended.
    pub fn epoch(value: &[u8]) -> Option<u64> {
        let rest = match value.split_first()? {
            (&DELETED, fields) => fields.get(size_of::<u64>()..)?,
            (_, fields) => postcard::take_from_bytes::<SubscriptionFields>(fields).ok()?.1,
        };
        Some(u64::from_le_bytes(*rest.first_chunk()?))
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

/// Encodes the value of a row.
pub fn encode_row(fields: &impl Serialize) -> Bytes {
    // Serializing these types to memory cannot fail.
    let encoded = postcard::to_extend(fields, vec![VERSION]).unwrap_or_default();
    Bytes::from(encoded)
}

/// Decodes the value of a row. `row_kind` names the row in errors.
pub fn decode_row<'a, T: Deserialize<'a>>(
    value: &'a [u8],
    row_kind: &str,
) -> Result<T, StorageError> {
    decode_leading_row(value, row_kind).map(|(row, _)| row)
}

/// Like [`decode_row`], but also returns the bytes that follow the row.
pub(super) fn decode_leading_row<'a, T: Deserialize<'a>>(
    value: &'a [u8],
    row_kind: &str,
) -> Result<(T, &'a [u8]), StorageError> {
    match value.split_first() {
        Some((&VERSION, fields)) => postcard::take_from_bytes(fields)
            .map_err(|error| StorageError::Damaged(format!("invalid {row_kind} row: {error}"))),
        Some((version, _)) => {
            Err(StorageError::Damaged(format!("{row_kind} row with unknown version {version}")))
        }
        None => Err(StorageError::Damaged(format!("empty {row_kind} row"))),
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
            incarnation: 7,
            since: Some(9),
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

    #[test]
    fn an_unknown_version_is_refused() {
        let mut value = encode_row(&1_u64).to_vec();
        value[0] = 9;
        assert!(decode_row::<u64>(&value, "test").is_err());
        assert!(decode_row::<u64>(&[], "test").is_err());
    }
}
