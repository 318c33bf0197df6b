//! Sender properties: user properties that tell subscribers who sent a message, and when.
//!
//! The functions work on encoded properties, as in [`sluice_mqtt::codec::Publish::properties`].

use std::borrow::Cow;

use serde::Deserialize;
use serde_json::Value;
use sluice_mqtt::codec::{ForwardedProperty, forwarded_properties, put_forwarded_property};
use sluice_mqtt::disallowed::is_disallowed;
use sluice_mqtt::mount::{Mount, SENDER_ID as CLIENT_ID, SENDER_USERNAME as USERNAME};
use sluice_topic_index::Trie;

use crate::list::{self, RuleError};
use crate::template::Client;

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

    /// Returns the properties with which a message is published. `topic` is the client's own, and
    /// a rule can also name the global one. The client's ID must be global.
    ///
    /// Once there is a rule, the publisher's own sender properties are removed on all topics: a
    /// rewritten subscription can deliver any message under a topic that its client trusts.
    pub fn stamp<'a>(
        &self,
        topic: &str,
        mount: &Mount,
        properties: &'a [u8],
        client: &Client<'_>,
        now_ms: fn() -> u64,
    ) -> Cow<'a, [u8]> {
        // Another node may already have the first rule, and then trusts `username`.
        if self.is_empty() && username(properties, client.id).is_none() {
            return Cow::Borrowed(properties);
        }
        let mut properties = strip(properties);
        let has_global = || mount.topic(topic).is_ok_and(|global| self.contains(&global));
        if self.contains(topic) || (!mount.is_root() && has_global()) {
            let out = properties.to_mut();
            put(out, ForwardedProperty::User(CLIENT_ID, client.id));
            // The client cannot change the name in its token or certificate, so its messages are
            // not refused for it.
            if let Some(username) = client.username.filter(|name| !is_disallowed(name)) {
                put(out, ForwardedProperty::User(USERNAME, username));
            }
            put(out, ForwardedProperty::User(TIMESTAMP, &now_ms().to_string()));
        }
        properties
    }
}

/// The user name, if the sender properties name the message's real publisher. Even a node without
/// sender rules does not let a publisher set these. It only forwards those that name someone else,
/// such as the client of a bridged broker.
pub fn username<'a>(properties: &'a [u8], publisher: &str) -> Option<&'a str> {
    let value_of = |wanted: &str| {
        forwarded_properties(properties).find_map(|property| {
            let ForwardedProperty::User(name, value) = property else { return None };
            (name == wanted).then_some(value)
        })
    };
    value_of(USERNAME).filter(|_| value_of(CLIENT_ID) == Some(publisher))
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

/// A user name from a token or a certificate can be too long for MQTT. It is then left out.
fn put(out: &mut Vec<u8>, property: ForwardedProperty<'_>) {
    if put_forwarded_property(out, property).is_err() {
        tracing::debug!("omitting a sender property that is not a valid MQTT string");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_claimed_user_name_survives_a_node_without_rules() {
        let (rules, client) =
            (SenderTopics::default(), Client { id: "c", username: None, address: None });
        for ids in [&[][..], &["c"], &["other"], &["other", "c"], &["c", "other"]] {
            let mut claimed = Vec::new();
            put(&mut claimed, ForwardedProperty::User(USERNAME, "admin"));
            for id in ids {
                put(&mut claimed, ForwardedProperty::User(CLIENT_ID, id));
            }
            let stored = rules.stamp("t", Mount::root(), &claimed, &client, || 0);
            assert_eq!(username(&stored, "c"), None, "{ids:?}");
        }
    }
}
