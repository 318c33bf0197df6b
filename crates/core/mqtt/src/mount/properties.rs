//! The names in the [encoded properties](crate::codec::Publish::properties) of a tenant's messages.

use std::borrow::Cow;

use super::names::Mount;
use crate::codec::ForwardedProperty::{ResponseTopic, User};
use crate::codec::{ForwardedProperty, forwarded_properties, put_forwarded_property};
use crate::topic::TopicError;

/// The User Property in which a sender rule names the publisher.
pub const SENDER_ID: &str = "$clientid";
/// The same for the publisher's user name.
pub const SENDER_USERNAME: &str = "$client_username";

impl Mount {
    /// Translates the Response Topic, so that whoever answers does so inside the tenant.
    pub fn properties<'a>(&self, own: Cow<'a, [u8]>) -> Result<Cow<'a, [u8]>, TopicError> {
        if self.client_prefix().is_empty() || !has_names(&own) {
            return Ok(own);
        }
        let mut global = Vec::with_capacity(own.len() + self.client_prefix().len());
        for property in forwarded_properties(&own) {
            if let ResponseTopic(topic) = property {
                put(&mut global, ResponseTopic(&self.topic(topic)?));
            } else {
                put(&mut global, property);
            }
        }
        Ok(global.into())
    }

    /// Leaves out a Response Topic and a sender that are outside the tenant, where they would be
    /// mistaken for its own. `publisher` is a global client ID.
    #[inline]
    pub fn own_properties<'a>(&self, global: &'a [u8], publisher: &str) -> Cow<'a, [u8]> {
        if self.client_prefix().is_empty() || !has_names(global) {
            return global.into();
        }
        let sender = self.own_client_id(publisher);
        let translated = forwarded_properties(global).filter_map(|property| match property {
            ResponseTopic(topic) => self.own_topic(topic).map(ResponseTopic),
            User(SENDER_ID, id) if id == publisher => sender.map(|id| User(SENDER_ID, id)),
            User(SENDER_ID | SENDER_USERNAME, _) => sender.and(Some(property)),
            User(..)
            | ForwardedProperty::PayloadIsText(_)
            | ForwardedProperty::ContentType(_)
            | ForwardedProperty::CorrelationData(_) => Some(property),
        });
        let mut own = Vec::with_capacity(global.len());
        translated.for_each(|property| put(&mut own, property));
        own.into()
    }
}

fn has_names(properties: &[u8]) -> bool {
    forwarded_properties(properties)
        .any(|it| matches!(it, ResponseTopic(_) | User(SENDER_ID | SENDER_USERNAME, _)))
}

fn put(out: &mut Vec<u8>, property: ForwardedProperty<'_>) {
    put_forwarded_property(out, property).expect("decoded fields and translated topics fit");
}
