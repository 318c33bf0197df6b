//! The numbers that identify log records, connections, sessions, shared groups and processes.
//!
//! Each is a `u64` in memory and in stored data. Several are derived from each other, so their
//! values look alike. Separate types keep them from being mixed up, and each conversion has a name.

use std::fmt;
use std::ops::{Add, AddAssign, Sub};
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};
use sluice_mqtt::ClientId;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Defines a type that is serialized and printed like the `u64` that it contains.
macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
        #[derive(Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(u64);

        impl $name {
            #[inline]
            pub const fn new(number: u64) -> Self {
                Self(number)
            }

            /// The plain number, for encoding.
            #[inline]
            pub const fn get(self) -> u64 {
                self.0
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.0, f)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }
    };
}

macro_rules! atomic {
    ($name:ident, $number:ident) => {
        #[doc = concat!("An atomic [`", stringify!($number), "`], used like an [`AtomicU64`].")]
        #[derive(Debug, Default)]
        pub struct $name(AtomicU64);

        impl $name {
            #[inline]
            pub const fn new(value: $number) -> Self {
                Self(AtomicU64::new(value.0))
            }

            #[inline]
            pub fn load(&self, order: Ordering) -> $number {
                $number(self.0.load(order))
            }

            #[inline]
            pub fn store(&self, value: $number, order: Ordering) {
                self.0.store(value.0, order);
            }

            #[inline]
            pub fn swap(&self, value: $number, order: Ordering) -> $number {
                $number(self.0.swap(value.0, order))
            }

            #[inline]
            pub fn fetch_max(&self, value: $number, order: Ordering) -> $number {
                $number(self.0.fetch_max(value.0, order))
            }

            #[inline]
            pub fn try_update(
                &self,
                set_order: Ordering,
                fetch_order: Ordering,
                mut update: impl FnMut($number) -> Option<$number>,
            ) -> Result<$number, $number> {
                let update = |number| update($number(number)).map($number::get);
                self.0.try_update(set_order, fetch_order, update).map($number).map_err($number)
            }
        }
    };
}

atomic!(AtomicLogOffset, LogOffset);
atomic!(AtomicEpoch, Epoch);

number! {
    /// The location of a record in one partition of the log. The distance between two offsets is a
    /// plain number: bytes in embedded storage, and records in a cluster.
    LogOffset
}

impl LogOffset {
    pub const ZERO: Self = Self(0);
    pub const MAX: Self = Self(u64::MAX);

    /// The lowest offset above this one. No record needs to start there.
    #[inline]
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }

    #[inline]
    #[must_use]
    pub const fn saturating_sub(self, distance: u64) -> Self {
        Self(self.0.saturating_sub(distance))
    }

    /// How far this offset is above `earlier`, or 0 if it is not.
    #[inline]
    pub const fn distance_from(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<u64> for LogOffset {
    type Output = Self;

    #[inline]
    fn add(self, distance: u64) -> Self {
        Self(self.0 + distance)
    }
}

impl AddAssign<u64> for LogOffset {
    #[inline]
    fn add_assign(&mut self, distance: u64) {
        self.0 += distance;
    }
}

impl Sub<u64> for LogOffset {
    type Output = Self;

    #[inline]
    fn sub(self, distance: u64) -> Self {
        Self(self.0 - distance)
    }
}

impl Sub for LogOffset {
    type Output = u64;

    #[inline]
    fn sub(self, earlier: Self) -> u64 {
        self.0 - earlier.0
    }
}

number! {
    /// Identifies a connection. Later connections of a client have higher epochs.
    Epoch
}

impl Epoch {
    /// There is no connection, as for a message from an administrator.
    pub const NONE: Self = Self(0);
    pub const MAX: Self = Self(u64::MAX);

    /// The epoch of a connection that begins at this offset. In a cluster, that is the offset of
    /// its claim.
    #[inline]
    pub const fn at(offset: LogOffset) -> Self {
        Self(offset.0)
    }

    /// The offset of the connection's claim. Only meaningful in a cluster.
    #[inline]
    pub const fn claim_offset(self) -> LogOffset {
        LogOffset(self.0)
    }

    #[inline]
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// Whether `other` is a later connection. `false` if either is [`Self::NONE`].
    #[inline]
    pub fn is_before(self, other: Self) -> bool {
        self != Self::NONE && self < other
    }
}

number! {
    /// Distinguishes a session or a queue from earlier and later ones with the same name. Later
    /// ones have higher incarnations.
    Incarnation
}

impl Incarnation {
    /// There is no session.
    pub const NONE: Self = Self(0);

    /// The incarnation of a session whose first connection has this epoch.
    #[inline]
    pub const fn starting_with(epoch: Epoch) -> Self {
        Self(epoch.0)
    }

    /// The epoch of the session's first connection.
    #[inline]
    pub const fn first_epoch(self) -> Epoch {
        Epoch(self.0)
    }

    /// The incarnation of a queue that begins at this offset without a connection, such as the
    /// backlog of a shared group.
    #[inline]
    pub const fn at(offset: LogOffset) -> Self {
        Self(offset.0)
    }
}

number! {
    /// Identifies a log. Deleting and recreating the log changes its incarnation.
    LogIncarnation
}

impl LogIncarnation {
    /// The messages were not read from a log.
    pub const NONE: Self = Self(0);
}

number! {
    /// Identifies a shared group by the hash of its filter.
    GroupId
}

impl GroupId {
    /// `filter` includes `$share/` and the group's name. A part has the ID of its group.
    #[inline]
    pub fn of(filter: &str) -> Self {
        Self(xxh3_64(super::group_part::without_part(filter).as_bytes()))
    }
}

number! {
    /// The shared group or the client that a routing decision is about. This is not an enum,
    /// because stored decisions contain only the hash, and not which of the two it is.
    DecisionSubject
}

impl DecisionSubject {
    #[inline]
    pub const fn group(group: GroupId) -> Self {
        Self(group.0)
    }

    #[inline]
    pub fn client(client_id: &ClientId) -> Self {
        // Groups are hashed with seed 0, so seed 1 keeps a client apart from a group with the same
        // name.
        Self(xxh3_64_with_seed(client_id.as_str().as_bytes(), 1))
    }
}

number! {
    /// Identifies a *run*: one process of a cluster node, from startup to exit.
    RunId
}

impl RunId {
    /// There is no such node.
    pub const NONE: Self = Self(0);

    /// Beside a run whose ID does not begin with these bits, a node of release 0.3.0 makes queue
    /// limits strict, which drops bursts. Later releases do not read them.
    const MARK: u64 = 0x51_C3E1;
    const RANDOM_BITS: u32 = 40;

    /// The ID for a run of this release.
    pub const fn from_random(random: u64) -> Self {
        Self((Self::MARK << Self::RANDOM_BITS) | (random % (1 << Self::RANDOM_BITS)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_has_the_mark_that_release_0_3_expects() {
        assert_eq!(RunId::from_random(u64::MAX), RunId::new(0x51C3_E1FF_FFFF_FFFF));
    }

    #[test]
    fn numbers_are_stored_and_printed_as_plain_numbers() {
        for number in [0, 300, u64::MAX] {
            let epoch = Epoch::new(number);
            let stored = postcard::to_vec(&number).expect("encodes");
            assert_eq!(postcard::to_vec(&epoch).expect("encodes"), stored);
            assert_eq!(postcard::from_bytes(&stored), Ok(epoch));
            assert_eq!(format!("{epoch:020} {epoch:?}"), format!("{number:020} {number}"));
        }
    }
}
