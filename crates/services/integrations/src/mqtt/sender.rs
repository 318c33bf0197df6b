//! The outbound half of an MQTT bridge: owns the connection for sending, replaces it when it fails,
//! and finds the messages that made it fail.

use std::slice;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use sluice_mqtt::codec::{Connect, Will};
use sluice_telemetry::clock;
use tokio::sync::{Mutex, MutexGuard, Notify};

use super::connection::Connection;
use super::conversion::{Publication, Unsent};
use super::error::BridgeError;
use super::pacer::Pacer;
use super::reader::Reader;
use super::remote::RemoteBroker;
use super::service::CLOUD_MESSAGES_PER_SECOND;
use super::session::BridgeSession;
use super::topics::Topics;
use crate::config_reader::ConfigReader;
use crate::{CrossedValues, IsStopped, Outcome};

/// A bridge that connects at its first attempt counts as connected since this much earlier, so that
/// a start or a change of its settings outdates no message.
const START_ALLOWANCE_MS: u64 = 5000;

pub(super) struct Sender {
    broker: Arc<RemoteBroker>,
    will: Option<Will>,
    state: Mutex<State>,
    /// A paused integration can still send examples and dead letters. It then has no Will, and no
    /// receiver that would read a shared connection.
    is_running: AtomicBool,
    /// The reader of a shared connection, until the receiver takes it.
    new_reader: parking_lot::Mutex<Option<Reader>>,
    has_new_reader: Notify,
    /// With MQTT 3.x, the receiver does not see the values that the bridge sends to its topics.
    values: parking_lot::Mutex<Option<(Arc<CrossedValues>, Arc<Topics>)>>,
}

struct State {
    /// It is taken out of the `Option` while it is in use, so that a cancelled delivery closes the
    /// connection instead of leaving it in an unknown state.
    session: Option<BridgeSession>,
    connections: u64,
    start_allowance_ms: u64,
    pacer: Pacer,
}

/// The exclusive right to send.
pub(super) struct LockedSender<'a> {
    sender: &'a Sender,
    state: MutexGuard<'a, State>,
}

impl Sender {
    pub(super) fn read(
        settings: &mut ConfigReader<'_>,
        broker: &Arc<RemoteBroker>,
        will: Option<Will>,
    ) -> Self {
        let rate = if broker.service().is_strict() { CLOUD_MESSAGES_PER_SECOND } else { 0 };
        let rate = settings.number("clientConfiguration.maxMessagesPerSecond", rate, 0..=1_000_000);
        Self {
            broker: Arc::clone(broker),
            will,
            state: Mutex::new(State {
                session: None,
                connections: 0,
                start_allowance_ms: START_ALLOWANCE_MS,
                pacer: Pacer::new(rate as u32)
                    .with_retain_interval(broker.service().retain_interval()),
            }),
            is_running: AtomicBool::new(false),
            new_reader: parking_lot::Mutex::default(),
            has_new_reader: Notify::new(),
            values: parking_lot::Mutex::default(),
        }
    }

    pub(super) fn set_running(&self, is_running: bool) {
        self.is_running.store(is_running, Ordering::Relaxed);
    }

    pub(super) fn record_values_in(&self, values: Arc<CrossedValues>, topics: &Arc<Topics>) {
        *self.values.lock() = Some((values, Arc::clone(topics)));
    }

    fn record_values(&self, messages: &[&Publication], outcomes: &[Option<Outcome>]) {
        let Some((values, topics)) = self.values.lock().clone() else { return };
        for (message, outcome) in messages.iter().zip(outcomes) {
            if message.retain
                && matches!(outcome, Some(Outcome::Delivered))
                && topics.for_receiving(&message.topic).is_some()
            {
                values.record(&message.topic, &message.payload);
            }
        }
    }

    pub(super) async fn lock(&self) -> LockedSender<'_> {
        LockedSender { sender: self, state: self.state.lock().await }
    }

    /// Returns the reader of a new shared connection. Opens one, unless a delivery does so first.
    pub(super) async fn shared_reader(&self) -> Result<Reader, BridgeError> {
        loop {
            if let Some(reader) = self.new_reader.lock().take() {
                return Ok(reader);
            }
            // A delivery holds the lock until it has its acknowledgements, which need the reader.
            let mut locked = tokio::select! {
                () = self.has_new_reader.notified() => continue,
                locked = self.lock() => locked,
            };
            if self.new_reader.lock().is_none() {
                locked.state.session = Some(locked.open().await?);
            }
        }
    }
}

