//! Topics, filters and client IDs.

use std::borrow::Cow;
use std::sync::Arc;

use super::tenant_name::{TenantName, is_valid};
use crate::client_id::ClientId;
use crate::prefixes::ReplayFilter;
use crate::requested_filter::RequestedFilter;
use crate::sparkplug;
use crate::topic::{TENANT_ROOT, TopicError, TopicFilter, check_topic_name, split_tenant};

/// The name of a group cannot contain `/`.
const GROUP_ROOT: &str = "$tenant:";

/// The part of the broker that a client sees. Cloning is cheap. The default is [`Mount::root`].
///
/// The methods named `own_…` return `None` for a name outside the mount.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mount(Option<Arc<Point>>);

#[derive(Debug, PartialEq, Eq)]
enum Point {
    Prefix(Box<str>),
    /// `$tenant/<name>/`.
    Tenant(Box<str>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a mount point must be a topic without + and #, and must not start with $")]
pub struct InvalidPrefix;

impl Mount {
    /// The whole broker: own and global names are the same.
    pub fn root() -> &'static Self {
        &Self(None)
    }

    pub fn tenant(name: &TenantName) -> Self {
        Self(Some(Arc::new(Point::Tenant(format!("{TENANT_ROOT}{name}/").into()))))
    }

    /// Only puts a text before topics, as Mosquitto and EMQX do. Unless that text ends in `/`, no
    /// filter can start with a wildcard.
    pub fn prefix(text: &str) -> Result<Self, InvalidPrefix> {
        if text.starts_with('$') || check_topic_name(text).is_err() {
            return Err(InvalidPrefix);
        }
        Ok(Self(Some(Arc::new(Point::Prefix(text.into())))))
    }

    /// The mount of the tenant that a global client ID names, or else the root.
    pub fn of_client(global: &str) -> Self {
        let name = tenant_of_client(global).and_then(|name| TenantName::new(name).ok());
        name.as_ref().map(Self::tenant).unwrap_or_default()
    }

    #[inline]
    pub fn is_root(&self) -> bool {
        self.0.is_none()
    }

    #[inline]
    pub fn tenant_name(&self) -> Option<&str> {
        self.client_prefix().strip_prefix(TENANT_ROOT)?.strip_suffix('/')
    }

    /// The start of all global client IDs. Only a tenant has one.
    #[inline]
    pub fn client_prefix(&self) -> &str {
        match self.0.as_deref() {
            Some(Point::Tenant(prefix)) => prefix,
            Some(Point::Prefix(_)) | None => "",
        }
    }

    /// The start of the global topics, except for a tenant's topics that start with `$`.
    pub fn topic_prefix(&self) -> &str {
        self.prefix_for("")
    }

    /// A tenant's topic starts with `$` in both forms or in neither, so `name` can be either.
    #[inline]
    fn prefix_for(&self, name: &str) -> &str {
        match self.0.as_deref() {
            None => "",
            Some(Point::Tenant(prefix)) if !name.starts_with('$') => &prefix[TENANT_ROOT.len()..],
            Some(Point::Tenant(prefix) | Point::Prefix(prefix)) => prefix,
        }
    }

    /// For a tenant, two filters that together match all its topics. The first also matches a few
    /// that are [not its own](Self::own_topic), such as its bare name.
    pub fn all_topics(&self) -> [String; 2] {
        ["", "$"].map(|start| format!("{}#", self.prefix_for(start)))
    }

    /// Also translates a filter without a prefix such as `$share/…/`. The caller must split off
    /// `$delayed/…/` first.
    #[inline]
    pub fn topic<'a>(&self, own: &'a str) -> Result<Cow<'a, str>, TopicError> {
        match self.prefix_for(own) {
            "" => Ok(own.into()),
            _ if own.is_empty() => Err(TopicError::Empty),
            prefix if prefix.len() + own.len() > usize::from(u16::MAX) => Err(TopicError::TooLong),
            prefix => Ok([prefix, own].concat().into()),
        }
    }

    #[inline]
    pub fn own_topic<'a>(&self, global: &'a str) -> Option<&'a str> {
        if self.is_root() {
            return Some(global);
        }
        let prefix = self.prefix_for(global);
        // `acme/$SYS/x` must not pass for the tenant's `$SYS/x`.
        global.strip_prefix(prefix).filter(|own| !own.is_empty() && self.prefix_for(own) == prefix)
    }

    /// The result is [expanded](TopicFilter::expanded).
    pub fn filter(&self, own: &TopicFilter) -> Result<TopicFilter, TopicError> {
        let own = own.expanded()?;
        if self.is_root() {
            return Ok(own);
        }
        let Some((front, topics)) = split_filter(&own) else { return Ok(own) };
        let topics = self.topic(topics)?;
        TopicFilter::new(&match own.share_name().zip(self.tenant_name()) {
            Some((group, tenant)) => format!("$share/{GROUP_ROOT}{tenant}:{group}/{topics}"),
            None => format!("{front}{topics}"),
        })
    }

    pub fn own_filter(&self, global: &TopicFilter) -> Option<TopicFilter> {
        let parts = if self.is_root() { None } else { split_filter(global) };
        let Some((front, topics)) = parts else { return Some(global.clone()) };
        let topics = self.own_topic(topics)?;
        let own = TopicFilter::new(&match global.share_name() {
            Some(group) => format!("$share/{}/{topics}", self.own_group(group)?),
            None => format!("{front}{topics}"),
        });
        // `site/$share/g/a` is no shared subscription.
        own.ok().filter(|own| self.filter(own).as_ref() == Ok(global))
    }

    /// Translates the name of a shared group.
    pub fn own_group<'a>(&self, global: &'a str) -> Option<&'a str> {
        let Some(tenant) = self.tenant_name() else { return Some(global) };
        global.strip_prefix(GROUP_ROOT)?.strip_prefix(tenant)?.strip_prefix(':')
    }

    /// Translates the result of a rewrite rule: the new filter, and the way back from its topics.
    pub fn rewritten(
        &self,
        new: &TopicFilter,
        requested: &RequestedFilter,
    ) -> Result<(TopicFilter, RequestedFilter), TopicError> {
        let prefix = self.prefix_for(split_filter(new).map_or("", |(_, topics)| topics));
        let added = prefix.matches('/').count();
        let moved = |level: &Option<u16>| u16::try_from(usize::from((*level)?) + added).ok();
        let levels = requested.wildcard_levels().iter().map(moved).collect();
        Ok((self.filter(new)?, RequestedFilter::new(self.filter(requested.filter())?, levels)))
    }

    /// Like [`sparkplug::certificate_topic`], for a publisher in this mount. Both topics are global.
    #[inline]
    pub fn certificate_topic(&self, global: &str) -> Option<String> {
        if self.client_prefix().is_empty() {
            return sparkplug::certificate_topic(global);
        }
        let own = sparkplug::certificate_topic(self.own_topic(global)?)?;
        self.topic(&own).ok().map(Cow::into_owned)
    }

    /// The result can be longer than MQTT allows.
    pub fn client_id(&self, own: &str) -> ClientId {
        match self.client_prefix() {
            "" => ClientId::new(own),
            prefix => ClientId::new(&[prefix, own].concat()),
        }
    }

    pub fn own_client_id<'a>(&self, global: &'a str) -> Option<&'a str> {
        global.strip_prefix(self.client_prefix())
    }
}

