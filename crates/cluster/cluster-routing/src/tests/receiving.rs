//! Which copies from the downlink reach an outbox.

use std::sync::Arc;
use std::time::Duration;

use sluice_cluster_control::Channel;
use sluice_cluster_queues::{SessionCopy, Source, StoredMessage};
use sluice_cluster_services::LogId;
use sluice_cluster_services::memory::Servers;
use sluice_delivery::{
    BacklogMemory, DelayedMemory, DeliveryConfig, Outbox, OutboxSettings, SessionSnapshot,
};
use sluice_mqtt::{ClientId, Delivery, ProtocolVersion, QoS};
use sluice_storage::MessageRef;

use super::support::{FIRST, TestNode, batch, message};
use crate::notice::{DirectCopies, Item, Notice};

/// Gives a persistent session an outbox without a socket.
fn attach(node: &TestNode, client_id: &ClientId) -> Arc<Outbox> {
    let settings = OutboxSettings {
        client_id: client_id.clone(),
        version: ProtocolVersion::V311,
        receive_maximum: 10,
        maximum_packet_size: None,
        topic_alias_maximum: 0,
        problem_information: true,
        permissions: None,
        mount: sluice_mqtt::mount::Mount::default(),
    };
    let config = DeliveryConfig {
        write_buffer_high_bytes: 64 << 10,
        write_buffer_low_bytes: 32 << 10,
        v3_receive_maximum: 10,
        delayed_messages: 0,
        delayed_bytes: 1 << 20,
        delayed_memory: DelayedMemory::new(1 << 20),
        backlog_memory: BacklogMemory::new(usize::MAX),
        delayed_ttl: Duration::ZERO,
        topic_alias_max: 0,
        topic_alias_min_bytes: 0,
        outgoing_rate: None,
        erasures: Default::default(),
    };
    let outbox = Outbox::new(settings, Arc::new(config), node.queues.handles().session);
    node.routing.session_handles.ensure(client_id).set(SessionSnapshot {
        incarnation: FIRST,
        persistent: true,
        application: false,
        outbox: Some(Arc::clone(&outbox)),
    });
    outbox
}

/// ORD-1: between its two connections, the client may have had later messages on another node.
#[tokio::test(start_paused = true)]
async fn a_connection_gets_neither_repeats_nor_the_copies_for_an_earlier_one() {
    let (node, client_id) = (TestNode::start(&Servers::new(1), 1).await, ClientId::new("s"));
    node.connect("s", 1, None).await;
    let before = node.control.position();
    let claim = before.next();
    node.connect("s", claim.get(), None).await;
    let outbox = attach(&node, &client_id);
    let sender = node.control.downlink().sender(Channel::Routing);
    for (control, is_delivered) in [(before, false), (claim, true), (claim, false)] {
        let to = SessionCopy {
            client_id: client_id.clone(),
            incarnation: FIRST,
            delivery: Delivery { qos: QoS::AtMostOnce, retain: false },
            subscription_ids: Vec::new(),
        };
        let message = StoredMessage(MessageRef::new(batch("p", 1, 0, &message("m")), 0));
        let item = Item::Copies(DirectCopies { control, message, recipients: vec![to] });
        let source = Source { log: LogId::RETAINED, position: control, index: 0, part: 0 };
        let notice = Notice::Output { items: vec![(source, item)], milestone: None };
        let buffered = outbox.buffered();
        sender.send(node.control.address(), &notice.encode(), Box::new(drop));
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert_eq!(outbox.buffered() > buffered, is_delivered);
    }
}
