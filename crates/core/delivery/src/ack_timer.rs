//! Measures how long APPLICATION clients take to acknowledge messages. Each connection times only
//! one message at a time, as a sample.

use sluice_mqtt::PacketId;
use sluice_mqtt::codec::AckKind;
use sluice_telemetry::metrics;
use tokio::time::Instant;

#[derive(Debug)]
struct AckSample {
    id: PacketId,
    expected: AckKind,
    sent_at: Instant,
}

#[derive(Debug)]
pub(super) struct AckTimer {
    enabled: bool,
    sample: Option<AckSample>,
}

impl AckTimer {
    pub(super) fn new(enabled: bool) -> Self {
        Self { enabled, sample: None }
    }

    /// Records a sent packet that the client must answer with `expected`.
    pub(super) fn sent(&mut self, id: PacketId, expected: AckKind) {
        if self.enabled && self.sample.is_none() {
            self.sample = Some(AckSample { id, expected, sent_at: Instant::now() });
        }
    }

    pub(super) fn acknowledged(&mut self, id: PacketId, kind: AckKind) {
        let Some(sample) = self.sample.take_if(|sample| sample.id == id) else { return };
        // An unexpected kind means that the timed exchange was aborted, and that a later exchange
        // has reused its packet ID.
        if sample.expected != kind {
            return;
        }
        let elapsed = sample.sent_at.elapsed();
        match kind {
            AckKind::Puback => metrics::APP_PUBACK.observe(elapsed),
            AckKind::Pubrec => metrics::APP_PUBREC.observe(elapsed),
            AckKind::Pubcomp => metrics::APP_PUBCOMP.observe(elapsed),
            AckKind::Pubrel => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u16) -> PacketId {
        PacketId::new(number).expect("is not 0")
    }

    #[test]
    fn one_exchange_at_a_time_is_timed() {
        let mut timer = AckTimer::new(true);
        timer.sent(id(1), AckKind::Puback);
        timer.sent(id(2), AckKind::Pubrec);
        timer.acknowledged(id(2), AckKind::Pubrec);
        assert!(timer.sample.is_some(), "only the first exchange is timed");
        timer.acknowledged(id(1), AckKind::Puback);
        assert!(timer.sample.is_none());
        timer.sent(id(1), AckKind::Pubcomp);
        timer.acknowledged(id(1), AckKind::Puback);
        assert!(timer.sample.is_none(), "an unexpected acknowledgement discards the sample");
        let mut disabled = AckTimer::new(false);
        disabled.sent(id(1), AckKind::Puback);
        assert!(disabled.sample.is_none());
    }
}
