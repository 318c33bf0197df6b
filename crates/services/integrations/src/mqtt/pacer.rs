//! Spreads messages evenly over time, for brokers that limit their rate.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use tokio::time::Instant;

use super::conversion::{Publication, Unsent};

/// Timers fire late, so the pacer makes up for a delay of up to this length.
const CATCH_UP: Duration = Duration::from_millis(20);

pub(super) struct Pacer {
    /// `None` if the rate is unlimited.
    interval: Option<Duration>,
    next: Instant,
    /// The shortest time between two retained messages on one topic, if there is one.
    retain_interval: Option<Duration>,
    /// When that time ends, for the topics that have recently had a retained message.
    next_retained: HashMap<String, Instant>,
}

impl Pacer {
    /// A rate of 0 is unlimited.
    pub(super) fn new(per_second: u32) -> Self {
        // Even while the pacer catches up, no second has more than `per_second` messages.
        let interval = (Duration::from_secs(1) + CATCH_UP).checked_div(per_second);
        Self {
            interval,
            next: Instant::now(),
            retain_interval: None,
            next_retained: HashMap::new(),
        }
    }

    pub(super) fn with_retain_interval(self, retain_interval: Option<Duration>) -> Self {
        Self { retain_interval, ..self }
    }

    /// If retained messages are limited, keeps the RETAIN flag only on the last one of each topic.
    /// Otherwise, the backlog of a topic that changes faster would grow forever.
    pub(super) fn retain_only_newest(&self, messages: &mut [(usize, Publication)]) {
        if self.retain_interval.is_none() {
            return;
        }
        let mut topics = HashSet::new();
        for (_, Publication { topic, retain, .. }) in messages.iter_mut().rev() {
            *retain = *retain && topics.insert(topic.as_str());
        }
    }

    /// Removes the retained messages that are too early, and the messages that must follow them.
    pub(super) fn defer_early(&self, messages: &mut Vec<&(usize, Publication)>) {
        let mut deferred = Unsent::default();
        messages.retain(|&(_, message)| !deferred.includes(message, self.due(message).is_some()));
    }

    /// When a retained message may be sent, unless that is now.
    fn due(&self, message: &Publication) -> Option<Instant> {
        let due = self.next_retained.get(&message.topic).copied();
        due.filter(|due| message.retain && *due > Instant::now())
    }

    /// Takes the permission to send the message now, or returns when to ask again.
    pub(super) fn try_send(&mut self, message: &Publication) -> Result<(), Instant> {
        self.due(message).map_or_else(|| self.try_take(), Err)?;
        if let Some(interval) = self.retain_interval.filter(|_| message.retain) {
            let now = Instant::now();
            self.next_retained.retain(|_, due| *due > now);
            self.next_retained.insert(message.topic.clone(), now + interval);
        }
        Ok(())
    }

    fn try_take(&mut self) -> Result<(), Instant> {
        let Some(interval) = self.interval else { return Ok(()) };
        let late = Instant::now().checked_duration_since(self.next).ok_or(self.next)?;
        self.next += late.saturating_sub(CATCH_UP) + interval;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use sluice_mqtt::QoS;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_early_retained_message_delays_only_its_topic_and_publisher() {
        let message = |(publisher, topic): (&str, &str)| Publication {
            publisher: publisher.into(),
            retain: true,
            ..Publication::plain(topic, QoS::AtMostOnce, "1".into())
        };
        let mut pacer = Pacer::new(0).with_retain_interval(Some(Duration::from_secs(1)));
        pacer.try_send(&message(("a", "busy"))).expect("it is the first");
        let all = [("a", "busy"), ("a", "busy"), ("b", "x"), ("a", "y"), ("c", "y"), ("d", "z")];
        let mut all = Vec::from_iter(all.map(message).into_iter().enumerate());
        pacer.retain_only_newest(&mut all);
        for expected in [vec![0, 2, 5], vec![0, 1, 2, 3, 4, 5]] {
            let mut due = Vec::from_iter(&all);
            pacer.defer_early(&mut due);
            assert_eq!(Vec::from_iter(due.iter().map(|(index, _)| *index)), expected);
            tokio::time::advance(Duration::from_secs(1)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn no_second_exceeds_the_rate_even_after_a_pause() {
        for rate in [1, 100, 5000] {
            let mut pacer = Pacer::new(rate as u32);
            tokio::time::sleep(Duration::from_mins(1)).await;
            let mut times = Vec::new();
            while times.len() < 3 * rate {
                match pacer.try_take() {
                    Ok(()) => times.push(Instant::now()),
                    Err(due) => tokio::time::sleep_until(due).await,
                }
            }
            for window in times.windows(rate + 1) {
                let span_ms = (window[rate] - window[0]).as_millis();
                assert!((1000..1030).contains(&span_ms), "{rate} messages in {span_ms} ms");
            }
        }
    }
}
