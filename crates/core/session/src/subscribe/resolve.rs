//! Finds the filters that a client's own filter stands for.

use sluice_mqtt::mount::Mount;
use sluice_mqtt::{RequestedFilter, TopicFilter, is_integration_topic};
use sluice_rules::{Client, RewriteChange, Rewrites};

use super::change::Subscribing;
use super::denial::Denial;
use super::streams::catalog::requested_offset;

/// Applies the rewrite rules within a mount. The filter and the results are global.
pub(super) fn rewrite(
    rules: &Rewrites,
    mount: &Mount,
    filter: &TopicFilter,
    client: &Client<'_>,
) -> Result<Option<(TopicFilter, RequestedFilter)>, Denial> {
    let own = mount.own_filter(filter).ok_or(Denial::OutsideMount)?;
    match rules.filter(&own, client).map_err(|_| Denial::RewriteFailed)? {
        Some((new, _)) if new.has_queue_prefix() => Err(Denial::RewriteFailed),
        Some((new, requested)) => {
            mount.rewritten(&new, &requested).map(Some).map_err(|_| Denial::Unmountable)
        }
        None => Ok(None),
    }
}

/// Completes "moved to `target` …" for the timeline.
pub(super) fn cause_of_move(
    mount: &Mount,
    own: &TopicFilter,
    target: &TopicFilter,
    before: Option<&Rewrites>,
    after: &Rewrites,
) -> String {
    let name = |rules: &Rewrites| Some(rules.name(rules.rule_for_filter(&mount.own_filter(own)?)?));
    match (name(after).filter(|_| own != target), before.and_then(name)) {
        (Some(rule), _) => format!("by {rule}"),
        (None, Some(rule)) => format!("because {rule} no longer applies"),
        (None, None) => "because the rewrite rules have changed".to_owned(),
    }
}

impl Subscribing {
    /// A global topic in each form in which rewrite rules can see it.
    pub(crate) fn topics_for_rules<'a>(&self, topic: &'a str) -> impl Iterator<Item = &'a str> {
        self.security.memberships.names_for_rules(topic).into_iter().map(|(_, own)| own)
    }

    /// A global filter as rewrite rules see it for the publishers with another mount point.
    pub(super) fn filters_of_others<'a>(&self, mount: &Mount, filter: &'a str) -> Vec<&'a str> {
        let own = mount.own_topic(filter);
        let is_outside_tenants = self.security.tenants().of_topic(filter).is_none();
        self.topics_for_rules(filter).filter(|it| is_outside_tenants && Some(*it) != own).collect()
    }

    /// The mount in which rewrite rules see a global filter. If a client outside names a tenant's
    /// topics, its subscription must follow them.
    pub(super) fn rule_mount(&self, client: &Mount, filter: &TopicFilter) -> Mount {
        let is_outside = client.is_root() && !filter.is_replay();
        match self.security.tenants().of_topic(filter.plain()).filter(|_| is_outside) {
            Some(tenant) if !filter.is_shared() => tenant.mount().clone(),
            // The group stays outside.
            Some(tenant) if !filter.plain().starts_with('$') => {
                Mount::prefix(tenant.mount().topic_prefix()).unwrap_or_default()
            }
            Some(_) | None => client.clone(),
        }
    }

    /// A filter such as `+/old/#` spans tenants and other topics, so it cannot follow their rewrites.
    pub(crate) fn cut_off_in_tenants(
        &self,
        rules: &RewriteChange,
        mount: &Mount,
        filter: &TopicFilter,
    ) -> Option<String> {
        let sees_tenants = mount.is_root() && !self.security.tenants().is_empty();
        let own = ["+/", "$tenant/+/"].iter().find_map(|any| filter.plain().strip_prefix(any));
        let own = own.filter(|_| sees_tenants)?;
        Some(format!("within tenants, {}", rules.cut_off(own, own, None)?))
    }

    /// Returns the filters that the client's topic rules must allow for a SUBSCRIBE, or why it is
    /// refused under any rules.
    pub(crate) fn checked_filters(
        &self,
        mount: &Mount,
        filter: &TopicFilter,
        client: &Client<'_>,
    ) -> Result<Vec<TopicFilter>, &'static str> {
        let own = filter.expanded().map_err(|_| Denial::IncompleteFilter.text())?;
        let rules = self.rules.current();
        let within = if mount.is_root() { self.rule_mount(mount, &own) } else { Mount::default() };
        let (new, _) =
            rewrite(rules.rewrites(), &within, &own, client).map_err(Denial::text)?.unzip();
        requested_offset(new.as_ref().unwrap_or(&own), None).map_err(Denial::text)?;
        let topics = |filter: TopicFilter| match self.catalog.topics(Mount::root(), &filter) {
            Ok(topics) if is_integration_topic(topics.plain()) => {
                Err("only integrations receive these topics")
            }
            topics => topics.map_err(Denial::text),
        };
        let can_receive = new.as_ref().unwrap_or(&own).can_receive();
        let filters = std::iter::once(own).chain(new).map(topics).collect::<Result<_, _>>()?;
        can_receive.then_some(filters).ok_or(Denial::Unserved.text())
    }
}
