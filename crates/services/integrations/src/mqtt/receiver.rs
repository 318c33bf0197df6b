//! The inbound half of an MQTT bridge: receives messages from the other broker.
//!
//! The receiver has a persistent session, so the other broker keeps messages while Sluice is down.
//! It acknowledges a message when the [`Inbox`] has stored it.

use std::collections::HashSet;
use std::convert::Infallible;
use std::ops::ControlFlow;
use std::sync::Arc;

use sluice_mqtt::codec::{Ack, AckKind, Packet, Publish};
use sluice_mqtt::{PacketId, QoS, ReasonCode};
use sluice_telemetry::{Direction, DropReason, clock, record_dropped};
use tokio::sync::Mutex;

use super::connection::Connection;
use super::conversion::Converter;
use super::crossings::Crossings;
use super::echoes::Echoes;
use super::error::BridgeError;
use super::inbound::{Inbound, unchanged};
use super::notices::{Notices, Subject};
use super::overlaps::Copies;
use super::reader::{Incoming, Reader};
use super::remote::RemoteBroker;
use super::replacements::Replacements;
use super::replay::{Origin, Replay};
use super::retained::RetainedSync;
use super::subscriber::Subscriber;
use super::topics::Topics;
use crate::{CrossedValues, Inbox, Published, ReceivedMessage};

/// A replayed message that expires this much later than Sluice's has been published again.
const EXPIRY_TOLERANCE_S: u32 = 5;

pub(super) struct Receiver {
    client_id: String,
    topics: Arc<Topics>,
    converter: Arc<Converter>,
    inbound: Inbound,
    syncs_retained: bool,
    subscriber: Subscriber,
    notices: Arc<Notices>,
    echoes: Echoes,
    crossings: Crossings,
    previous: Mutex<PreviousConnection>,
}

#[derive(Default)]
struct PreviousConnection {
    /// The packet IDs of QoS 2 messages that were passed to the inbox, but whose PUBREL has not
    /// arrived. The other broker may send these messages again after a connection failure. The IDs
    /// are only in memory, so such a message is published twice if the integration restarts before
    /// its PUBREL arrives.
    unreleased: HashSet<PacketId>,
    /// Sluice could not keep up. Another replay would add to the other broker's queue each time.
    was_overloaded: bool,
    /// Another address may lead to another broker, whose packet IDs are unrelated.
    address: usize,
}

/// The message for the inbox, if there is one, or a dead letter with its reason.
type Converted = Result<Option<ReceivedMessage>, Box<(ReceivedMessage, String)>>;

/// The remaining work for a received packet: store its message, and then send the acknowledgement.
struct PendingAck {
    message: Converted,
    ack: Option<(AckKind, PacketId)>,
}

/// What the receiver knows about the messages of one connection.
struct Link<'a> {
    inbox: &'a dyn Inbox,
    values: Arc<CrossedValues>,
    replay: Replay,
    replacements: Replacements<'a>,
    copies: Copies,
}

impl Receiver {
    pub(super) fn new(
        broker: &Arc<RemoteBroker>,
        topics: &Arc<Topics>,
        converter: &Arc<Converter>,
        inbound: Inbound,
        sync: Option<Arc<RetainedSync>>,
        notices: &Arc<Notices>,
    ) -> Self {
        Self {
            client_id: broker.client_id().to_owned(),
            topics: Arc::clone(topics),
            converter: Arc::clone(converter),
            inbound,
            syncs_retained: sync.is_some(),
            subscriber: Subscriber::new(broker, topics, sync, notices),
            notices: Arc::clone(notices),
            echoes: Echoes::default(),
            crossings: Crossings::default(),
            previous: Mutex::default(),
        }
    }

