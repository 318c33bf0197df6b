//! Finds the loops that the settings alone show. A loop that depends on a condition, on a template
//! or on a second name of a host ends at [`super::mapping::SOURCE_MARK`].

use serde_json::Value;
use sluice_mqtt::overlap;

use super::client::SERVERS;
use super::mapping::Mapping;
use crate::config_reader::ConfigReader;

/// Whether the target would write the messages of the source to a topic that the source reads.
pub(crate) fn forms_loop(source: &Value, target: &Value) -> bool {
    let topics = source["clientConfiguration"]["kafkaTopics"].as_array();
    let is_read = topics.is_some_and(|all| all.contains(&target["clientConfiguration"]["topic"]));
    let [mut source, mut target] = [source, target].map(|one| ConfigReader::new(one, &[]));
    let published = Mapping::read(&mut source).topic_with("+");
    let levels = published.split('/').map(|level| if level.contains('+') { "+" } else { level });
    let published = Vec::from_iter(levels).join("/");
    let filters = target.filters("topicFilters").unwrap_or_default();
    is_read
        && servers(&mut source).iter().any(|one| servers(&mut target).contains(one))
        && [source, target].iter_mut().all(|one| one.value("condition").is_none())
        && filters.iter().any(|filter| overlap(filter.as_str(), &published))
}

fn servers<'a>(settings: &mut ConfigReader<'a>) -> Vec<&'a str> {
    settings.text(SERVERS).unwrap_or_default().split(',').map(str::trim).collect()
}
