//! Lets a target publish in Sluice, on any node.

use std::sync::Arc;

use sluice_integrations::{
    BoxFuture, Decoder, LocalPublisher, Message, Outcome, Published, ReceivedMessage, StoreFuture,
};
use sluice_session::{
    AtLimit, Progress, RetainedMessages, ServerMessage, ServerPublisher, integration_client,
};
use sluice_storage::{Epoch, Incarnation, Publisher};

/// The messages have the integration's client ID, so they are not routed back to it.
pub(super) fn local_publisher(
    server: &Arc<ServerPublisher>,
    retained: &Arc<RetainedMessages>,
    decoder: Option<Arc<dyn Decoder>>,
    id: &str,
) -> LocalPublisher {
    let lookup = Arc::clone(server);
    let tenant_created_ms = Box::new(move |topic: &str| lookup.tenant_created_ms(topic));
    let server = Arc::clone(server);
    let (incarnation, epoch) = (Incarnation::NONE, Epoch::NONE);
    let publisher = Arc::new(Publisher { client_id: integration_client(id), incarnation, epoch });
    let publish = Box::new(move |messages| -> StoreFuture {
        let progress = server.publish_in_order(&publisher, to_server(messages), AtLimit::Reject);
        Box::pin(async { to_published(progress.await) })
    });
    let retained = Arc::clone(retained);
    let no_longer_retained = Box::new(move |all| no_longer_retained(Arc::clone(&retained), all));
    LocalPublisher {
        integration_id: id.to_owned(),
        publish,
        no_longer_retained,
        tenant_created_ms,
        decoder,
    }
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

pub(super) fn to_server(messages: Vec<ReceivedMessage>) -> Vec<ServerMessage> {
    let convert = |ReceivedMessage { topic, payload, qos, retain, expiry_s, properties }| {
        ServerMessage { topic, payload, qos, retain, expiry_s, properties }
    };
    messages.into_iter().map(convert).collect()
}

pub(super) fn to_published(Progress { outcomes, error }: Progress) -> Published {
    let outcomes = outcomes.into_iter().map(|outcome| match outcome {
        Ok(()) => Outcome::Delivered,
        Err(rejection) => Outcome::Rejected(rejection.text),
    });
    Published { outcomes: outcomes.collect(), error: error.map(|error| error.to_string()) }
}
