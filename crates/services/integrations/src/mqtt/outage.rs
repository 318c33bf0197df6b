//! Which messages a bridge keeps while it is disconnected. A command can do harm if it arrives late.
//!
//! All messages enter the bridge's queue. Those that are not kept become *outdated* when their turn
//! comes on a connection that is newer than they are.

use std::collections::HashSet;
use std::sync::{Arc, OnceLock};

use sluice_mqtt::QoS;

use super::conversion::Publication;
use crate::config_reader::ConfigReader;
use crate::{LocalPublisher, Message};

pub(super) struct OutagePolicy {
    /// Messages up to this QoS are not kept.
    discarded: Option<QoS>,
    local: Arc<OnceLock<LocalPublisher>>,
}

impl OutagePolicy {
    pub(super) fn read(settings: &mut ConfigReader<'_>) -> Self {
        let choices = [
            ("ALL", None),
            ("QOS_1_AND_2", Some(QoS::AtMostOnce)),
            ("NONE", Some(QoS::ExactlyOnce)),
        ];
        let discarded = settings.choice("clientConfiguration.keepWhileDisconnected", &choices);
        Self { discarded, local: Arc::default() }
    }

    pub(super) fn local(&self) -> &Arc<OnceLock<LocalPublisher>> {
        &self.local
    }

    pub(super) fn set_local(&self, local: LocalPublisher) {
        self.local.get_or_init(|| local);
    }

    pub(super) fn keeps_all(&self) -> bool {
        self.discarded.is_none()
    }

    /// Marks the publications that can become outdated. Each has the index of its message. The
    /// current retained message of a topic is always kept: the other broker lacks that state.
    pub(super) async fn mark(
        &self,
        messages: &[Message],
        publications: &mut [(usize, Publication)],
        connected_since_ms: Option<u64>,
    ) {
        let (Some(discarded), Some(local)) = (self.discarded, self.local.get()) else { return };
        let is_old = |m: &Message| connected_since_ms.is_none_or(|since| m.received_ms < since);
        let mut replaced =
            Vec::from_iter(messages.iter().filter(|m| m.retain && is_old(m)).cloned());
        if !replaced.is_empty() {
            replaced = (local.no_longer_retained)(replaced).await;
        }
        let replaced: HashSet<u64> = replaced.iter().map(|message| message.id.seq).collect();
        for (index, publication) in publications {
            let Message { id, retain, received_ms, .. } = &messages[*index];
            if publication.qos <= discarded && (!retain || replaced.contains(&id.seq)) {
                publication.live_at_ms = Some(*received_ms);
            }
        }
    }
}
