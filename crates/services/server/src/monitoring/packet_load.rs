//! The values under `$SYS/broker/load/messages`: this node's packets per minute, as moving averages.

use tokio::time::Instant;

const DIRECTIONS: [&str; 2] = ["received", "sent"];
const PERIOD_MINUTES: [f64; 3] = [1.0, 5.0, 15.0];

pub(super) struct PacketLoad {
    updated: Instant,
    totals: [u64; 2],
    averages: [[f64; 3]; 2],
}

impl PacketLoad {
    pub(super) fn new() -> Self {
        Self { updated: Instant::now(), totals: [0; 2], averages: [[0.0; 3]; 2] }
    }

    /// `totals` are the packets received and sent since the node started.
    pub(super) fn update(&mut self, totals: [u64; 2]) {
        let minutes = self.updated.elapsed().as_secs_f64() / 60.0;
        if minutes == 0.0 {
            return;
        }
        for (direction, averages) in self.averages.iter_mut().enumerate() {
            let rate = totals[direction].saturating_sub(self.totals[direction]) as f64 / minutes;
            for (average, period) in averages.iter_mut().zip(PERIOD_MINUTES) {
                *average = rate + (*average - rate) * (-minutes / period).exp();
            }
        }
        (self.updated, self.totals) = (Instant::now(), totals);
    }

    /// The topics below `$SYS/broker/`, and their payloads.
    pub(super) fn values(&self) -> impl Iterator<Item = (String, String)> {
        DIRECTIONS.into_iter().zip(self.averages).flat_map(|(direction, averages)| {
            PERIOD_MINUTES.into_iter().zip(averages).map(move |(period, average)| {
                (format!("load/messages/{direction}/{period}min"), format!("{average:.2}"))
            })
        })
    }
}
