//! Which topics cross the bridge, and what they are called on the other side.

use std::sync::Arc;

use serde::Deserialize;
use serde_json::Value;
use sluice_mqtt::{
    QoS, TopicFilter, check_topic_name, has_reserved_prefix, is_integration_topic, is_reserved,
    matches, overlap,
};

use crate::config_reader::ConfigReader;
use crate::reshape::receive_setting;
use crate::template::Template;

const TOPICS: &str = "clientConfiguration.topics";
const SEND_TOPIC: &str = "clientConfiguration.topicName";
const EVENTS_TOPIC: &str = "clientConfiguration.eventsTopicName";
const RECEIVE_FILTERS: &str = "clientConfiguration.receiveTopicFilters";
const RECEIVE_TOPIC: &str = "clientConfiguration.receiveTopicName";
const STATE_TOPIC: &str = "clientConfiguration.stateTopic";

const MAX_TOPICS: usize = 1000;

/// An entry of `topics`, which means the same as a `topic` line of Mosquitto.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, expecting = "an object with a pattern")]
struct Entry {
    pattern: String,
    #[serde(default)]
    direction: Direction,
    qos: Option<u8>,
    #[serde(default)]
    local_prefix: String,
    #[serde(default)]
    remote_prefix: String,
}

#[derive(Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Direction {
    #[default]
    Out,
    In,
    Both,
}

/// How a topic changes when it crosses the bridge.
#[derive(Clone, Default)]
pub(super) enum Rename {
    #[default]
    No,
    Prefix {
        old: String,
        new: String,
    },
    Template(Arc<Template>),
}

impl Rename {
    fn prefix(old: &str, new: &str) -> Self {
        if old.is_empty() && new.is_empty() {
            return Self::No;
        }
        Self::Prefix { old: old.into(), new: new.into() }
    }

    /// A template such as `site/${topic}` only adds a prefix, so it can be reversed.
    fn of_template(text: &str, template: Template) -> Self {
        match text.strip_suffix("${topic}").filter(|prefix| *prefix == template.prefix()) {
            Some(prefix) => Self::prefix("", prefix),
            None => Self::Template(Arc::new(template)),
        }
    }

    /// Returns the new topic, or else the template, which needs the whole message.
    pub(super) fn apply(&self, topic: &str) -> Result<String, &Template> {
        match self {
            Self::No => Ok(topic.to_owned()),
            Self::Prefix { old, new } => {
                Ok(replace_prefix(topic, old, new).unwrap_or(topic.into()))
            }
            Self::Template(template) => Err(template),
        }
    }

    fn reverse(&self, topic: &str) -> Option<String> {
        match self {
            Self::No => Some(topic.to_owned()),
            Self::Prefix { old, new } => replace_prefix(topic, new, old),
            Self::Template(_) => None,
        }
    }
}

/// Returns `None` if the topic lacks the prefix, or would become empty. The filter `a/#` also matches
/// the topic `a`, so a prefix may occur without its last slash.
fn replace_prefix(topic: &str, old: &str, new: &str) -> Option<String> {
    let renamed = match topic.strip_prefix(old) {
        Some(rest) => [new, rest].concat(),
        None if old.strip_suffix('/') == Some(topic) => new.strip_suffix('/')?.to_owned(),
        None => return None,
    };
    (!renamed.is_empty()).then_some(renamed)
}

/// The messages that match a filter cross the bridge in one direction, with at most this QoS.
#[derive(Clone)]
pub(super) struct Route {
    pub(super) filter: TopicFilter,
    pub(super) qos: QoS,
    rename: Rename,
    /// The setting that defines the route.
    pub(super) field: &'static str,
    /// A part of the Subscription Identifier, if the bridge subscribes to another filter that overlaps.
    pub(super) id: Option<u32>,
}

impl Route {
    /// A subscription to one of this route's topics.
    pub(super) fn narrowed_to(&self, topic: &str) -> Option<Self> {
        let filter =
            TopicFilter::new(topic).ok().filter(|_| matches(self.filter.as_str(), topic))?;
        Some(Self { filter, rename: self.rename.clone(), ..*self })
    }

    /// A filter for the topics that the messages have afterwards, if there is one.
    fn renamed_filter(&self) -> Option<TopicFilter> {
        let renamed = self.rename.apply(self.filter.plain()).ok()?;
        TopicFilter::new(&renamed).ok().filter(|_| !self.filter.is_shared())
    }
}

