//! Checks a PUBLISH against the rate limit of its client (LIM-1), then against the throughput
//! quota (QUO-2).

use std::hash::{BuildHasher, RandomState};
use std::sync::OnceLock;

use sluice_limits::RateKey;
use sluice_limits::quota::{Charge, QuotaDecision};
use sluice_mqtt::codec::Publish;
use sluice_mqtt::{ClientId, QoS};
use sluice_routing::{OnShortage, RateLimits, Subscriptions};
use sluice_telemetry::metrics;

/// How many topics have their cost cached. Most publishers use few topics.
const CACHED_TOPICS: usize = 4;

/// The result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitDecision {
    Allowed(Charge),
    Rejected,
    /// Call [`PublishLimiter::wait_for_quota`], then check the same packet again.
    Wait,
}

/// A packet that waits for the quota.
#[derive(Clone, Copy, Debug)]
struct WaitingPacket {
    cost: u64,
    /// `None` until the quota has answered, and `Some(None)` if it has refused the packet.
    answer: Option<Option<Charge>>,
}

/// The cost of the messages on a topic. It is valid until a subscription changes.
#[derive(Clone, Copy, Debug, Default)]
struct CachedCost {
    topic_hash: u64,
    /// [`Subscriptions::version`] plus 1, or 0 in an unused entry.
    version: u64,
    cost: u64,
}

/// Applies the rate limits to the messages of one connection. It allocates no memory while the
/// limits are disabled.
#[derive(Debug)]
pub struct PublishLimiter {
    /// Identifies the client in the table of rate limits.
    key: RateKey,
    waiting: Option<WaitingPacket>,
    costs: Option<Box<[CachedCost; CACHED_TOPICS]>>,
    /// How many messages with DUP=1 are still exempt from the limits. A client that resumes a
    /// session begins by resending its unacknowledged messages, which the log may already contain
    /// (docs/decisions/015).
    exempt_resends: u16,
}

impl PublishLimiter {
    /// `resends` is how many unacknowledged messages the client may resend.
    pub fn new(limits: &RateLimits, client_id: &ClientId, resends: u16) -> Self {
        let key = limits.incoming.key(client_id.as_str());
        Self { key, waiting: None, costs: None, exempt_resends: resends }
    }

    /// Checks the current packet. `is_repeated` means that its packet ID belongs to an open QoS 2
    /// exchange, so the log may already contain the message.
    pub fn check(
        &mut self,
        limits: &RateLimits,
        subscriptions: &Subscriptions,
        publisher: &ClientId,
        (topic, publish): (&str, &Publish<'_>),
        is_repeated: bool,
    ) -> LimitDecision {
        if let Some(WaitingPacket { answer: Some(answer), .. }) = self.waiting.take() {
            return answer.map_or_else(rejected_by_quota, LimitDecision::Allowed);
        }
        let is_exempt = is_repeated || self.take_resend_exemption(publish);
        let bytes = topic.len() + publish.properties.len() + publish.payload.len();
        if let Some(table) = limits.incoming.enabled()
            && !table.take(self.key, bytes)
            && !is_exempt
        {
            metrics::LIMITED_INCOMING.inc();
            return LimitDecision::Rejected;
        }
        let on_shortage = if is_exempt { OnShortage::Admit } else { OnShortage::Wait };
        let mut cost = 0;
        let decision = limits.charge(on_shortage, || {
            cost = self.cost(subscriptions, topic, publish.qos, publisher);
            cost
        });
        match decision {
            QuotaDecision::Admitted(charge) => LimitDecision::Allowed(charge),
            QuotaDecision::Refused => rejected_by_quota(),
            QuotaDecision::Wait => {
                self.waiting = Some(WaitingPacket { cost, answer: None });
                LimitDecision::Wait
            }
        }
    }

    /// Waits until the quota admits or refuses the waiting packet. Cancel safe: yes.
    pub async fn wait_for_quota(&mut self, limits: &RateLimits) {
        if let Some(waiting) = &mut self.waiting
            && waiting.answer.is_none()
        {
            waiting.answer = Some(limits.throughput.take(waiting.cost).await);
        }
    }

    /// Abandons the waiting packet. Returns the amount charged to the quota for it.
    pub(super) fn abandon(&mut self) -> Charge {
        self.waiting.take().and_then(|waiting| waiting.answer.flatten()).unwrap_or_default()
    }

    /// Whether the message is an exempt resend. If so, this uses up one exemption.
    fn take_resend_exemption(&mut self, publish: &Publish<'_>) -> bool {
        if publish.packet_id.is_none() {
            return false;
        }
        let resend = publish.dup && self.exempt_resends > 0;
        // A client resends its messages in order, before it sends new ones (MQTT-4.6.0-1).
        self.exempt_resends = if resend { self.exempt_resends - 1 } else { 0 };
        resend
    }

    fn cost(
        &mut self,
        subscriptions: &Subscriptions,
        topic: &str,
        qos: QoS,
        publisher: &ClientId,
    ) -> u64 {
        // Load the version before the lookup. If a subscription changes in between, the cached
        // number is treated as outdated.
        let version = subscriptions.version() + 1;
        let hash = hasher().hash_one((topic, qos.is_acknowledged()));
        let cache = self.costs.get_or_insert_default();
        let cached = &mut cache[hash as usize % CACHED_TOPICS];
        if (cached.topic_hash, cached.version) != (hash, version) {
            let cost = subscriptions.quota_cost(topic, qos, publisher);
            *cached = CachedCost { topic_hash: hash, version, cost };
        }
        cached.cost
    }
}

fn rejected_by_quota() -> LimitDecision {
    metrics::LIMITED_BY_QUOTA.inc();
    LimitDecision::Rejected
}

/// Hashes with a random key, so that clients cannot choose topics that collide.
fn hasher() -> &'static ahash::RandomState {
    static HASHER: OnceLock<ahash::RandomState> = OnceLock::new();
    HASHER.get_or_init(|| ahash::RandomState::with_seed(RandomState::new().hash_one(0) as usize))
}
