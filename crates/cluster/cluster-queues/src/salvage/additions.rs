//! The messages that a record of the queue log adds, whatever the state before it.

use sluice_mqtt::Delivery;
use sluice_storage::{GroupId, Incarnation, MessageRef, QueueKey, QueuedMessage, StorageError};

use crate::application::ApplicationOp;
use crate::codec::{self, decode_message, take};
use crate::device::{Change, Request};
use crate::group::GroupOp;
use crate::partition::Upkeep;
use crate::payloads::PayloadInfo;
use crate::record::{Content, Copies, Header, Part, Recipient, SessionCopy, Source};

pub(super) struct Addition {
    /// Every group counts as a DEVICE group here.
    pub queue: QueueKey,
    /// [`Incarnation::NONE`] for a group.
    pub session: Incarnation,
    pub message: QueuedMessage,
}

pub fn check_record(value: &[u8]) -> Result<(), StorageError> {
    additions(value, |_| false).map(drop)
}

/// An empty value is a deletion.
pub fn check_payload(value: &[u8]) -> Result<(), StorageError> {
    if value.is_empty() { Ok(()) } else { decode_message(value).map(drop) }
}

/// `is_new` tells which copies are no repeats.
pub(super) fn additions(
    record: &[u8],
    mut is_new: impl FnMut(Source) -> bool,
) -> Result<Vec<Addition>, StorageError> {
    let (header, mut body) = codec::decode::<Header>(record)?;
    let (body, mut added) = (&mut body, Vec::new());
    while !body.is_empty() {
        if header.content == Content::Copies {
            let Copies { source, message, recipients, .. } = take(body)?;
            if is_new(source) {
                let ttl_ms = header.limits.ttl_ms;
                added.extend(recipients.into_iter().filter_map(|to| copy(to, &message.0, ttl_ms)));
            }
            continue;
        }
        match take::<(Part, u64)>(body)?.0 {
            Part::Partition => _ = take::<Upkeep>(body)?,
            Part::Groups => _ = take::<GroupOp>(body)?,
            Part::Devices => added.extend(filling(take(body)?)),
            Part::Applications => added.extend(returned_to_group(take(body)?)),
        }
    }
    Ok(added)
}

fn copy(to: Recipient, message: &MessageRef, ttl_ms: u64) -> Option<Addition> {
    let own_expiry = message.expires_at_ms();
    let for_session = |copy: SessionCopy, is_application, expires_at_ms| Addition {
        queue: QueueKey::of(&copy.client_id, is_application),
        session: copy.incarnation,
        message: QueuedMessage {
            expires_at_ms,
            ..unsent(message.clone(), copy.delivery, &copy.subscription_ids)
        },
    };
    match to {
        Recipient::Device(copy) => {
            let expiry = PayloadInfo::new(message, own_expiry, ttl_ms).expires_at_ms;
            Some(for_session(copy, false, Some(expiry)))
        }
        Recipient::Application(copy) => Some(for_session(copy, true, own_expiry)),
        Recipient::Group(copy) => Some(for_group(&copy.filter, message.clone())),
        Recipient::RateLimited(_) => None,
    }
}

fn filling(request: Request) -> Option<Addition> {
    let Change::Fill(filling) = request.change else { return None };
    let message = unsent(filling.message.0, filling.delivery, &filling.subscription_ids);
    Some(Addition {
        queue: QueueKey::Device(request.client_id),
        session: request.incarnation,
        message: QueuedMessage { expires_at_ms: filling.expires_at_ms, ..message },
    })
}

/// The topic of a refill may have been deleted since.
fn returned_to_group(op: ApplicationOp) -> Vec<Addition> {
    if let ApplicationOp::Refill { topic, page } = op {
        page.messages.into_iter().map(|stored| for_group(topic.name.as_str(), stored.0)).collect()
    } else if let ApplicationOp::Restore { filter, message, .. } = op {
        vec![for_group(&filter, message.message.0)]
    } else {
        Vec::new()
    }
}

pub(super) fn for_group(filter: &str, message: MessageRef) -> Addition {
    let delivery = Delivery { qos: message.view().qos, retain: message.view().retain };
    Addition {
        queue: QueueKey::DeviceGroup(filter.into()),
        session: Incarnation::NONE,
        message: QueuedMessage {
            group: Some(GroupId::of(filter)),
            ..unsent(message, delivery, &[])
        },
    }
}

pub(super) fn unsent(message: MessageRef, delivery: Delivery, ids: &[u32]) -> QueuedMessage {
    QueuedMessage {
        seq: 0,
        delivery,
        subscription_ids: ids.into(),
        expires_at_ms: message.expires_at_ms(),
        group: None,
        has_pubrec: false,
        message,
    }
}