#[derive(Default)]
pub(super) struct Topics {
    sent: Vec<Route>,
    received: Vec<Route>,
    /// For messages that match no route: examples, and those that a former filter has queued.
    default_rename: Rename,
    events_rename: Rename,
    /// The bridge publishes its state on each broker separately, so it never receives this topic.
    state: Option<String>,
    reshapes_received: bool,
}

impl Topics {
    pub(super) fn read(settings: &mut ConfigReader<'_>) -> Self {
        let mut topics = Self {
            default_rename: read_send_topic(settings),
            events_rename: read_events_topic(settings),
            state: read_state_topic(settings),
            reshapes_received: receive_setting(settings).is_some(),
            ..Self::default()
        };
        match settings.value(TOPICS) {
            None => {}
            Some(Value::Array(entries)) if entries.len() <= MAX_TOPICS => {
                for entry in entries {
                    if let Err(reason) = topics.add(entry) {
                        settings.error(TOPICS, format!("{entry}: {reason}"));
                    }
                }
            }
            Some(_) => {
                settings.error(TOPICS, format!("expected a list of up to {MAX_TOPICS} topics"))
            }
        }
        let routes = |filters: Vec<TopicFilter>, rename: Rename, field| {
            let qos = QoS::ExactlyOnce;
            filters.into_iter().map(move |filter| Route {
                filter,
                qos,
                rename: rename.clone(),
                field,
                id: None,
            })
        };
        // The caller of `open` reports the errors in this setting.
        let filters = settings.filters("topicFilters").unwrap_or_default();
        topics.sent.extend(routes(filters, topics.default_rename.clone(), "topicFilters"));
        let filters = settings.filters(RECEIVE_FILTERS);
        let filters = settings.value_or_report(RECEIVE_FILTERS, filters);
        let rename = read_receive_topic(settings, &filters);
        topics.received.extend(routes(filters, rename, RECEIVE_FILTERS));
        topics
    }

    fn add(&mut self, entry: &Value) -> Result<(), String> {
        let Entry { pattern, direction, qos, local_prefix, remote_prefix } =
            Entry::deserialize(entry).map_err(|error| error.to_string())?;
        let qos = QoS::from_bits(qos.unwrap_or(2)).ok_or("expected a qos from 0 to 2")?;
        let route = |old: &str, new: &str| {
            if old.contains(['+', '#']) {
                return Err("a prefix cannot contain wildcards".to_owned());
            }
            let text = format!("{old}{pattern}");
            let filter = TopicFilter::new(&text);
            let filter = filter.map_err(|_| format!("{text:?} is not a valid topic filter"))?;
            // Received topics do not contain the `$share/<group>/` of their filter.
            let old = old.get(text.len() - filter.plain().len()..).unwrap_or_default();
            Ok(Route { filter, qos, rename: Rename::prefix(old, new), field: TOPICS, id: None })
        };
        let sent = route(&local_prefix, &remote_prefix)?;
        let received = route(&remote_prefix, &local_prefix)?;
        if direction != Direction::In && (sent.filter.is_shared() || received.filter.is_shared()) {
            return Err("a shared subscription needs the direction in".into());
        }
        if has_reserved_prefix(sent.filter.plain()) || has_reserved_prefix(&local_prefix) {
            return Err("in Sluice, this topic is reserved; set a localPrefix".into());
        }
        self.sent.extend((direction != Direction::In).then_some(sent));
        self.received.extend((direction != Direction::Out).then_some(received));
        Ok(())
    }

    pub(super) fn state(&self) -> Option<&str> {
        self.state.as_deref()
    }

    /// The routes from the other broker.
    pub(super) fn received(&self) -> &[Route] {
        &self.received
    }

    /// Whether the bridge filters or changes received messages. Then no topic mirrors another.
    pub(super) fn reshapes_received(&self) -> bool {
        self.reshapes_received
    }

    fn mirrored(&self) -> impl Iterator<Item = &Route> {
        self.received.iter().filter(|route| !self.reshapes_received && !route.filter.is_shared())
    }

    /// Whether a received message may get this topic in Sluice. As everywhere, a wildcard does not
    /// stand for `$aws`: the other broker must not reach that by publishing to `PREFIX/$aws`.
    pub(super) fn may_arrive_on(&self, local: &str) -> bool {
        let names_it = |route: &Route| match &route.rename {
            Rename::Template(template) => template.prefix().starts_with('$'),
            Rename::No | Rename::Prefix { .. } => {
                route.rename.apply(route.filter.plain()).is_ok_and(|own| matches(&own, local))
            }
        };
        // The inbox decides about reserved topics.
        !local.starts_with('$') || has_reserved_prefix(local) || self.received.iter().any(names_it)
    }

