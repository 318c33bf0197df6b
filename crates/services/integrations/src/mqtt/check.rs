//! The connection test of a bridge.

use std::sync::Arc;
use std::time::Duration;

use sluice_mqtt::codec::Connect;
use sluice_mqtt::{ReasonCode, RetainHandling};
use tokio::time::timeout;

use super::error::BridgeError;
use super::reader::Reader;
use super::remote::{CLIENT_ID, HOST, RemoteBroker, SINGLE_CONNECTION, VERSION};
use super::service::Service;
use super::subscriber;
use super::topics::Route;
use crate::{FieldError, credentials};

/// Shorter than the caller's limit for the whole test, so that the error can name the setting.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(10);

/// Prefers a client ID of its own, because the bridge's ID takes over the connection of a running
/// bridge. But many brokers tie the credentials to one ID.
pub(super) async fn check(broker: &RemoteBroker, received: &[Route]) -> Result<(), FieldError> {
    let own = broker.sending_connect();
    // If the broker uses the user name as the client ID, any clean session ends the bridge's.
    let endangers_session = !own.clean_start && own.username.is_some();
    if broker.service() != Service::AzureIotHub && !endangers_session {
        match broker.connect(&broker.clean_connect("-check")).await {
            Ok(reader) => return check_subscriptions(broker, reader, received).await,
            Err(BridgeError::Refused { .. }) => {}
            Err(error) if error.is_unexplained_close() => {}
            Err(error) => return Err(field_error(&error)),
        }
    }
    // These may be the bridge's persistent sessions, so their subscriptions must not change.
    log_in(broker, &own).await.map_err(|error| field_error(&error))?;
    if received.is_empty() || broker.shares_connection() {
        return Ok(());
    }
    log_in(broker, &broker.receiving_connect()).await.map_err(|error| FieldError {
        field: SINGLE_CONNECTION.into(),
        reason: format!("{error}; set this to true to receive without a second client ID"),
    })
}

async fn log_in(broker: &RemoteBroker, connect: &Connect) -> Result<(), BridgeError> {
    let reader = broker.connect(connect).await?;
    reader.connection().disconnect().await;
    Ok(())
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
        let request =
            subscriber::request(&connection, &routes, broker.max_qos(), RetainHandling::DoNotSend);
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
        Some(ReasonCode::ServerUnavailable) | None => HOST,
        Some(_) => credentials::CREDENTIALS,
    };
    FieldError { field: field.into(), reason: error.to_string() }
}
