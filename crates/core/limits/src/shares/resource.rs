//! The list of everything that has one limit for all tenants.

/// How the tenant that uses the most gives way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sharing {
    /// It cannot add more, because the rest of the limit is a reserve for the others.
    /// [`Shares`](super::Shares) decides this.
    Reserve {
        /// The limit, as an operator knows it.
        limit: &'static str,
        /// A device can lose its part by reconnecting, so freed room is kept for its return.
        ends_with_connection: bool,
    },
    /// Its largest backlogs cannot grow (docs/decisions/054).
    Backlogs,
    /// Its data is removed first.
    Eviction,
    /// It waits while the others take their turns.
    Turns,
    /// The limit applies where the tenant is unknown. Only its quotas restrain it.
    QuotaOnly,
}

/// Defines the enum together with `ALL`, so that the list cannot miss a variant.
macro_rules! shared_resources {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Add a variant for every new limit that the clients of several tenants can reach.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum SharedResource {
            $($(#[$doc])* $name,)*
        }

        impl SharedResource {
            pub const ALL: &[Self] = &[$(Self::$name,)*];
        }
    };
}

shared_resources! {
    Sessions,
    /// The sessions of APPLICATION clients.
    Applications,
    /// The memory of sessions and subscriptions. On a single node, it also limits shared groups.
    SessionMemory,
    /// The filters of a cluster's shared groups.
    Groups,
    /// The replays that run on one node.
    Replays,
    RetainedMessages,
    RetainedBytes,
    DelayedBytes,
    /// The queued messages on the disk of a single node.
    Disk,
    /// A cluster's index of queued messages.
    QueueIndex,
    /// The message history.
    History,
    AuditLog,
    /// The time of the dispatchers, which the gate hands out.
    RoutingTime,
    /// Password checks, and requests to an authentication service or database.
    Logins,
    /// A listener accepts a connection before its CONNECT names a tenant.
    Connections,
    /// `mqtt.rate-limits.total`, whose tokens the nodes lease for all their clients together.
    Throughput,
}

impl SharedResource {
    pub fn sharing(self) -> Sharing {
        let of_sessions = |limit| Sharing::Reserve { limit, ends_with_connection: true };
        let of_messages = |limit| Sharing::Reserve { limit, ends_with_connection: false };
        match self {
            Self::Sessions => of_sessions("mqtt.sessions-limit"),
            Self::Applications => of_sessions("mqtt.application-clients-limit"),
            Self::SessionMemory => of_sessions("mqtt.sessions-max-bytes"),
            Self::Groups => of_sessions("the space for shared groups"),
            Self::Replays => of_sessions("mqtt.replay.max-per-node"),
            Self::RetainedMessages => of_messages("mqtt.retain-msg.max-count"),
            Self::RetainedBytes => of_messages("mqtt.retain-msg.max-bytes"),
            Self::DelayedBytes => of_messages("mqtt.delayed-publish.max-bytes"),
            Self::Disk | Self::QueueIndex => Sharing::Backlogs,
            Self::History | Self::AuditLog => Sharing::Eviction,
            Self::RoutingTime | Self::Logins => Sharing::Turns,
            Self::Connections | Self::Throughput => Sharing::QuotaOnly,
        }
    }

    /// The resources with a [`Sharing::Reserve`].
    pub fn with_reserve() -> impl Iterator<Item = Self> {
        Self::ALL.iter().copied().filter(|it| matches!(it.sharing(), Sharing::Reserve { .. }))
    }
}
