//! The output for some consecutive messages, by destination.
//!
//! Where a round ends depends on timing. Each *part* does not: it has one message, a source, and
//! recipients that are the same for every dispatcher of the log.

use std::collections::{BTreeMap, BTreeSet};

use sluice_cluster_control::{Address, Checkpoint};
use sluice_cluster_queues::{Copies, GroupCopy, Recipient, SessionCopy, Source, StoredMessage};
use sluice_cluster_services::{NewRecord, RecordNumber};
use sluice_mqtt::{Delivery, TopicFilter};
use sluice_routing::FEW_RECIPIENTS;
use sluice_storage::{LogOffset, MessageRef, QueueKey};

use super::context::Context;
use crate::notice::{Cause, DirectCopies, Dropped, Item};
use crate::past::Ruling;
use crate::record::Ticket;
use crate::split::split;
use crate::tables::{Match, Snapshot};

/// A round ends at this [`cost`], and the dispatcher lets other tasks run.
const MAX_COST: usize = 2048;
/// Upper bounds for the fixed fields of a record, a part, and a recipient.
const RECORD_BYTES: usize = 256;
const PART_BYTES: usize = 96;
const RECIPIENT_BYTES: usize = 20;
/// The [further copies](Snapshot::sessions) of a message are numbered from here. They depend on a
/// setting, which must not move other recipients to another part.
const FIRST_FURTHER_PART: u32 = 1 << 30;
/// The drops of a message are numbered from here, after its copies.
const FIRST_DROP_PART: u32 = 1 << 31;

/// A message that is about to be matched.
pub(super) struct Subject {
    pub(super) message: MessageRef,
    pub(super) source: Source,
    pub(super) control: LogOffset,
    /// The node that wrote the message, if any.
    pub(super) writer: Option<Address>,
    /// The record was stored before this dispatcher started, so another may have routed it.
    pub(super) may_repeat: bool,
}

#[derive(Default)]
pub(super) struct Round {
    pub(super) queued: BTreeMap<u32, Vec<Copies>>,
    pub(super) direct: BTreeMap<Address, Vec<(Source, Item)>>,
    pub(super) rulings: Vec<Ruling>,
    pub(super) sequel: Sequel,
    cost: usize,
}

/// What follows once the copies of a round, and of all earlier ones, are stored.
#[derive(Default)]
pub(super) struct Sequel {
    pub(super) forwards: Vec<NewRecord>,
    pub(super) queue_writes: Vec<(QueueWrite, RecordNumber)>,
    pub(super) receipts: Vec<(Ticket, FanOut)>,
    /// The forwards that the retained log's dispatcher has routed.
    pub(super) routed: Vec<Source>,
    pub(super) checkpoint: Option<PendingCheckpoint>,
}

pub(super) struct PendingCheckpoint {
    pub(super) checkpoint: Checkpoint,
    /// Some forwards may not be routed yet.
    pub(super) has_detours: bool,
}

/// Where the messages of a record have gone.
#[derive(Default)]
pub(super) struct FanOut {
    pub(super) copies: u64,
    /// The nodes that get copies through their downlinks.
    pub(super) nodes: BTreeSet<Address>,
    pub(super) queue_partitions: BTreeSet<u32>,
}

/// A record for a queue log.
#[derive(Clone, Copy)]
pub(super) struct QueueWrite {
    pub(super) partition: u32,
    pub(super) cost: usize,
}

/// Measures work in copies. A kibibyte counts as one more.
pub(super) fn cost(copies: usize, bytes: usize) -> usize {
    copies + bytes / 1024
}

impl Round {
    pub(super) fn cost(&self) -> usize {
        self.cost
    }

    pub(super) fn is_full(&self) -> bool {
        self.cost >= MAX_COST
    }

    pub(super) fn add_forward(&mut self, record: NewRecord) {
        self.cost += cost(1, record.value.len());
        self.sequel.forwards.push(record);
    }

    /// Leaves out a ruling that Kafka would refuse forever.
    pub(super) fn add_ruling(&mut self, node: &Context, ruling: Ruling) {
        if RECORD_BYTES + ruling.bytes() <= node.control.services().logs.max_record_bytes() {
            self.rulings.push(ruling);
        }
    }

