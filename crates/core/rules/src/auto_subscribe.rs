//! Subscriptions that each client gets when it connects.

use serde::Deserialize;
use serde_json::Value;
use sluice_mqtt::{QoS, RetainHandling, SubscriptionOptions, TopicFilter};

use crate::list::{self, RuleError};
use crate::template::{Client, FillError, Part, Template};

/// The fields of EMQX's `auto_subscribe.topics`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Fields {
    topic: String,
    #[serde(default)]
    qos: u8,
    #[serde(default)]
    rh: u8,
    #[serde(default)]
    rap: u8,
    #[serde(default)]
    nl: u8,
}

#[derive(Debug)]
pub struct AutoSubscription {
    topic: Template,
    options: SubscriptionOptions,
}

impl AutoSubscription {
    fn new(fields: Fields) -> Result<Self, String> {
        let topic = Template::parse(&fields.topic).map_err(|reason| format!("topic: {reason}"))?;
        if let Some(group) = topic.highest_group() {
            return Err(format!("topic: only rewrite rules have groups such as ${group}"));
        }
        let sample = TopicFilter::new(&topic.sample())
            .and_then(|filter| filter.expanded())
            .map_err(|error| format!("topic: the filter {error}"))?;
        if sample.is_replay() {
            return Err("topic: only a client itself can ask for a replay".to_owned());
        }
        let options = SubscriptionOptions {
            qos: QoS::from_bits(fields.qos).ok_or("qos: expected 0, 1 or 2")?,
            no_local: flag("nl", fields.nl)?,
            retain_as_published: flag("rap", fields.rap)?,
            retain_handling: match fields.rh {
                0 => RetainHandling::SendAtSubscribe,
                1 => RetainHandling::SendIfNew,
                2 => RetainHandling::DoNotSend,
                _ => return Err("rh: expected 0, 1 or 2".to_owned()),
            },
            subscription_id: None,
        };
        if options.no_local && sample.is_shared() {
            return Err("nl: a shared subscription cannot have No Local (MQTT-3.8.3-4)".to_owned());
        }
        Ok(Self { topic, options })
    }

    pub fn filter_for(&self, client: &Client<'_>) -> Result<TopicFilter, FillError> {
        let mut filter = String::new();
        for part in self.topic.parts() {
            match part {
                Part::Text(text) => filter.push_str(text),
                Part::Client(placeholder) => filter.push_str(&placeholder.value(client)?),
                Part::Group(_) => {}
            }
        }
        Ok(TopicFilter::new(&filter)?)
    }

    pub fn options(&self) -> SubscriptionOptions {
        self.options
    }
}

fn flag(field: &str, value: u8) -> Result<bool, String> {
    if value <= 1 { Ok(value == 1) } else { Err(format!("{field}: expected 0 or 1")) }
}

pub(crate) fn read(list: &[Value]) -> Result<Vec<AutoSubscription>, RuleError> {
    list::read(list, AutoSubscription::new)
}
