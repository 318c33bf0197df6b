//! Messages that nobody may get any more, although logs and queues still have their bytes
//! (docs/decisions/050).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::RwLock;
use sluice_mqtt::QoS;
use sluice_mqtt::mount::{tenant_of_client, tenant_of_topic};

use crate::append::{AppendOutcome, Durability, pending_append};
use crate::codec::{decode_row, encode_row};
use crate::ids::Position;
use crate::operation::StorageError;
use crate::record::{Batch, BatchBuilder, MessageKind, MessageRef, MessageView};
use crate::tables::{Row, Table, TableObserver, TableStore};

/// The tenant's name follows, and the value is a time. The number is the version of the format.
const TENANT_PREFIX: &str = "erased-tenant/1/";

/// Tells which messages are erased. Clones share their state, which follows the settings table.
///
/// Times are Unix times in milliseconds.
#[derive(Clone, Debug, Default)]
pub struct Erasures(Arc<State>);

#[derive(Debug, Default)]
struct State {
    /// The messages of each name are erased if they were received before this time.
    tenants: RwLock<BTreeMap<Box<str>, u64>>,
    /// The highest of these times, which saves new messages the lock.
    latest_ms: AtomicU64,
}

impl Erasures {
    /// Whether the message is erased, or is a [blank](with_blanks).
    #[inline]
    pub fn covers(&self, batch: &Batch, message: &MessageView<'_>) -> bool {
        let publisher = || batch.publisher().client_id.as_str();
        message.kind == MessageKind::Release
            || (self.may_cover(batch.received_at_ms())
                && self.covers_names(publisher(), message.topic, batch.received_at_ms()))
    }

    pub fn covers_message(&self, message: &MessageRef) -> bool {
        self.covers(message.batch(), &message.view())
    }

    /// Like [`Self::covers`], for a record about a message, such as a refusal.
    pub fn covers_names(&self, client_id: &str, topic: &str, time_ms: u64) -> bool {
        let mut tenants = tenant_of_topic(topic).into_iter().chain(tenant_of_client(client_id));
        self.may_cover(time_ms) && tenants.any(|name| time_ms < self.of_tenant(name))
    }

    #[inline]
    fn may_cover(&self, time_ms: u64) -> bool {
        time_ms < self.0.latest_ms.load(Ordering::Acquire)
    }

    /// The time before which the messages of this name are erased, or 0.
    pub fn of_tenant(&self, name: &str) -> u64 {
        self.0.tenants.read().get(name).copied().unwrap_or(0)
    }

    /// Erases the messages on the tenant's topics and from its clients that were received before
    /// this time. Other nodes learn of it a little later.
    pub async fn erase_tenant(
        &self,
        tables: &dyn TableStore,
        name: &str,
        before_ms: u64,
    ) -> Result<(), StorageError> {
        let key = format!("{TENANT_PREFIX}{name}").into();
        let value = Some(encode_row(&before_ms.max(self.of_tenant(name))));
        let (callback, mut pending) = pending_append();
        let row = Row { table: Table::Settings, key, value };
        tables.put(vec![row], Durability::Durable, callback, 0);
        match pending.outcome().await {
            AppendOutcome::Stored(_) => Ok(()),
            AppendOutcome::NotStored | AppendOutcome::InDoubt => {
                Err(StorageError::Unavailable("cannot store the erasure".into()))
            }
        }
    }

    /// A copy that later erasures do not change.
    #[must_use]
    pub fn snapshot(&self) -> Self {
        let tenants = self.0.tenants.read().clone();
        let latest_ms = tenants.values().copied().max().unwrap_or(0).into();
        Self(Arc::new(State { tenants: tenants.into(), latest_ms }))
    }
}

impl PartialEq for Erasures {
    fn eq(&self, other: &Self) -> bool {
        let own = self.0.tenants.read().clone();
        own == *other.0.tenants.read()
    }
}

impl Eq for Erasures {}

