//! The send quota of MQTT 5 section 4.9 (RM-2).

/// How many QoS 1 and 2 messages may be sent before the client acknowledges one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Credit {
    initial: u16,
    left: u16,
}

impl Credit {
    /// Each connection starts with its full quota (RM-4, FLO-1).
    pub(super) fn new(receive_maximum: u16) -> Self {
        Self { initial: receive_maximum, left: receive_maximum }
    }

    pub(super) fn left(self) -> u16 {
        self.left
    }

    pub(super) fn in_flight(self) -> u16 {
        self.initial - self.left
    }

    /// Takes a credit for one PUBLISH. Returns `false` if none is left.
    #[must_use]
    pub(super) fn take(&mut self) -> bool {
        let available = self.left > 0;
        self.left -= u16::from(available);
        available
    }

    /// Gives one credit back when a QoS 1 or 2 exchange is complete. The credit never exceeds the
    /// initial quota (RM-5, FLO-2).
    pub(super) fn release(&mut self) {
        self.left = self.left.saturating_add(1).min(self.initial);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// RM-2, RM-5: credit is always between 0 and the initial quota.
        #[test]
        fn credit_stays_in_its_bounds(
            initial in 1u16..50,
            steps in prop::collection::vec(any::<bool>(), 0..300),
        ) {
            let mut credit = Credit::new(initial);
            let mut in_flight = 0u16;
            for take in steps {
                if take {
                    let taken = credit.take();
                    prop_assert_eq!(taken, in_flight < initial);
                    in_flight += u16::from(taken);
                } else {
                    credit.release();
                    in_flight = in_flight.saturating_sub(1);
                }
                prop_assert_eq!(credit.in_flight(), in_flight);
                prop_assert_eq!(credit.left(), initial - in_flight);
            }
        }
    }
}