    /// Adds the copies of a newly published message.
    pub(super) fn add_matches(
        &mut self,
        node: &Context,
        tables: Snapshot<'_>,
        subject: &Subject,
        fan_out: &mut FanOut,
    ) {
        let view = subject.message.view();
        let (sessions, further) =
            tables.sessions(&subject.message.batch().publisher().client_id, &view, |client| {
                node.subscriptions.wants_copy_per_identifier(client)
            });
        let groups = tables.groups(view.topic);
        let copies = sessions.len() + further.len() + groups.len();
        self.cost += cost(copies.max(1), view.bytes());
        let (mut ended, mut too_large) = self.add_copies(node, subject, sessions, groups, fan_out);
        if !further.is_empty() {
            let source = Source { part: FIRST_FURTHER_PART, ..subject.source };
            let subject = Subject { message: subject.message.clone(), source, ..*subject };
            let dropped = self.add_copies(node, &subject, further, Vec::new(), fan_out);
            (ended, too_large) = (ended + dropped.0, too_large + dropped.1);
        }
        // A retained message is not lost: it is stored for later subscribers.
        self.add_drops(
            node,
            subject,
            Cause::NoSubscribers,
            usize::from(copies == 0 && !view.retain),
        );
        self.add_drops(node, subject, Cause::SessionEnded, ended);
        self.add_drops(node, subject, Cause::TooLarge, too_large);
        fan_out.copies += copies as u64;
    }

    /// Returns the numbers of copies whose session has ended, and of those that fit into no record.
    fn add_copies(
        &mut self,
        node: &Context,
        subject: &Subject,
        sessions: Vec<Match<'_>>,
        groups: Vec<TopicFilter>,
        fan_out: &mut FanOut,
    ) -> (usize, usize) {
        let (view, copies) = (subject.message.view(), sessions.len() + groups.len());
        let mut queued = BTreeMap::<u32, Vec<Recipient>>::new();
        let mut direct = BTreeMap::<&str, Vec<SessionCopy>>::new();
        let (mut ended, mut too_large) = (0, 0);
        for found in sessions {
            let session = found.session;
            if found.is_queued() {
                let kind =
                    if session.is_application { Recipient::Application } else { Recipient::Device };
                queued.entry(found.queue_partition).or_default().push(kind(session_copy(found)));
            } else if let Some(name) = &session.node {
                direct.entry(name).or_default().push(session_copy(found));
            } else if !session.has_queue {
                ended += 1;
            } else if copies <= FEW_RECIPIENTS && !view.retain && !subject.may_repeat {
                node.subscriptions.samples().offline.note([view.topic]);
            }
        }
        let publisher = &subject.message.batch().publisher().client_id;
        for group in groups {
            let filter = node.control.spreads().target(&group, publisher, subject.control);
            let log = node.control.layout().queue_log_of_name(&filter);
            queued.entry(log.partition).or_default().push(Recipient::Group(GroupCopy {
                filter,
                policy: node.subscriptions.shared().policy(&group),
                delivery: Delivery { qos: view.qos, retain: view.retain },
            }));
        }
        for (partition, recipients) in queued {
            fan_out.queue_partitions.insert(partition);
            too_large += self.add_queued(node, subject, partition, recipients, true);
        }
        for (name, recipients) in direct {
            match node.control.address_of_node(name) {
                Some(address) => {
                    fan_out.nodes.insert(address);
                    too_large += self.add_direct(node, subject, address, recipients);
                }
                // The node may have delivered these before it stopped.
                None if subject.may_repeat => {}
                None => ended += recipients.len(),
            }
        }
        (ended, too_large)
    }

    /// Adds a retained message for a new subscription.
    pub(super) fn add_replayed(&mut self, node: &Context, subject: &Subject, recipient: Recipient) {
        let (Recipient::Device(copy) | Recipient::Application(copy)) = &recipient else { return };
        let log = node.control.layout().queue_log(&QueueKey::Device(copy.client_id.clone()));
        self.cost += cost(1, message_bytes(&subject.message));
        let too_large = self.add_queued(node, subject, log.partition, vec![recipient], false);
        self.add_drops(node, subject, Cause::TooLarge, too_large);
    }