    pub(super) fn sent_filters(&self) -> Vec<TopicFilter> {
        self.sent.iter().map(|route| route.filter.clone()).collect()
    }

    /// Filters for the topics in Sluice whose [`Self::source`] is known.
    pub(super) fn mirrored_filters(&self) -> Vec<TopicFilter> {
        self.mirrored().filter_map(Route::renamed_filter).collect()
    }

    /// How a message is sent, and its highest QoS.
    pub(super) fn for_sending(&self, topic: &str) -> (&Rename, QoS) {
        if is_integration_topic(topic) {
            return (&self.events_rename, QoS::AtLeastOnce);
        }
        choose(&self.sent, topic).unwrap_or((&self.default_rename, QoS::ExactlyOnce))
    }

    pub(super) fn for_receiving(&self, topic: &str) -> Option<&Rename> {
        choose(&self.received, topic)
            .filter(|_| self.state() != Some(topic))
            .map(|(rename, _)| rename)
    }

    /// The topic on the other broker to which all messages of this local topic go.
    pub(super) fn destination(&self, local: &str) -> Option<String> {
        choose(&self.sent, local)?.0.apply(local).ok()
    }

    /// The topic on the other broker whose messages all arrive on this local topic.
    pub(super) fn source(&self, local: &str) -> Option<String> {
        self.mirrored().find_map(|route| {
            let remote = route.rename.reverse(local)?;
            let arrives_here = self.for_receiving(&remote)?.apply(&remote).ok()? == local;
            (arrives_here && matches(route.filter.plain(), &remote)).then_some(remote)
        })
    }

    /// Whether this local topic and one of the other broker are bridged in both directions.
    pub(super) fn is_two_way(&self, local: &str) -> bool {
        self.source(local).is_some_and(|source| self.destination(local) == Some(source))
    }

    /// Whether this subscription may match messages that the bridge sends.
    pub(super) fn matches_sent(&self, subscription: &Route) -> bool {
        let mut sent = self.sent.iter().filter_map(Route::renamed_filter);
        sent.any(|sent| overlap(sent.plain(), subscription.filter.plain()))
    }
}

/// As in Mosquitto, the first matching route that renames topics decides the name.
fn choose<'a>(routes: &'a [Route], topic: &str) -> Option<(&'a Rename, QoS)> {
    let matching = routes.iter().filter(|route| matches(route.filter.plain(), topic));
    matching.map(|route| (&route.rename, route.qos)).reduce(|(first, qos), (next, next_qos)| {
        (if matches!(first, Rename::No) { next } else { first }, qos.max(next_qos))
    })
}

/// The topic filters with which an integration subscribes on another broker.
pub fn receive_filters(configuration: &Value) -> Vec<String> {
    let topics = Topics::read(&mut ConfigReader::new(configuration, &[]));
    topics.received.iter().map(|route| route.filter.as_str().to_owned()).collect()
}

/// The filters that a bridge's setting `topics` adds to its `topicFilters`. Returns `None` if that
/// setting has no entries.
pub fn bridged_filters(configuration: &Value) -> Option<Vec<TopicFilter>> {
    let mut settings = ConfigReader::new(configuration, &[]);
    settings.value(TOPICS)?.as_array()?.first()?;
    let routes = Topics::read(&mut settings).sent.into_iter();
    Some(routes.filter(|route| route.field == TOPICS).map(|route| route.filter).collect())
}

fn read_template<'a>(
    settings: &mut ConfigReader<'a>,
    key: &'static str,
) -> Option<(&'a str, Template)> {
    let text = settings.text(key)?;
    settings.value_or_report(key, Template::parse(text).map(|template| Some((text, template))))
}

fn read_state_topic(settings: &mut ConfigReader<'_>) -> Option<String> {
    let topic = settings.text(STATE_TOPIC)?;
    if let Err(error) = check_topic_name(topic) {
        settings.error(STATE_TOPIC, format!("the topic {error}"));
    } else if is_reserved(topic) {
        let reason = "expected $SYS/broker/connection/NAME/state, or a topic that is not reserved";
        settings.error(STATE_TOPIC, reason);
    }
    Some(topic.to_owned())
}

