//! Tries an integration's condition on messages, without a target.

use serde_json::Value;

use crate::Message;
use crate::config_reader::ConfigReader;
use crate::expression::{Expression, ExpressionContext};
use crate::format::SELECTION;

/// The setting `condition` of an integration that sends messages.
pub struct Condition(Expression);

impl Condition {
    /// Returns `None` if the configuration has no valid condition.
    pub fn of(configuration: &Value) -> Option<Self> {
        let mut settings = ConfigReader::new(configuration, &[]);
        Expression::parse(settings.text(SELECTION[0])?).ok().map(Self)
    }

    /// Whether the message would be skipped. If the condition fails, it is rejected instead.
    pub fn excludes(&self, message: &Message) -> bool {
        self.0.is_true(&ExpressionContext::new(message)) == Ok(false)
    }
}