    /// Subscribes on the other broker, and stores the received messages in the inbox, until the
    /// connection fails. Returns the reason.
    pub(super) async fn run(
        &self,
        mut reader: Reader,
        inbox: &dyn Inbox,
        removed_filters: &[String],
    ) -> String {
        let connection = Arc::clone(reader.connection());
        let mut previous = self.previous.lock().await;
        if !connection.terms().session_present || previous.address != reader.address {
            *previous = PreviousConnection { address: reader.address, ..Default::default() };
        }
        let link = Link {
            inbox,
            values: inbox.crossed_values(),
            replay: Replay::default(),
            replacements: Replacements::new(&self.client_id, &self.notices),
            copies: Copies::default(),
        };
        let (replay, values) = (&link.replay, &*link.values);
        values.set_address(reader.address);
        let may_replay = !previous.was_overloaded;
        // Only the reading side ends this function, so that it can finish storing its messages.
        let subscribe = async {
            if let Err(error) =
                self.subscribe(&connection, &link, removed_filters, may_replay).await
            {
                connection.fail(error);
            }
            std::future::pending().await
        };
        let read = self.read(&mut reader, &link, &mut previous.unreleased);
        let Err(error) = tokio::select! {
            biased;
            never = subscribe => never,
            ended = read => ended,
        };
        previous.was_overloaded = matches!(error, BridgeError::NotStored(_));
        if previous.was_overloaded {
            values.forget_all();
        } else if !replay.is_drained() {
            // The next connection would take the rest of a full queue for a short one.
            values.forget_replaced();
        }
        connection.fail(error.clone());
        self.subscriber.explain(&error)
    }

    async fn subscribe(
        &self,
        connection: &Connection,
        link: &Link<'_>,
        removed_filters: &[String],
        may_replay: bool,
    ) -> Result<(), BridgeError> {
        let (subscriber, inbox, replay) = (&self.subscriber, link.inbox, &link.replay);
        let started_ms = clock::wall_ms();
        subscriber.start(connection, inbox, replay, &link.values, may_replay).await?;
        let finish = async {
            subscriber
                .finish(connection, inbox, removed_filters, replay, started_ms, may_replay)
                .await?;
            link.replacements.end();
            Ok::<(), BridgeError>(())
        };
        tokio::try_join!(subscriber.keep_marker(connection, &link.values), finish)?;
        Ok(())
    }

    async fn read(
        &self,
        reader: &mut Reader,
        link: &Link<'_>,
        saved_ids: &mut HashSet<PacketId>,
    ) -> Result<Infallible, BridgeError> {
        let inbox = link.inbox;
        loop {
            // Move the IDs out of `self` until the messages from this read are stored. Cancelling
            // this future then forgets the IDs, which can cause duplicates. Keeping them could lose
            // a message: if it was not stored, its repeat would be ignored as a duplicate.
            let mut unreleased = std::mem::take(saved_ids);
            let (mut messages, mut rejected, mut pending) = (Vec::new(), Vec::new(), Vec::new());
            let mut is_behind = false;
            let decoded = reader.handle_buffered(|packet| {
                if let Incoming::Publish(publish) = &packet
                    && self.echoed_topic(publish).is_some_and(|it| self.crossings.is_behind(&it))
                {
                    is_behind = true;
                    return ControlFlow::Break(());
                }
                let PendingAck { message, ack } =
                    self.handle(packet, &mut unreleased, link, &messages);
                let has_message = matches!(message, Ok(Some(_)));
                match message {
                    Ok(message) => messages.extend(message),
                    Err(letter) => rejected.push(*letter),
                }
                pending.extend(ack.map(|ack| (ack, has_message, messages.len())));
                ControlFlow::Continue(())
            });
            if !rejected.is_empty() {
                inbox.reject(rejected).await.map_err(BridgeError::NotStored)?;
            }
            let may_cross = |it: &&ReceivedMessage| it.retain && self.is_synced(&it.topic);
            messages.iter().filter(may_cross).for_each(|it| self.crossings.record(it));
            // After an error, the connection ends, and the other broker sends the unstored messages
            // again. They must not count as duplicates then.
            let Published { outcomes, error } = inbox.publish(messages).await;
            let result = error.map_or(decoded, |reason| Err(BridgeError::NotStored(reason)));
            let mut acks = Vec::new();
            for ((kind, id), has_message, messages_so_far) in pending {
                // Acknowledgements must be in the order of the messages (MQTT-4.6.0-2), so none may
                // follow a message that the inbox has failed to store.
                if messages_so_far <= outcomes.len() {
                    acks.push(Packet::Ack(kind, Ack::new(id, ReasonCode::Success)));
                } else if has_message && kind == AckKind::Pubrec {
                    unreleased.remove(&id);
                }
            }
            *saved_ids = unreleased;
            // Acknowledge even after an error. Otherwise, the other broker would repeat the stored
            // messages on every connection. The repeats would use up Sluice's throughput quota each
            // time, so the messages after them would never be stored.
            let written = reader.connection().write(&acks).await;
            result.and(written)?;
            if is_behind {
                self.crossings.catch_up(inbox).await;
            } else {
                reader.read().await?;
            }
        }
    }

