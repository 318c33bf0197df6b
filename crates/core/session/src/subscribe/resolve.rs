//! Finds the filters that a client's own filter stands for.

use sluice_mqtt::{RequestedFilter, TopicFilter, is_integration_topic};
use sluice_rules::Client;

use super::change::Subscribing;
use super::denial::Denial;
use super::streams::catalog::requested_offset;

impl Subscribing {
    /// Applies the rewrite rules to an [expanded](TopicFilter::expanded) filter.
    pub(super) fn rewrite(
        &self,
        own: &TopicFilter,
        client: &Client<'_>,
    ) -> Result<Option<(TopicFilter, RequestedFilter)>, Denial> {
        let rewritten = self.rules.current().rewrites().filter(own, client);
        match rewritten.map_err(|_| Denial::RewriteFailed)? {
            Some((new, _)) if new.is_replay() || new.has_queue_prefix() => {
                Err(Denial::RewriteFailed)
            }
            rewritten => Ok(rewritten),
        }
    }

    /// Returns the filters that the client's topic rules must allow for a SUBSCRIBE, or why it is
    /// refused under any rules.
    pub(crate) fn checked_filters(
        &self,
        filter: &TopicFilter,
        client: &Client<'_>,
    ) -> Result<Vec<TopicFilter>, &'static str> {
        let own = filter.expanded().map_err(|_| Denial::IncompleteFilter.text())?;
        let (new, _) = self.rewrite(&own, client).map_err(Denial::text)?.unzip();
        requested_offset(&own, None).map_err(Denial::text)?;
        let topics = |filter: TopicFilter| match self.catalog.topics(&filter) {
            Ok(topics) if is_integration_topic(topics.plain()) => {
                Err("only integrations receive these topics")
            }
            topics => topics.map_err(Denial::text),
        };
        std::iter::once(own).chain(new).map(topics).collect()
    }
}
