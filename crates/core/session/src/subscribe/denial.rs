//! The reasons to refuse a subscription.

use sluice_mqtt::ReasonCode;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Denial {
    InvalidFilter,
    IncompleteFilter,
    RewriteFailed,
    Rules,
    Service,
    NoAnswer,
    Unmountable,
    OutsideMount,
    TenantGroup,
    TooManyLevels,
    DisallowedText,
    RootWildcard,
    Unserved,
    SharesDisabled,
    UnregisteredGroup,
    GroupCollision,
    TooManyReplays,
    TooManySubscriptions,
    TenantQuota,
    ReservedMemory,
    TooManyGroups,
    NotStored,
    InvalidOffset,
    SharedReplay,
    NoStream,
    NoHistory,
    HistoryUnavailable,
    ClientReplayLimit,
    NodeReplayLimit,
    TenantReplayLimit,
    ReservedReplays,
}

impl Denial {
    /// The reason code for the SUBACK of a v5 client.
    pub(super) fn code(self) -> ReasonCode {
        match self {
            Self::Rules | Self::Service | Self::OutsideMount | Self::TenantGroup => {
                ReasonCode::NotAuthorized
            }
            Self::SharesDisabled => ReasonCode::SharedSubscriptionsNotSupported,
            Self::NoHistory => ReasonCode::ImplementationSpecificError,
            Self::NoAnswer | Self::NotStored | Self::HistoryUnavailable => {
                ReasonCode::UnspecifiedError
            }
            Self::InvalidFilter
            | Self::IncompleteFilter
            | Self::RewriteFailed
            | Self::Unmountable
            | Self::InvalidOffset
            | Self::SharedReplay
            | Self::NoStream
            | Self::TooManyLevels
            | Self::DisallowedText
            | Self::RootWildcard
            | Self::Unserved
            | Self::UnregisteredGroup
            | Self::GroupCollision => ReasonCode::TopicFilterInvalid,
            Self::TooManyReplays
            | Self::TooManySubscriptions
            | Self::TenantQuota
            | Self::ReservedMemory
            | Self::ReservedReplays
            | Self::TooManyGroups
            | Self::ClientReplayLimit
            | Self::TenantReplayLimit
            | Self::NodeReplayLimit => ReasonCode::QuotaExceeded,
        }
    }

    /// The explanation for administrators.
    pub(super) fn text(self) -> &'static str {
        match self {
            Self::InvalidFilter => "the filter has a misplaced wildcard",
            Self::IncompleteFilter => "no valid topic filter follows the prefix",
            Self::RewriteFailed => "a rewrite rule yields no valid filter for this client",
            Self::Rules => "the client's topic rules do not allow this filter",
            Self::Service => "the topic service does not allow this filter",
            Self::NoAnswer => "the topic service gives no answer",
            Self::Unmountable => "the filter is invalid or too long with the client's prefix",
            Self::OutsideMount => "the filter is outside the client's tenant or mount point",
            Self::TenantGroup => "group names that start with $tenant: are reserved",
            Self::TooManyLevels => "the filter has more levels than mqtt.topic.max-segments-count",
            Self::DisallowedText => "the filter contains a control character or a non-character",
            Self::RootWildcard => "mqtt.subscription.allow-root-multi-level-wildcard is false",
            Self::Unserved => {
                "nothing would arrive: Sluice does not publish on these reserved topics, and \
                 sends $SYS only to subscriptions that are not shared"
            }
            Self::SharesDisabled => "mqtt.shared-subscriptions.enabled is false",
            Self::UnregisteredGroup => "no administrator has created this shared subscription",
            Self::GroupCollision => "another shared group has the same hash; use another name",
            Self::TooManyReplays => "too many of the client's retained messages are still unsent",
            Self::TooManySubscriptions => {
                "a limit on the number or size of subscriptions is reached"
            }
            Self::TenantQuota => "the tenant's quota subscriptions is reached",
            Self::ReservedMemory => "the rest of mqtt.sessions-max-bytes is reserved for others",
            Self::TooManyGroups => "the space for shared groups is full, or reserved for others",
            Self::NotStored => "the subscription could not be stored",
            Self::InvalidOffset => {
                "the offset is not earliest, latest or Unix time in microseconds (16 digits)"
            }
            Self::SharedReplay => "a replay cannot be shared",
            Self::NoStream => "the stream does not exist, or does not include all these topics",
            Self::NoHistory => "message history is turned off, or excludes these topics",
            Self::HistoryUnavailable => "the message history cannot be read",
            Self::ClientReplayLimit => "mqtt.replay.max-per-client is reached",
            Self::NodeReplayLimit => "mqtt.replay.max-per-node is reached",
            Self::TenantReplayLimit => "the tenant uses half of mqtt.replay.max-per-node",
            Self::ReservedReplays => "the rest of mqtt.replay.max-per-node is reserved for others",
        }
    }
}