/// Returns what stays in front, and the topics. A replay of a whole stream names no topics.
fn split_filter(filter: &TopicFilter) -> Option<(&str, &str)> {
    let topics = match filter.replay() {
        None => filter.plain(),
        Some(ReplayFilter::Named { topics, .. }) => topics?,
        Some(ReplayFilter::WithOffset { topics, .. }) => topics,
    };
    Some((filter.as_str().strip_suffix(topics)?, topics))
}

/// The tenant that a global client ID names. It need not exist.
#[inline]
pub fn tenant_of_client(global: &str) -> Option<&str> {
    let (name, _) = global.strip_prefix(TENANT_ROOT)?.split_once('/')?;
    is_valid(name).then_some(name)
}

/// The tenant that the global filter of a shared group names. It need not exist.
pub fn tenant_of_group(global: &str) -> Option<&str> {
    let (name, _) = global.strip_prefix("$share/")?.strip_prefix(GROUP_ROOT)?.split_once(':')?;
    is_valid(name).then_some(name)
}

/// The tenant to which a global topic belongs, if there is one of that name.
pub fn tenant_of_topic(global: &str) -> Option<&str> {
    let ordinary = || global.split_once('/').filter(|(_, own)| !own.starts_with('$'));
    let (name, own) = split_tenant(global).or_else(ordinary)?;
    (is_valid(name) && !own.is_empty()).then_some(name)
}