    fn handle(
        &self,
        packet: Incoming<'_>,
        unreleased: &mut HashSet<PacketId>,
        link: &Link<'_>,
        unstored: &[ReceivedMessage],
    ) -> PendingAck {
        let (message, ack) = match packet {
            Incoming::Publish(publish) => {
                let origin = link.replay.record(&publish);
                let is_copy = link.copies.is_needless(&publish) && origin == Origin::Live;
                let qos_2_id = publish.packet_id.filter(|_| publish.qos == QoS::ExactlyOnce);
                let is_duplicate = is_copy
                    || origin == Origin::Repeat
                    || qos_2_id.is_some_and(|id| unreleased.contains(&id));
                let message = match (is_duplicate, publish.retain) {
                    (true, _) => Ok(None),
                    (false, true) => self.convert_retained(&publish, origin, link, unstored),
                    (false, false) => self.convert(&publish, link.inbox, unstored),
                };
                unreleased.extend(qos_2_id);
                (message, publish.packet_id.map(|id| (ack_of(publish.qos), id)))
            }
            Incoming::TooLarge { topic, qos, packet_id } => {
                // Acknowledge the message, or the other broker would resend it forever.
                self.count_dropped(DropReason::PacketTooLarge, topic);
                (Ok(None), packet_id.map(|id| (ack_of(qos), id)))
            }
            Incoming::Pubrel(id) => {
                unreleased.remove(&id);
                (Ok(None), Some((AckKind::Pubcomp, id)))
            }
            Incoming::Suback(id, codes) => {
                link.replay.record_suback(id, &codes);
                (Ok(None), None)
            }
        };
        PendingAck { message, ack }
    }

    /// Like [`Self::convert`], but leaves out a replayed message that Sluice has, or has replaced.
    fn convert_retained(
        &self,
        publish: &Publish<'_>,
        origin: Origin,
        link: &Link<'_>,
        unstored: &[ReceivedMessage],
    ) -> Converted {
        let is_syncing = !link.replacements.has_ended();
        let is_rolled_back = origin == Origin::PromptReplay
            && link.values.detect_old(publish.topic, publish.payload, publish.qos);
        if (self.record_retained(publish) && is_syncing) || is_rolled_back {
            self.correct(publish, link);
            return Ok(None);
        }
        let was_last = link.values.record(publish.topic, publish.payload);
        let message = self.convert(publish, link.inbox, unstored);
        let is_replayed = origin != Origin::Live;
        match message.as_ref().ok().and_then(Option::as_ref) {
            Some(new) if new.retain && is_replayed => {
                if self.is_known(new, was_last, link.inbox) {
                    self.correct_if_changed_here(publish, link);
                    return Ok(None);
                }
                if self.topics.state() != Some(new.topic.as_str()) {
                    link.replacements.check(link.inbox, new);
                }
            }
            None if is_syncing && self.converter.has_looped_back(publish) => {
                self.correct_if_changed_here(publish, link);
            }
            // Sluice retains nothing with which the message could be compared.
            Some(_) | None if is_replayed && was_last => return Ok(None),
            Some(_) | None => {}
        }
        message
    }

    /// Whether Sluice retains this replayed message, or one that has followed it. `was_last` says
    /// that the message has crossed the bridge before.
    fn is_known(&self, new: &ReceivedMessage, was_last: bool, inbox: &dyn Inbox) -> bool {
        let Some(current) = inbox.retained(&new.topic) else { return false };
        let expiries = new.expiry_s.zip(current.message.remaining_expiry_s(clock::wall_ms()));
        let lasts_longer = |(new, old): (u32, u32)| new > old.saturating_add(EXPIRY_TOLERANCE_S);
        if current.message.payload == new.payload {
            return !expiries.is_some_and(lasts_longer);
        }
        // On a mirrored topic, a received message that differs has crossed one of the bridge.
        was_last && (!current.is_received || self.topics.source(&new.topic).is_none())
    }

