//! Lets administrators change the subscriptions of a session, connected or not. The checks are
//! those of a SUBSCRIBE, but one refusal cancels the whole edit.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sluice_mqtt::{ClientId, SubscriptionOptions, TopicFilter};
use sluice_security::Decisions;

use super::change::{Change, Request, Subscribing};
use super::service::Subscription;

/// A request to the node that owns the session. That node validates the filters.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SubscriptionEdit {
    /// Each filter, with its options as in a SUBSCRIBE and its Subscription Identifier.
    subscribe: Vec<(String, u8, Option<u32>)>,
    unsubscribe: Option<Vec<String>>,
}

impl SubscriptionEdit {
    /// If `unsubscribe` is `None`, all other subscriptions are deleted.
    pub fn new(
        subscribe: Vec<(String, SubscriptionOptions)>,
        unsubscribe: Option<Vec<String>>,
    ) -> Self {
        let encode = |(filter, options): (String, SubscriptionOptions)| {
            (filter, options.to_byte(), options.subscription_id)
        };
        Self { subscribe: subscribe.into_iter().map(encode).collect(), unsubscribe }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EditError {
    NoSession,
    NotSubscribed(String),
    Refused {
        filter: String,
        reason: String,
    },
    /// Storage or the session's node has not answered, or the client has just connected or
    /// disconnected. The edit may have taken effect.
    Unavailable,
}

impl Subscribing {
    /// Cancel safe: no.
    pub(crate) async fn edit(
        &self,
        client_id: &ClientId,
        edit: &SubscriptionEdit,
    ) -> Result<(), EditError> {
        let (conn, grant) = match self.registry.lock(client_id).await.session() {
            Some(session) if session.conn.is_some() || session.is_resumable() => {
                (session.conn.clone(), session.grant.clone())
            }
            Some(_) | None => return Err(EditError::NoSession),
        };
        let decisions = match grant.filter(|grant| grant.has_topic_service()) {
            Some(grant) => self.ask_service(&grant, &self.edited(client_id, edit)).await,
            None => Decisions::default(),
        };
        let change = self.begin(client_id, conn.as_ref(), true, decisions).await;
        let mut change = change.map_err(|_| EditError::Unavailable)?;
        let rewritten = change.rewritten();
        let mut wanted = BTreeMap::new();
        for (text, options, id) in &edit.subscribe {
            let options = SubscriptionOptions::from_byte(*options, *id);
            let options = options.ok_or_else(|| refused(text, "its options are invalid"))?;
            wanted.insert(parse(&change, &rewritten, text)?, options);
        }
        let unwanted = match &edit.unsubscribe {
            Some(texts) => texts.iter().map(|text| parse(&change, &rewritten, text)).collect(),
            None => Ok(self.filters(client_id)),
        };
        for filter in unwanted?.iter().filter(|filter| !wanted.contains_key(*filter)) {
            change.options(filter).ok_or_else(|| EditError::NotSubscribed(filter.to_string()))?;
            change.delete_because(filter, "removed by an administrator".to_owned());
        }
        wanted.retain(|filter, options| change.options(filter) != Some(*options));
        for (filter, options) in wanted {
            let requested = change.requested(&filter);
            let request =
                Request { filter: filter.clone(), options, requested, offset: None, succeeds: &[] };
            change.add(request).await.map_err(|denial| refused(filter.as_str(), denial.text()))?;
        }
        let committed = change.commit().await;
        change.finish();
        if let (Err(end), Some(conn)) = (committed, &conn) {
            conn.end(end);
        }
        if committed == Ok(true) { Ok(()) } else { Err(EditError::Unavailable) }
    }

    /// The subscriptions that the edit may add or change, as [`parse`] finds them.
    fn edited(&self, client_id: &ClientId, edit: &SubscriptionEdit) -> Vec<Subscription> {
        let stored = self.stored(client_id);
        let by_filter: BTreeMap<_, _> =
            stored.iter().flat_map(|it| [(it.own(), it), (&it.filter, it)]).collect();
        let subscription = |(text, options, id): &(String, u8, Option<u32>)| {
            let qos = SubscriptionOptions::from_byte(*options, *id)?.qos;
            let filter = TopicFilter::new(text).and_then(|it| it.expanded()).ok()?;
            let old = by_filter.get(&filter);
            let requested = old.and_then(|old| old.requested.clone());
            Some(Subscription {
                filter: old.map_or(filter, |old| old.filter.clone()),
                requested,
                qos,
            })
        };
        edit.subscribe.iter().filter_map(subscription).collect()
    }
}

/// Returns the filter as it is stored. `text` can also be the form that the client has sent.
fn parse(
    change: &Change<'_>,
    rewritten: &BTreeMap<TopicFilter, TopicFilter>,
    text: &str,
) -> Result<TopicFilter, EditError> {
    let expand = |filter: TopicFilter| match change.options(&filter) {
        Some(_) => Ok(filter),
        None => filter.expanded().map(|own| rewritten.get(&own).cloned().unwrap_or(own)),
    };
    let filter = TopicFilter::new(text).and_then(expand);
    filter.map_err(|error| refused(text, &format!("the filter {error}")))
}

fn refused(filter: &str, reason: &str) -> EditError {
    EditError::Refused { filter: filter.to_owned(), reason: reason.to_owned() }
}