    /// Add the drops of one message in the order of their causes.
    pub(super) fn add_drops(
        &mut self,
        node: &Context,
        subject: &Subject,
        cause: Cause,
        count: usize,
    ) {
        if count == 0 {
            return;
        }
        let writer = subject.writer.and_then(|writer| node.control.address_of(writer.run()));
        // Only the writer knows what it has counted already.
        let substitute = || (!subject.may_repeat).then(|| node.control.address());
        let Some(address) = writer.or_else(substitute) else { return };
        let dropped = Dropped {
            cause,
            publisher: subject.message.batch().publisher().client_id.as_str().into(),
            topic: subject.message.view().topic.into(),
            count: count as u64,
        };
        let source = Source { part: FIRST_DROP_PART + cause as u32, ..subject.source };
        self.direct.entry(address).or_default().push((source, Item::Dropped(dropped)));
    }

    /// Returns the number of copies that fit into no record.
    fn add_queued(
        &mut self,
        node: &Context,
        subject: &Subject,
        partition: u32,
        recipients: Vec<Recipient>,
        is_live: bool,
    ) -> usize {
        let parts = self.queued.entry(partition).or_default();
        add_parts(node, subject, recipients, recipient_bytes, |source, message, mut recipients| {
            for recipient in &mut recipients {
                if let Recipient::Device(copy) | Recipient::Application(copy) = recipient {
                    copy.subscription_ids.dedup();
                }
            }
            parts.push(Copies { source, message, is_live, recipients });
        })
    }

    /// Returns the number of copies that fit into no record.
    fn add_direct(
        &mut self,
        node: &Context,
        subject: &Subject,
        address: Address,
        recipients: Vec<SessionCopy>,
    ) -> usize {
        let items = self.direct.entry(address).or_default();
        add_parts(node, subject, recipients, copy_bytes, |source, message, mut recipients| {
            recipients.iter_mut().for_each(|copy| copy.subscription_ids.dedup());
            let copies = DirectCopies { control: subject.control, message, recipients };
            items.push((source, Item::Copies(copies)));
        })
    }
}

/// Leaves out a part that Kafka would refuse forever, and returns the number of its recipients.
/// This happens if the packet size limit was lowered after a message was stored.
fn add_parts<T>(
    node: &Context,
    subject: &Subject,
    recipients: Vec<T>,
    bytes_of: fn(&T) -> usize,
    mut add: impl FnMut(Source, StoredMessage, Vec<T>),
) -> usize {
    let max_bytes = node.control.services().logs.max_record_bytes() - RECORD_BYTES;
    let mut too_large = 0;
    for (part, recipients) in (subject.source.part..).zip(split(recipients, bytes_of)) {
        if part_bytes(&subject.message, &recipients, bytes_of) > max_bytes {
            too_large += recipients.len();
            continue;
        }
        add(Source { part, ..subject.source }, StoredMessage(subject.message.clone()), recipients);
    }
    too_large
}

fn session_copy(found: Match<'_>) -> SessionCopy {
    SessionCopy {
        client_id: found.client.clone(),
        incarnation: found.session.incarnation,
        delivery: found.delivery,
        subscription_ids: found.subscription_ids,
    }
}

// === upper bounds for encoded sizes ===

pub(super) fn queued_bytes(part: &Copies) -> usize {
    part_bytes(&part.message.0, &part.recipients, recipient_bytes)
}

pub(super) fn item_bytes((_, item): &(Source, Item)) -> usize {
    match item {
        Item::Copies(copies) => part_bytes(&copies.message.0, &copies.recipients, copy_bytes),
        Item::Dropped(dropped) => PART_BYTES + dropped.publisher.len() + dropped.topic.len(),
    }
}

fn part_bytes<T>(message: &MessageRef, recipients: &[T], bytes_of: fn(&T) -> usize) -> usize {
    PART_BYTES + message_bytes(message) + recipients.iter().map(bytes_of).sum::<usize>()
}

fn message_bytes(message: &MessageRef) -> usize {
    let [header, body] = message.batch().encoded_parts(message.index()..message.index() + 1);
    header.len() + body.len()
}

fn recipient_bytes(recipient: &Recipient) -> usize {
    match recipient {
        Recipient::Device(copy) | Recipient::Application(copy) => copy_bytes(copy),
        Recipient::Group(copy) => RECIPIENT_BYTES + copy.filter.len(),
        Recipient::RateLimited(client) => RECIPIENT_BYTES + client.as_str().len(),
    }
}

fn copy_bytes(copy: &SessionCopy) -> usize {
    RECIPIENT_BYTES + copy.client_id.as_str().len() + size_of_val(&*copy.subscription_ids)
}