impl LockedSender<'_> {
    pub(super) fn pacer(&self) -> &Pacer {
        &self.state.pacer
    }

    /// When the current connection began, if there is one.
    pub(super) fn connected_since_ms(&self) -> Option<u64> {
        let session = self.state.session.as_ref()?;
        session.connection().is_open().then(|| session.since_ms())
    }

    /// Returns the current connection, or else a new one, and how many were opened so far.
    pub(super) async fn connection(&mut self) -> Result<(Arc<Connection>, u64), BridgeError> {
        let session = match self.take_session() {
            Some(session) => session,
            None => self.open().await?,
        };
        let connection = Arc::clone(self.state.session.insert(session).connection());
        Ok((connection, self.state.connections))
    }

    /// Sends messages. Returns the outcome of each, and the last error, if any.
    pub(super) async fn send(
        &mut self,
        messages: &[&Publication],
        is_stopped: IsStopped<'_>,
    ) -> (Vec<Option<Outcome>>, Option<BridgeError>) {
        let mut outcomes = vec![None; messages.len()];
        let mut last_error = self.publish(messages, &mut outcomes, is_stopped).await.err();
        if matches!(last_error, Some(BridgeError::ClosedByMessage(_))) {
            unconfirm_later_messages(messages, &mut outcomes);
            // Send the unconfirmed messages one at a time, to find those that end the connection.
            for (message, outcome) in messages.iter().zip(&mut outcomes) {
                if outcome.is_some() || is_stopped() {
                    continue;
                }
                match self.publish(&[*message], slice::from_mut(outcome), is_stopped).await {
                    Ok(()) => {}
                    Err(BridgeError::ClosedByMessage(reason)) => {
                        *outcome = Some(Outcome::Rejected(reason.into()));
                    }
                    Err(error) => {
                        if !last_error.insert(error).keeps_connection() {
                            break;
                        }
                    }
                }
            }
        }
        unconfirm_later_messages(messages, &mut outcomes);
        self.sender.record_values(messages, &outcomes);
        (outcomes, last_error)
    }

    /// Publishes on the current connection, or on a new one.
    async fn publish(
        &mut self,
        messages: &[&Publication],
        outcomes: &mut [Option<Outcome>],
        is_stopped: IsStopped<'_>,
    ) -> Result<(), BridgeError> {
        if let Some(session) = self.take_session() {
            match self.publish_on(session, messages, outcomes, is_stopped).await {
                // The broker may have closed an unused connection. The messages are sent again on a
                // new one.
                Err(
                    BridgeError::Io(_) | BridgeError::Closed(_) | BridgeError::ClosedAmbiguously(_),
                ) => unconfirm_later_messages(messages, outcomes),
                result => return result,
            }
        }
        let session = self.open().await.map_err(|error| match error.is_unexplained_close() {
            true => BridgeError::NoConnack(Box::new(error)),
            false => error,
        })?;
        if messages.iter().any(|message| message.suspected_fault().is_some()) {
            // Ping first: if the other broker closes the connection before any message is sent,
            // the possibly malformed message is not the cause and must not be rejected.
            session.connection().ping().await.map_err(|error| match error {
                BridgeError::ClosedByMessage(reason) => BridgeError::ClosedAmbiguously(reason),
                other => other,
            })?;
        }
        let result = self.publish_on(session, messages, outcomes, is_stopped).await;
        // Look for an unconfirmed message that the broker may treat as malformed.
        if result.as_ref().is_err_and(BridgeError::is_unexplained_close) {
            for (message, outcome) in messages.iter().zip(outcomes) {
                if outcome.is_none()
                    && let Some(reason) = message.suspected_fault()
                {
                    return Err(BridgeError::ClosedByMessage(reason));
                }
            }
        }
        result
    }

    async fn publish_on(
        &mut self,
        mut session: BridgeSession,
        messages: &[&Publication],
        outcomes: &mut [Option<Outcome>],
        is_stopped: IsStopped<'_>,
    ) -> Result<(), BridgeError> {
        let result = session.publish(messages, outcomes, &mut self.state.pacer, is_stopped).await;
        match &result {
            Err(error) if !error.keeps_connection() => session.connection().fail(error.clone()),
            Ok(()) | Err(_) => self.state.session = Some(session),
        }
        result
    }

    fn take_session(&mut self) -> Option<BridgeSession> {
        self.state.session.take().filter(|session| session.connection().is_open())
    }

    async fn open(&mut self) -> Result<BridgeSession, BridgeError> {
        let Sender { broker, will, is_running, new_reader, has_new_reader, .. } = self.sender;
        let is_running = is_running.load(Ordering::Relaxed);
        let will = will.clone().filter(|_| is_running);
        let since_ms =
            clock::wall_ms().saturating_sub(std::mem::take(&mut self.state.start_allowance_ms));
        let reader = broker.connect(&Connect { will, ..broker.sending_connect() }).await?;
        let session = BridgeSession::new(reader.connection(), since_ms);
        self.state.connections += 1;
        if is_running && broker.shares_connection() {
            *new_reader.lock() = Some(reader);
            has_new_reader.notify_one();
        } else {
            reader.read_responses_in_background();
        }
        Ok(session)
    }
}

/// Clears the outcome of each delivered message that follows an unconfirmed message with the same
/// topic or publisher, so that both are sent again. Otherwise, the other broker would receive the
/// older message last.
fn unconfirm_later_messages(messages: &[&Publication], outcomes: &mut [Option<Outcome>]) {
    let mut unsent = Unsent::default();
    for (message, outcome) in messages.iter().zip(outcomes) {
        if matches!(outcome, None | Some(Outcome::Delivered))
            && unsent.includes(message, outcome.is_none())
        {
            *outcome = None;
        }
    }
}