impl TableObserver for Erasures {
    fn apply(&self, _: Position, row: &Row) {
        let name = row.key.strip_prefix(TENANT_PREFIX.as_bytes());
        let Some((name, value)) = name.zip(row.value.as_ref()) else { return };
        match decode_row::<u64>(value, "erasure") {
            Ok(before_ms) => {
                self.0.tenants.write().insert(String::from_utf8_lossy(name).into(), before_ms);
                self.0.latest_ms.fetch_max(before_ms, Ordering::AcqRel);
            }
            Err(error) => tracing::error!(%error, "skipping a setting that cannot be decoded"),
        }
    }
}

/// Replaces the messages at these indices, which must ascend, with *blanks*. A blank keeps the
/// topic, the index and the size of its message, but has only zeros for properties and payload. It
/// is stored as a PUBREL without a packet ID, which routing and the history skip in every release.
pub fn with_blanks(batch: &Batch, indices: &[usize]) -> Arc<Batch> {
    let (publisher, bytes) = (Arc::clone(batch.publisher()), batch.body().len());
    let mut copy = BatchBuilder::with_capacity(publisher, batch.received_at_ms(), bytes);
    for (index, message) in batch.views().enumerate() {
        if indices.binary_search(&index).is_err() {
            copy.push(&message);
            continue;
        }
        copy.push(&MessageView {
            kind: MessageKind::Release,
            qos: QoS::ExactlyOnce,
            retain: false,
            packet_id: None,
            properties: &[],
            payload: &vec![0; message.properties.len() + message.payload.len()],
            ..message
        });
    }
    copy.finish()
}

#[cfg(test)]
mod tests {
    use sluice_mqtt::{ClientId, PacketId};

    use super::*;
    use crate::ids::{Epoch, Incarnation};
    use crate::record::Publisher;

    fn erase(erasures: &Erasures, name: &str, before_ms: u64) {
        let (key, value) = (format!("erased-tenant/1/{name}").into(), Some(encode_row(&before_ms)));
        erasures.apply(Position::default(), &Row { table: Table::Settings, key, value });
    }

    #[test]
    fn an_erasure_covers_the_names_of_one_tenant_up_to_its_time() {
        let erasures = Erasures::default();
        erase(&erasures, "acme", 100);
        let snapshot = erasures.snapshot();
        erase(&erasures, "later", 200);
        for (client_id, topic, is_covered) in [
            ("backend", "acme/a", true),
            ("backend", "$tenant/acme/$aws/a", true),
            ("$tenant/acme/pump", "$integration/events/connected", true),
            ("backend", "acme", false),
            ("backend", "acme/$a", false),
            ("$tenant/acme2/pump", "acme2/a", false),
        ] {
            assert_eq!(erasures.covers_names(client_id, topic, 99), is_covered, "{topic}");
            assert!(!erasures.covers_names(client_id, topic, 100), "{topic}");
        }
        assert!(erasures.covers_names("", "later/a", 99));
        assert!(snapshot.covers_names("", "acme/a", 99));
        assert!(!snapshot.covers_names("", "later/a", 99));
    }

    #[test]
    fn a_blank_takes_the_place_of_its_message() {
        let (incarnation, epoch) = (Incarnation::new(1), Epoch::new(1));
        let publisher = Publisher { client_id: ClientId::new("pump"), incarnation, epoch };
        let mut batch = BatchBuilder::new(Arc::new(publisher), 5);
        for (expiry_s, payload) in [(Some(9), b"secret"), (None, b"public"), (None, b"secret")] {
            batch.push(&MessageView {
                kind: MessageKind::Publish,
                qos: QoS::AtLeastOnce,
                retain: true,
                packet_id: PacketId::new(7),
                expiry_s,
                topic: "t",
                properties: payload,
                payload,
            });
        }
        let batch = batch.finish();
        let body = with_blanks(&batch, &[0, 2]).body().clone();
        assert_eq!(body.len(), batch.body().len());
        assert!(!body.windows(6).any(|bytes| bytes == b"secret"));
        let parsed = Batch::parse(body).unwrap();
        assert_eq!(parsed.view(1), batch.view(1));
        let covered = parsed.views().map(|message| Erasures::default().covers(&parsed, &message));
        assert!(covered.eq([true, false, true]));
    }
}
