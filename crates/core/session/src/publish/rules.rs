//! Applies the prefix `$delayed/`, rewrite rules, sender rules and the mount to a message, in this
//! order.

use std::borrow::Cow;
use std::sync::Arc;

use ahash::AHashMap;
use sluice_mqtt::codec::Publish;
use sluice_mqtt::mount::Mount;
use sluice_routing::split_delayed;
use sluice_rules::{Client, FillError, RuleStore, Rules, sender};
use sluice_telemetry::{Throttle, clock};
use sluice_tenants::Tenants;

use crate::client::conn::Conn;

/// A connection remembers rewritten topics up to this size, and then starts again.
const CACHE_BYTES: usize = 16 << 10;
/// The memory of a remembered topic in addition to its texts.
const ENTRY_BYTES: usize = 64;

static FAILED_REWRITE_LOG: Throttle = Throttle::per_minute();

/// Where and when a message is published.
pub struct Destination<'a> {
    /// The publisher's topic, without `$delayed/…/`.
    requested: Cow<'a, str>,
    /// The result of a rewrite rule, and the length of its `$delayed/…/`.
    rewritten: Option<(Arc<str>, usize)>,
    due_ms: Option<u64>,
}

impl<'a> Destination<'a> {
    /// `topic` and the result are own names of `mount`.
    pub fn new(
        topic: &'a str,
        rules: &Rules,
        tenants: &Tenants,
        mount: &Mount,
        client: Option<&Client<'_>>,
    ) -> Result<Self, FillError> {
        let rewrite = |own: &str| Ok(rules.rewrites().topic(own, client)?.map(Arc::from));
        Self::of(topic, |topic| rewrite_in_tenant(tenants, mount, topic, rewrite))
    }

    fn of(
        topic: &'a str,
        rewrite: impl FnOnce(&str) -> Result<Option<Arc<str>>, FillError>,
    ) -> Result<Self, FillError> {
        let (own_due_ms, requested) = split(topic);
        let requested = Cow::from(requested);
        let Some(new) = rewrite(&requested)? else {
            return Ok(Self { requested, rewritten: None, due_ms: own_due_ms });
        };
        let (due_ms, rest) = split(&new);
        let prefix_len = new.len() - rest.len();
        Ok(Self { requested, rewritten: Some((new, prefix_len)), due_ms: due_ms.max(own_due_ms) })
    }

    pub fn topic(&self) -> &str {
        self.rewritten.as_ref().map_or(&*self.requested, |(topic, start)| &topic[*start..])
    }

    /// The topic that a rule has replaced, if any.
    pub fn replaced(&self) -> Option<&str> {
        self.rewritten.as_ref().map(|_| &*self.requested)
    }

    pub fn has_invalid_delay(&self) -> bool {
        self.topic().starts_with("$delayed/")
    }

    /// `None` unless the message is delayed.
    pub(super) fn due_ms(&self) -> Option<u64> {
        self.due_ms
    }

    /// Makes all names global. Returns `None` if one is empty, or becomes too long.
    pub(super) fn mounted<'p>(
        mut self,
        mount: &Mount,
        properties: Cow<'p, [u8]>,
    ) -> Option<(Self, Cow<'p, [u8]>)> {
        if !mount.is_root() {
            if self.rewritten.is_some() {
                self.rewritten = Some((mount.topic(self.topic()).ok()?.into(), 0));
            }
            self.requested = mount.topic(&self.requested).ok()?.into_owned().into();
        }
        Some((self, mount.properties(properties).ok()?))
    }

    /// Returns the properties with which the message is published. The client's ID is global.
    pub(super) fn stamp<'p>(
        &self,
        rules: &Rules,
        mount: &Mount,
        properties: &'p [u8],
        retain: bool,
        client: &Client<'_>,
    ) -> Cow<'p, [u8]> {
        if (retain || self.due_ms.is_some()) && rules.sender().is_empty() {
            // A sender rule can be added before the message is delivered.
            return sender::strip(properties);
        }
        rules.sender().stamp(self.topic(), mount, properties, client, clock::wall_ms)
    }
}

