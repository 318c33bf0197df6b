//! Lets a target publish in Sluice, on any node.

use std::sync::Arc;

use sluice_integrations::{
    BoxFuture, LocalPublisher, Message, NotPublished, ReceivedMessage, StoreFuture,
};
use sluice_session::{
    PublishError, RetainedMessages, ServerMessage, ServerPublisher, integration_client,
};
use sluice_storage::{Epoch, Incarnation, Publisher};
use sluice_telemetry::DropReason;

/// The messages have the integration's client ID, so they are not routed back to it.
pub(super) fn local_publisher(
    server: &Arc<ServerPublisher>,
    retained: &Arc<RetainedMessages>,
    id: &str,
) -> LocalPublisher {
    let server = Arc::clone(server);
    let (incarnation, epoch) = (Incarnation::NONE, Epoch::NONE);
    let publisher = Arc::new(Publisher { client_id: integration_client(id), incarnation, epoch });
    let publish = Box::new(move |message| publish(&server, &publisher, message));
    let retained = Arc::clone(retained);
    let no_longer_retained = Box::new(move |all| no_longer_retained(Arc::clone(&retained), all));
    LocalPublisher { integration_id: id.to_owned(), publish, no_longer_retained }
}

fn no_longer_retained(
    retained: Arc<RetainedMessages>,
    mut messages: Vec<Message>,
) -> BoxFuture<'static, Vec<Message>> {
    Box::pin(async move {
        retained.wait_until_visible().await;
        messages.retain(|message| {
            retained.get(&message.topic).is_none_or(|current| {
                // An older one means that the table still lags.
                let at_ms = current.batch().received_at_ms();
                at_ms > message.received_ms
                    || (at_ms == message.received_ms && message.payload != current.view().payload)
            })
        });
        messages
    })
}

fn publish(
    server: &Arc<ServerPublisher>,
    publisher: &Arc<Publisher>,
    message: ReceivedMessage,
) -> Result<StoreFuture, NotPublished> {
    let ReceivedMessage { topic, payload, qos, retain, expiry_s, properties } = message;
    let message = ServerMessage { topic, payload, qos, retain, expiry_s, properties };
    if let Some(reason) = server.permanent_refusal(&publisher.client_id, &message) {
        let text = match reason == DropReason::PacketTooLarge {
            true => "the message is too large",
            false => "the message has more recipients than the throughput quota allows",
        };
        return Err(NotPublished::Never(text.into()));
    }
    let stored = server.append(Arc::clone(publisher), &message).map_err(|error| {
        match matches!(error, PublishError::QuotaExceeded | PublishError::NotConfirmed) {
            true => NotPublished::NotNow(error.to_string()),
            false => NotPublished::Never(error.to_string()),
        }
    })?;
    let server = Arc::clone(server);
    Ok(Box::pin(async move {
        stored.await.map_err(|error| error.to_string())?;
        server.wait_for_routing().await;
        Ok(())
    }))
}
