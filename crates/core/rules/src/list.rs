//! Reads a list of rules from JSON.

use serde::de::DeserializeOwned;
use serde_json::Value;
use sluice_mqtt::TopicFilter;

/// Why a list of rules is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    /// `number` counts from 1, and `reason` names the field.
    #[error("rule {number}: {reason}")]
    Invalid { number: usize, reason: String },
    #[error("this list can have at most {0} rules")]
    TooMany(usize),
    #[error("a list of rules can have at most {0} bytes as JSON")]
    TooLarge(usize),
}

/// Deserializes the fields of each rule, and passes them to `build`.
pub(crate) fn read<F: DeserializeOwned, R>(
    list: &[Value],
    mut build: impl FnMut(F) -> Result<R, String>,
) -> Result<Vec<R>, RuleError> {
    let read_rule = |(rule, number)| {
        fields(rule).and_then(&mut build).map_err(|reason| RuleError::Invalid { number, reason })
    };
    list.iter().zip(1..).map(read_rule).collect()
}

fn fields<F: DeserializeOwned>(rule: &Value) -> Result<F, String> {
    // Serde would also accept an array of the fields' values.
    if !rule.is_object() {
        return Err("expected a JSON object".to_owned());
    }
    serde_path_to_error::deserialize(rule).map_err(|error| error.to_string())
}

/// Parses a filter that selects the topics to which a rule applies.
pub(crate) fn plain_filter(field: &str, text: &str) -> Result<TopicFilter, String> {
    let filter = TopicFilter::new(text).map_err(|error| format!("{field}: the filter {error}"))?;
    if filter.is_shared() || filter.has_queue_prefix() || filter.is_replay() {
        return Err(format!(
            "{field}: expected a filter without $share/, $queue/, $stream/ or $s/"
        ));
    }
    Ok(filter)
}
