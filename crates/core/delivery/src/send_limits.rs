//! Rate limits on sending: QoS 0 messages per subscriber (OUT-5), and the throughput quota (QUO-4).
//! They apply to each *copy*, that is, to one message for one client. The outbox checks them after
//! its own limits, so that a copy consumes no tokens if it can be neither sent nor held in memory.

use sluice_limits::quota::TokenReservation;
use sluice_limits::{RateKey, RateTable};
use sluice_mqtt::QoS;
use sluice_telemetry::metrics;

use super::Outgoing;

/// The limits for a batch of copies to one subscriber.
#[derive(Debug)]
pub struct SendLimits<'a> {
    /// The subscriber's rate limit for messages that were published at QoS 0, if there is one.
    pub subscriber: Option<(&'a RateTable, RateKey)>,
    /// Tokens from the throughput quota, shared by all subscribers. Each copy costs one token.
    pub tokens: &'a mut TokenReservation,
}

impl SendLimits<'_> {
    /// Charges a copy against the limits. Returns `false` if one of them is exceeded.
    pub(super) fn allow(&mut self, copy: &Outgoing<'_>) -> bool {
        if let Some((table, key)) = self.subscriber {
            let view = copy.batch.view(copy.index);
            let bytes = view.topic.len() + view.properties.len() + view.payload.len();
            if view.qos == QoS::AtMostOnce && !table.take(key, bytes) {
                metrics::LIMITED_OUTGOING.inc();
                return false;
            }
        }
        if copy.quota_charged || self.tokens.spend() {
            return true;
        }
        metrics::LIMITED_BY_QUOTA.inc();
        false
    }
}