/// Rules see a tenant's topic under its own name, even if the publisher is outside. The message thus
/// stays in that tenant, and follows its subscriptions.
pub(crate) fn rewrite_in_tenant<T: AsRef<str> + From<String>>(
    tenants: &Tenants,
    publisher: &Mount,
    topic: &str,
    rewrite: impl FnOnce(&str) -> Result<Option<T>, FillError>,
) -> Result<Option<T>, FillError> {
    let tenant = if publisher.is_root() { tenants.of_topic(topic) } else { None };
    let Some(mount) = tenant.as_ref().map(|tenant| tenant.mount()) else { return rewrite(topic) };
    let Some(new) = rewrite(mount.own_topic(topic).unwrap_or(topic))? else { return Ok(None) };
    let (_, own) = split(new.as_ref());
    let delay = new.as_ref().strip_suffix(own).unwrap_or_default();
    Ok(Some(format!("{delay}{}", mount.topic(own)?).into()))
}

fn split(topic: &str) -> (Option<u64>, &str) {
    split_delayed(topic, clock::wall_ms).map_or((None, topic), |(due, rest)| (Some(due), rest))
}

/// One connection's snapshot of the rules.
pub(super) struct ConnectionRules {
    rules: Arc<Rules>,
    /// Clients repeat their topics, and a regular expression is slow compared to the rest of a
    /// PUBLISH.
    results: AHashMap<Box<str>, Option<Arc<str>>>,
    result_bytes: usize,
}

impl ConnectionRules {
    /// Replaces the snapshot in `slot` if it is missing or outdated.
    pub(super) fn current<'a>(slot: &'a mut Option<Box<Self>>, store: &RuleStore) -> &'a mut Self {
        slot.take_if(|own| own.rules.publish_version() != store.publish_version());
        slot.get_or_insert_with(|| {
            Box::new(Self { rules: store.current(), results: AHashMap::new(), result_bytes: 0 })
        })
    }

    /// Returns the destination and the properties of a message, or `None` if its rewrite fails.
    pub(super) fn apply<'a>(
        &mut self,
        topic: &'a str,
        publish: &'a Publish<'_>,
        conn: &Conn,
        tenants: &Tenants,
    ) -> Option<(Destination<'a>, Cow<'a, [u8]>)> {
        let client = conn.rule_client();
        let sender = Client { id: conn.client_id.as_str(), ..client };
        let destination = Destination::of(topic, |topic| {
            rewrite_in_tenant(tenants, conn.mount(), topic, |own| self.rewrite(own, &client))
        });
        let destination = destination.inspect_err(|error| warn(sender.id, topic, *error)).ok()?;
        let properties = destination.stamp(
            &self.rules,
            conn.mount(),
            &publish.properties,
            publish.retain,
            &sender,
        );
        Some((destination, properties))
    }

    fn rewrite(&mut self, topic: &str, client: &Client<'_>) -> Result<Option<Arc<str>>, FillError> {
        if let Some(known) = self.results.get(topic) {
            return Ok(known.clone());
        }
        let rewrites = self.rules.rewrites();
        if rewrites.rule_for_topic(topic).is_none() {
            return Ok(None);
        }
        let new: Option<Arc<str>> = rewrites.topic(topic, Some(client))?.map(Arc::from);
        self.result_bytes += ENTRY_BYTES + topic.len() + new.as_deref().map_or(0, str::len);
        if self.result_bytes <= CACHE_BYTES {
            self.results.insert(topic.into(), new.clone());
        } else {
            self.results.clear();
            self.result_bytes = 0;
        }
        Ok(new)
    }
}

fn warn(client_id: &str, topic: &str, reason: FillError) {
    if let Some(suppressed) = FAILED_REWRITE_LOG.ready() {
        let text = "refusing a message whose topic cannot be rewritten";
        tracing::warn!(client_id, topic, %reason, suppressed, "{text}");
    }
}
