//! Streams: the topics whose past messages clients can replay.

use std::collections::HashSet;

use serde::Deserialize;
use serde_json::Value;
use sluice_mqtt::TopicFilter;

use crate::list::{self, RuleError};

const MAX_NAME_BYTES: usize = 255;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Fields {
    name: String,
    topic_filter: String,
}

#[derive(Debug)]
pub struct Stream {
    name: String,
    filter: TopicFilter,
}

impl Stream {
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Never a shared filter.
    pub fn filter(&self) -> &TopicFilter {
        &self.filter
    }
}

pub(crate) fn read(list: &[Value]) -> Result<Vec<Stream>, RuleError> {
    let mut names = HashSet::new();
    list::read(list, |Fields { name, topic_filter }| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte);
        if !(1..=MAX_NAME_BYTES).contains(&name.len()) || !name.bytes().all(is_allowed) {
            return Err(format!("name: expected 1 to {MAX_NAME_BYTES} of A-Z a-z 0-9 _ - ."));
        }
        if !names.insert(name.clone()) {
            return Err(format!("name: there is already a stream named {name}"));
        }
        Ok(Stream { name, filter: list::plain_filter("topic_filter", &topic_filter)? })
    })
}