fn read_events_topic(settings: &mut ConfigReader<'_>) -> Rename {
    let text = settings.text(EVENTS_TOPIC).unwrap_or("sluice/events");
    let template = Template::parse(text).and_then(|template| {
        let topic = template.with_dummy_values();
        check_topic_name(&topic).map(|_| template).map_err(|error| format!("the topic {error}"))
    });
    Rename::Template(Arc::new(settings.value_or_report(EVENTS_TOPIC, template)))
}

fn read_send_topic(settings: &mut ConfigReader<'_>) -> Rename {
    let template = read_template(settings, SEND_TOPIC);
    if settings.flag("clientConfiguration.useMsgTopicName", template.is_none()) {
        return Rename::No;
    }
    let Some((text, template)) = template else {
        settings.error(SEND_TOPIC, "required, for example plant-1/${topic}");
        return Rename::No;
    };
    if let Err(error) = check_topic_name(&template.with_dummy_values()) {
        settings.error_unless_stored(SEND_TOPIC, format!("the topic {error}"));
    }
    Rename::of_template(text, template)
}

/// An invalid topic is an error even in stored settings, because the bridge would drop every
/// message that it receives.
fn read_receive_topic(settings: &mut ConfigReader<'_>, filters: &[TopicFilter]) -> Rename {
    let template = read_template(settings, RECEIVE_TOPIC).filter(|_| !filters.is_empty());
    let Some((text, template)) = template else {
        if filters.iter().any(|filter| is_reserved(filter.plain())) {
            let reason = "required for reserved topics such as $SYS/#, for example remote/${topic}";
            settings.error_unless_stored(RECEIVE_TOPIC, reason);
        }
        return Rename::No;
    };
    let topic = template.with_dummy_values();
    if let Err(error) = check_topic_name(&topic) {
        settings.error(RECEIVE_TOPIC, format!("the topic {error}"));
    } else if is_reserved(&topic) {
        settings.error(RECEIVE_TOPIC, "this topic is reserved for the broker");
    }
    for name in
        ["clientId", "username", "id"].into_iter().filter(|name| template.uses_variable(name))
    {
        let reason = format!("the variable {name} is not available for received messages");
        settings.error_unless_stored(RECEIVE_TOPIC, reason);
    }
    Rename::of_template(text, template)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn prefixes_are_exchanged_in_both_directions() {
        let mut topics = Topics::default();
        for entry in [
            json!({"pattern": "#", "qos": 0}),
            json!({"pattern": "#", "direction": "both", "qos": 1,
                   "localPrefix": "here/", "remotePrefix": "there/"}),
            json!({"pattern": "", "direction": "in",
                   "localPrefix": "uptime", "remotePrefix": "$SYS/broker/uptime"}),
            json!({"pattern": "#", "direction": "in", "remotePrefix": "$share/g/jobs/"}),
        ] {
            topics.add(&entry).expect("the entry is valid");
        }
        assert_eq!(topics.destination("here/a").as_deref(), Some("there/a"));
        assert_eq!(topics.destination("here").as_deref(), Some("there"));
        assert_eq!(topics.for_sending("here/a").1, QoS::AtLeastOnce);
        assert_eq!(topics.for_sending("a").1, QoS::AtMostOnce);
        assert_eq!(topics.source("uptime").as_deref(), Some("$SYS/broker/uptime"));
        assert_eq!(["here/a", "uptime", "a"].map(|t| topics.is_two_way(t)), [true, false, false]);
        let rename = topics.for_receiving("jobs/1").expect("the topic is received");
        assert_eq!(rename.apply("jobs/1").ok().as_deref(), Some("1"));
    }

    #[test]
    fn an_invalid_entry_is_explained() {
        for (entry, expected) in [
            (json!("a/#"), "an object with a pattern"),
            (json!({"pattern": "a", "prefix": "b"}), "unknown field `prefix`"),
            (json!({"pattern": "a", "direction": "up"}), "`out`, `in`, `both`"),
            (json!({"pattern": "a", "qos": 3}), "from 0 to 2"),
            (json!({"pattern": "#", "remotePrefix": "site"}), "\"site#\" is not a valid"),
            (json!({"pattern": "a", "localPrefix": "+/"}), "wildcards"),
            (json!({"pattern": "$SYS/#", "direction": "in"}), "set a localPrefix"),
        ] {
            let error = Topics::default().add(&entry).expect_err("the entry is invalid");
            assert!(error.contains(expected), "{entry}: {error}");
        }
    }
}
