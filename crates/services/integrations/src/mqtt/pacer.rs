//! Spreads messages evenly over time, for brokers that limit their rate.

use std::time::Duration;

use tokio::time::Instant;

/// Timers fire late, so the pacer makes up for a delay of up to this length.
const CATCH_UP: Duration = Duration::from_millis(20);

pub(super) struct Pacer {
    /// `None` if the rate is unlimited.
    interval: Option<Duration>,
    next: Instant,
}

impl Pacer {
    /// A rate of 0 is unlimited.
    pub(super) fn new(per_second: u32) -> Self {
        // Even while the pacer catches up, no second has more than `per_second` messages.
        let interval = (Duration::from_secs(1) + CATCH_UP).checked_div(per_second);
        Self { interval, next: Instant::now() }
    }

    /// Takes the permission to send one message now, or returns when to ask again.
    pub(super) fn try_take(&mut self) -> Result<(), Instant> {
        let Some(interval) = self.interval else { return Ok(()) };
        let late = Instant::now().checked_duration_since(self.next).ok_or(self.next)?;
        self.next += late.saturating_sub(CATCH_UP) + interval;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn no_second_exceeds_the_rate_even_after_a_pause() {
        for rate in [1, 100, 5000] {
            let mut pacer = Pacer::new(rate as u32);
            tokio::time::sleep(Duration::from_secs(60)).await;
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
