//! Sender properties: user properties that tell subscribers who sent a message, and when.
//!
//! The functions work on encoded properties, as in [`sluice_mqtt::codec::Publish::properties`].

use std::borrow::Cow;

use serde::Deserialize;
use serde_json::Value;
use sluice_mqtt::codec::{ForwardedProperty, forwarded_properties, put_forwarded_property};
use sluice_topic_index::Trie;

use crate::list::{self, RuleError};
use crate::template::Client;

const CLIENT_ID: &str = "$clientid";
pub const USERNAME: &str = "$client_username";
const TIMESTAMP: &str = "$timestamp";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Fields {
    topic_filter: String,
}

/// The topics whose messages get sender properties.
#[derive(Debug)]
pub struct SenderTopics(Trie<(), ()>);

impl Default for SenderTopics {
    fn default() -> Self {
        Self(Trie::new())
    }
}

impl SenderTopics {
    pub(crate) fn read(list: &[Value]) -> Result<Self, RuleError> {
        let filter = |fields: Fields| list::plain_filter("topic_filter", &fields.topic_filter);
        let mut topics = Self::default();
        for filter in list::read(list, filter)? {
            topics.0.insert(filter.to_arc_str(), (), ());
        }
        Ok(topics)
    }

    pub fn is_empty(&self) -> bool {
        self.0.len() == 0
    }

    pub fn contains(&self, topic: &str) -> bool {
        let mut is_found = false;
        self.0.matches(topic, &mut |_| is_found = true);
        is_found
    }

    /// Returns the properties with which a message is published.
    ///
    /// Once there is a rule, the publisher's own sender properties are removed on all topics: a
    /// rewritten subscription can deliver any message under a topic that its client trusts.
    pub fn stamp<'a>(
        &self,
        topic: &str,
        properties: &'a [u8],
        client: &Client<'_>,
        now_ms: fn() -> u64,
    ) -> Cow<'a, [u8]> {
        if self.is_empty() {
            return Cow::Borrowed(properties);
        }
        let mut properties = strip(properties);
        if self.contains(topic) {
            let out = properties.to_mut();
            put(out, ForwardedProperty::User(CLIENT_ID, client.id));
            if let Some(username) = client.username {
                put(out, ForwardedProperty::User(USERNAME, username));
            }
            put(out, ForwardedProperty::User(TIMESTAMP, &now_ms().to_string()));
        }
        properties
    }
}

/// Removes all sender properties.
pub fn strip(properties: &[u8]) -> Cow<'_, [u8]> {
    without(properties, &[CLIENT_ID, USERNAME, TIMESTAMP])
}

/// Replaces the value of `$timestamp`, if there is one.
pub fn with_timestamp(properties: &[u8], at_ms: u64) -> Cow<'_, [u8]> {
    let mut properties = without(properties, &[TIMESTAMP]);
    if let Cow::Owned(out) = &mut properties {
        put(out, ForwardedProperty::User(TIMESTAMP, &at_ms.to_string()));
    }
    properties
}

/// The result is borrowed if no user property has one of the names.
fn without<'a>(properties: &'a [u8], names: &[&str]) -> Cow<'a, [u8]> {
    let is_kept = |property: &ForwardedProperty<'_>| {
        let ForwardedProperty::User(name, _) = property else { return true };
        !names.contains(name)
    };
    if forwarded_properties(properties).all(|property| is_kept(&property)) {
        return Cow::Borrowed(properties);
    }
    let mut out = Vec::with_capacity(properties.len());
    forwarded_properties(properties).filter(is_kept).for_each(|property| put(&mut out, property));
    Cow::Owned(out)
}

/// A user name from a token or a certificate need not be a valid MQTT string. It is then left out,
/// because subscribers would treat the packet as malformed.
fn put(out: &mut Vec<u8>, property: ForwardedProperty<'_>) {
    let has_nul = matches!(property, ForwardedProperty::User(_, value) if value.contains('\0'));
    if has_nul || put_forwarded_property(out, property).is_err() {
        tracing::debug!("omitting a sender property that is not a valid MQTT string");
    }
}
