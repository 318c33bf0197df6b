//! The client events that integrations can receive, and the topics on which the broker routes them.

const TOPIC_PREFIX: &str = "$integration/events/";

/// Whether a topic, or a filter without `$share/<group>/`, is only for integrations. No other
/// filter matches these topics, because a wildcard never matches a first level that starts with `$`.
#[inline]
pub fn is_integration_topic(topic_or_filter: &str) -> bool {
    topic_or_filter.starts_with("$integration/")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventType {
    Connected,
    Disconnected,
    Subscribed,
    Unsubscribed,
    AuthenticationFailed,
    AuthorizationFailed,
    ConnectionFailed,
}

impl EventType {
    pub const ALL: [Self; 7] = [
        Self::Connected,
        Self::Disconnected,
        Self::Subscribed,
        Self::Unsubscribed,
        Self::AuthenticationFailed,
        Self::AuthorizationFailed,
        Self::ConnectionFailed,
    ];

    pub fn topic(self) -> &'static str {
        match self {
            Self::Connected => "$integration/events/CLIENT_CONNECTED",
            Self::Disconnected => "$integration/events/CLIENT_DISCONNECTED",
            Self::Subscribed => "$integration/events/CLIENT_SUBSCRIBED",
            Self::Unsubscribed => "$integration/events/CLIENT_UNSUBSCRIBED",
            Self::AuthenticationFailed => "$integration/events/CLIENT_AUTHENTICATION_FAILED",
            Self::AuthorizationFailed => "$integration/events/CLIENT_AUTHORIZATION_FAILED",
            Self::ConnectionFailed => "$integration/events/CLIENT_CONNECTION_FAILED",
        }
    }

    /// The name in TBMQ, such as `CLIENT_CONNECTED`.
    pub fn name(self) -> &'static str {
        &self.topic()[TOPIC_PREFIX.len()..]
    }

    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|event| event.name() == name)
    }

    #[inline]
    pub fn from_topic(topic: &str) -> Option<Self> {
        Self::from_name(topic.strip_prefix(TOPIC_PREFIX)?)
    }
}