    /// Makes the bridge replace this old message with Sluice's value or deletion.
    fn correct(&self, publish: &Publish<'_>, link: &Link<'_>) {
        let Some(topic) = self.local_topic(publish).filter(|it| self.is_synced(it)) else { return };
        match link.inbox.retained(&topic) {
            Some(current) if current.message.payload != publish.payload => {
                link.replay.mark_outdated(publish.topic);
            }
            None if link.values.is_deleted(publish.topic) => {
                link.replay.mark_revived(publish.topic, topic);
            }
            Some(_) | None => {}
        }
    }

    /// Unlike a received message, one that was published in Sluice is known to be newer.
    fn correct_if_changed_here(&self, publish: &Publish<'_>, link: &Link<'_>) {
        let current = self.local_topic(publish).and_then(|topic| link.inbox.retained(&topic));
        if current.is_some_and(|it| !it.is_received && it.message.payload != publish.payload) {
            link.replay.mark_outdated(publish.topic);
        }
    }

    fn local_topic(&self, publish: &Publish<'_>) -> Option<String> {
        self.topics.for_receiving(publish.topic)?.apply(publish.topic).ok()
    }

    /// Converts a PUBLISH into a message for the inbox. Returns `None` if the message has already
    /// crossed this bridge, is skipped or dropped, or matches only filters that have been removed
    /// from the settings.
    fn convert(
        &self,
        publish: &Publish<'_>,
        inbox: &dyn Inbox,
        unstored: &[ReceivedMessage],
    ) -> Converted {
        let Some(rename) = self.topics.for_receiving(publish.topic) else { return Ok(None) };
        let converted = if self.converter.has_looped_back(publish) {
            let topic = self.echoed_topic(publish);
            Ok(topic
                .filter(|topic| self.crossings.has_crossed(inbox, unstored, topic, publish.payload))
                .map(|topic| unchanged(publish, topic)))
        } else {
            self.inbound.convert(publish, rename)
        };
        match converted {
            Ok(message) => Ok(message.map(|message| self.converter.mark_received(message))),
            Err(reason) if self.topics.reshapes_received() => {
                Err(Box::new((unchanged(publish, publish.topic.to_owned()), reason)))
            }
            Err(reason) => {
                let topic = publish.topic;
                self.count_dropped(DropReason::InvalidBridgeTopic, topic);
                let notice = format!("dropped a message received on {topic:.200}: {reason:.300}");
                self.notices.set(Subject::Conversion, Some(notice));
                Ok(None)
            }
        }
    }

    /// Whether both brokers must retain the same message for this topic of Sluice.
    fn is_synced(&self, topic: &str) -> bool {
        self.syncs_retained && self.topics.is_two_way(topic)
    }

    /// Sluice's topic, if this is the echo of a retained message that can have crossed another.
    fn echoed_topic(&self, publish: &Publish<'_>) -> Option<String> {
        if !publish.retain || !self.converter.has_looped_back(publish) {
            return None;
        }
        self.local_topic(publish).filter(|topic| self.is_synced(topic))
    }

    /// Converts a dead letter with today's settings.
    pub(super) fn convert_again(
        &self,
        letter: &ReceivedMessage,
    ) -> Result<Option<ReceivedMessage>, String> {
        let rename = self.topics.for_receiving(&letter.topic);
        let rename = rename.ok_or("the bridge no longer receives this topic")?;
        let publish = Publish {
            dup: false,
            qos: letter.qos,
            retain: letter.retain,
            topic: &letter.topic,
            packet_id: None,
            topic_alias: None,
            expiry_s: letter.expiry_s,
            subscription_ids: Vec::new(),
            properties: letter.properties.as_slice().into(),
            payload: &letter.payload,
        };
        Ok(self.inbound.convert(&publish, rename)?.map(|it| self.converter.mark_received(it)))
    }

    /// Returns whether this is one of the bridge's own retained messages, and known to be old.
    fn record_retained(&self, publish: &Publish<'_>) -> bool {
        if !self.converter.has_looped_back(publish) {
            self.echoes.record_other(publish);
            return false;
        }
        self.converter.own_id(publish).is_some_and(|id| self.echoes.record_own(publish, id))
    }

    fn count_dropped(&self, reason: DropReason, topic: &str) {
        record_dropped(reason, Direction::Inbound, &self.client_id, topic, 1);
    }
}

fn ack_of(qos: QoS) -> AckKind {
    if qos == QoS::ExactlyOnce { AckKind::Pubrec } else { AckKind::Puback }
}
