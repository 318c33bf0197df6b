//! Makes the *certificate* of a Sparkplug birth: its retained copy under `$sparkplug/certificates/`.
//!
//! Certificates have a batch of their own, because a large birth fits into a record only once. That
//! batch is appended first, and the birth is acknowledged when both are stored.

use sluice_mqtt::{ClientId, QoS};
use sluice_routing::RetainedTable;
use sluice_storage::MessageView;

/// Returns the certificate, and reserves space for it in the table. If there is none, the result
/// deletes the previous certificate, whose metric aliases may no longer be right.
pub(super) fn admit_certificate<'a>(
    table: &RetainedTable,
    publisher: &ClientId,
    topic: &'a str,
    birth: &MessageView<'a>,
) -> MessageView<'a> {
    // The packet ID belongs to the birth, and without one, nothing detects a repeated copy.
    let qos = birth.qos.min(QoS::AtLeastOnce);
    let mut certificate = MessageView { topic, qos, retain: true, packet_id: None, ..*birth };
    if !table.reserve_or_count_drop(publisher, &certificate) {
        certificate.payload = &[];
    }
    certificate
}
