//! The connection test of a bridge.

use std::sync::Arc;
use std::time::Duration;

use sluice_mqtt::codec::{Disconnect, Packet};
use sluice_mqtt::{ReasonCode, RetainHandling};
use tokio::time::timeout;

use super::error::BridgeError;
use super::reader::Reader;
use super::remote::{CLIENT_ID, HOST, RemoteBroker, SINGLE_CONNECTION, VERSION};
use super::service::Service;
use super::subscriber;
use super::topics::{Route, Topics};
use crate::{FieldError, credentials};

/// Shorter than the caller's limit for the whole test, so that the error can name the setting.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(10);
/// A broker need not close the connection after a DISCONNECT.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Prefers a client ID of its own, because the bridge's ID takes over the connection of a running
/// bridge. But many brokers tie the credentials to one ID.
pub(super) async fn check(broker: &RemoteBroker, topics: &Topics) -> Result<(), FieldError> {
    let (own, received) = (broker.sending_connect(), topics.received());
    let has_receiver = !received.is_empty() && !broker.shares_connection();
    // Some brokers accept either session, but not both at the same time.
    let needs_both = has_receiver && !topics.sent_filters().is_empty();
    // If the broker uses the user name as the client ID, any clean session ends the bridge's.
    let endangers_session = !own.clean_start && own.username.is_some();
    if broker.service() != Service::AzureIotHub && !endangers_session {
        let mut second = None;
        let checked = async {
            if needs_both {
                second = Some(broker.connect(&broker.clean_connect("-check2")).await?);
            }
            let reader = broker.connect(&broker.clean_connect("-check")).await?;
            Ok(check_subscriptions(broker, reader, received).await)
        };
        let checked = checked.await;
        log_out(second).await;
        match checked {
            Ok(result) => return result,
            Err(BridgeError::Refused { .. }) => {}
            Err(error) if error.is_unexplained_close() => {}
            Err(error) => return Err(field_error(&error)),
        }
    }
    // These may be the bridge's persistent sessions, so their subscriptions must not change.
    let mut sender = Some(broker.connect(&own).await.map_err(|error| field_error(&error))?);
    log_out(sender.take_if(|_| !needs_both)).await;
    if !has_receiver {
        return Ok(());
    }
    let receiver = broker.connect(&broker.receiving_connect()).await;
    log_out(sender).await;
    let receiver = receiver.map_err(|error| FieldError {
        field: SINGLE_CONNECTION.into(),
        reason: format!("{error}; set this to true to receive without a second client ID"),
    })?;
    log_out(Some(receiver)).await;
    Ok(())
}

/// Waits until the broker has closed the connection, because it may count it until then.
async fn log_out(reader: Option<Reader>) {
    let Some(reader) = reader else { return };
    let disconnect = Packet::Disconnect(Disconnect::new(ReasonCode::Success));
    if reader.connection().write(&[disconnect]).await.is_ok() {
        timeout(CLOSE_TIMEOUT, reader.read_responses()).await.ok();
    }
}

async fn check_subscriptions(
    broker: &RemoteBroker,
    reader: Reader,
    received: &[Route],
) -> Result<(), FieldError> {
    // Skip shared subscriptions, because the test would take messages from their other members.
    let routes: Vec<_> = received.iter().filter(|route| !route.filter.is_shared()).collect();
    let connection = Arc::clone(reader.connection());
    let subscribe = async {
        let request = subscriber::request(
            &connection,
            &routes,
            broker.max_qos(),
            RetainHandling::DoNotSend,
            None,
        );
        let refused = timeout(SUBSCRIBE_TIMEOUT, request).await;
        connection.disconnect().await;
        refused.unwrap_or(Err(BridgeError::Timeout))
    };
    let (refused, ()) = tokio::join!(subscribe, reader.read_responses());
    let failure = match refused {
        Ok(refused) => refused.first().map(|refusal| (refusal.route, refusal.error())),
        Err(error) => routes.iter().max_by_key(|route| route.qos).map(|route| (*route, error)),
    };
    failure.map_or(Ok(()), |(route, error)| {
        Err(FieldError { field: route.field.into(), reason: broker.explain(&error, route.qos) })
    })
}

fn field_error(error: &BridgeError) -> FieldError {
    if let BridgeError::Connect(error) = error {
        return credentials::connect_error(HOST, error);
    }
    let refusal = if let BridgeError::Refused { reason, .. } = error { Some(reason) } else { None };
    let field = match refusal {
        Some(ReasonCode::UnsupportedProtocolVersion) => VERSION,
        Some(ReasonCode::ClientIdentifierNotValid) => CLIENT_ID,
        None if matches!(error, BridgeError::ClosedAtVersion5(_)) => VERSION,
        Some(ReasonCode::ServerUnavailable) | None => HOST,
        Some(_) => credentials::CREDENTIALS,
    };
    FieldError { field: field.into(), reason: error.to_string() }
}
