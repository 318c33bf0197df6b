//! Sends a batch of messages, and finds the messages that a target rejects.

use std::collections::HashSet;
use std::ops::Range;

use crate::expression::ExpressionContext;
use crate::{IsStopped, Message, Outcome, TemporaryError};

/// Why a part of a batch was not delivered.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The target has permanently rejected at least one of the messages.
    Rejected(String),
    /// Either the target has a temporary fault, or it cannot handle one of the messages.
    Suspect(String),
    Temporary(TemporaryError),
}

impl Failure {
    pub(crate) fn temporary(message: impl ToString) -> Self {
        Self::Temporary(TemporaryError { message: message.to_string(), ..Default::default() })
    }
}

/// A message and the content prepared for the target.
pub(crate) struct PreparedMessage<'a, T> {
    pub(crate) message: &'a Message,
    pub(crate) content: T,
    /// The position of the message in its batch.
    index: usize,
}

/// The messages of a batch, which are sent in parts. If the target rejects a part, each half of it
/// is sent separately, until the offending messages are isolated.
pub(crate) struct TargetBatch<'a, T> {
    /// The outcome of each message of the batch, or `None` while the outcome is unknown.
    outcomes: Vec<Option<Outcome>>,
    /// The messages to send: all that `prepare` has neither skipped nor rejected.
    items: Vec<PreparedMessage<'a, T>>,
    /// The ranges of `items` that have not been sent yet. The last range is sent next.
    parts: Vec<Range<usize>>,
}

impl<'a, T> TargetBatch<'a, T> {
    /// `prepare` returns what to send for a message, `None` to skip it, or an error to reject it.
    /// The target gets at most `max_part_len` messages at a time.
    pub(crate) fn new(
        messages: &'a [Message],
        max_part_len: usize,
        prepare: impl Fn(&ExpressionContext<'a>) -> Result<Option<T>, String>,
    ) -> Self {
        let mut outcomes = Vec::with_capacity(messages.len());
        let mut items = Vec::new();
        for (index, message) in messages.iter().enumerate() {
            outcomes.push(match prepare(&ExpressionContext::new(message)) {
                Ok(Some(content)) => {
                    items.push(PreparedMessage { message, content, index });
                    None
                }
                Ok(None) => Some(Outcome::Skipped),
                Err(reason) => Some(Outcome::Rejected(reason)),
            });
        }
        let starts = (0..items.len()).step_by(max_part_len).rev();
        let parts = starts.map(|start| start..items.len().min(start + max_part_len)).collect();
        Self { outcomes, items, parts }
    }

    /// Returns the messages to send next. Call [`TargetBatch::report`] with the result.
    pub(crate) fn next_part(
        &self,
        is_stopped: IsStopped<'_>,
    ) -> Result<Option<&[PreparedMessage<'a, T>]>, TemporaryError> {
        let Some(part) = self.parts.last() else { return Ok(None) };
        if is_stopped() {
            let error = TemporaryError { message: "stopped".into(), ..TemporaryError::default() };
            return Err(self.with_known_outcomes(error));
        }
        Ok(Some(&self.items[part.clone()]))
    }

    /// Records the result of sending the part that [`TargetBatch::next_part`] returned.
    pub(crate) fn report(&mut self, result: Result<(), Failure>) -> Result<(), TemporaryError> {
        let Some(part) = self.parts.pop() else { return Ok(()) };
        let outcome = match result {
            Ok(()) => Outcome::Delivered,
            Err(Failure::Rejected(reason)) if part.len() == 1 => Outcome::Rejected(reason),
            Err(Failure::Suspect(message)) if part.len() == 1 => {
                let error = TemporaryError { message, ..TemporaryError::default() };
                return Err(self.with_known_outcomes(error).suspecting_first_unsent());
            }
            Err(Failure::Rejected(_) | Failure::Suspect(_)) => {
                let middle = part.start + part.len() / 2;
                self.parts.extend([middle..part.end, part.start..middle]);
                return Ok(());
            }
            Err(Failure::Temporary(error)) => return Err(self.with_known_outcomes(error)),
        };
        for item in &self.items[part] {
            self.outcomes[item.index] = Some(outcome.clone());
        }
        Ok(())
    }

    /// Like [`TargetBatch::report`], for targets that confirm each message. `outcomes` has an entry
    /// for each message of the part, `None` if it is unconfirmed. `error` is the temporary error
    /// that occurred, if any.
    pub(crate) fn report_each(
        &mut self,
        outcomes: Vec<Option<Outcome>>,
        error: Option<impl ToString>,
    ) -> Result<(), TemporaryError> {
        let part = self.parts.pop().unwrap_or_default();
        for (item, outcome) in self.items[part].iter().zip(outcomes) {
            self.outcomes[item.index] = outcome;
        }
        let Some(error) = error else { return Ok(()) };
        let error = TemporaryError { message: error.to_string(), ..TemporaryError::default() };
        Err(self.with_known_outcomes(error))
    }

    /// Adds the known outcomes to `error`. If a message must be sent again, later messages with the
    /// same client and topic are also sent again, even if they were delivered. This keeps the
    /// target from receiving the older message last.
    fn with_known_outcomes(&self, error: TemporaryError) -> TemporaryError {
        let mut outcomes = self.outcomes.clone();
        let mut unfinished = HashSet::new();
        for PreparedMessage { message, index, .. } in &self.items {
            let key = (&message.client_id, message.stream_topic());
            match &outcomes[*index] {
                None => drop(unfinished.insert(key)),
                Some(Outcome::Delivered) if unfinished.contains(&key) => outcomes[*index] = None,
                Some(_) => {}
            }
        }
        TemporaryError { outcomes, ..error }
    }

    /// Call this after all parts have been sent.
    pub(crate) fn into_outcomes(self) -> Vec<Outcome> {
        self.outcomes.into_iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn messages(payloads: &[&'static str]) -> Vec<Message> {
        let message = |payload: &&'static str| Message {
            payload: payload.as_bytes().into(),
            ..Message::default()
        };
        payloads.iter().map(message).collect()
    }

    fn prepare<'a>(context: &ExpressionContext<'a>) -> Result<Option<&'a [u8]>, String> {
        match &context.message.payload[..] {
            b"invalid" => Err("invalid".into()),
            b"skipped" => Ok(None),
            payload => Ok(Some(payload)),
        }
    }

    fn send(part: &[PreparedMessage<'_, &[u8]>]) -> Result<(), Failure> {
        let contains = |text: &str| part.iter().any(|item| item.content == text.as_bytes());
        if contains("unavailable") {
            return Err(Failure::temporary("unavailable"));
        }
        if contains("rejected") { Err(Failure::Rejected("rejected".into())) } else { Ok(()) }
    }

    fn deliver(payloads: &[&'static str]) -> Result<Vec<Outcome>, TemporaryError> {
        let messages = messages(payloads);
        let mut batch = TargetBatch::new(&messages, 8, prepare);
        while let Some(part) = batch.next_part(&|| false)? {
            let result = send(part);
            batch.report(result)?;
        }
        Ok(batch.into_outcomes())
    }

    #[test]
    fn only_the_rejected_messages_are_not_delivered() {
        let payloads =
            ["a", "rejected", "b", "invalid", "c", "skipped", "d", "e", "f", "rejected", "g"];
        let outcomes = deliver(&payloads).expect("there are no temporary errors");
        let expected = payloads.map(|payload| match payload {
            "rejected" | "invalid" => Outcome::Rejected(payload.into()),
            "skipped" => Outcome::Skipped,
            _ => Outcome::Delivered,
        });
        assert_eq!(outcomes, expected);
        assert_eq!(deliver(&[]), Ok(Vec::new()));
    }

    #[test]
    fn a_temporary_error_contains_the_known_outcomes() {
        let mut payloads = vec!["a"; 8];
        payloads.extend(["skipped", "unavailable", "b"]);
        let error = deliver(&payloads).expect_err("a message cannot be sent");
        let mut known = vec![Some(Outcome::Delivered); 8];
        known.extend([Some(Outcome::Skipped), None, None]);
        assert_eq!(error.message, "unavailable");
        assert_eq!(error.outcomes, known);
    }

    #[test]
    fn only_later_messages_of_the_same_topic_are_resent_after_a_failure() {
        let messages =
            ["a", "a", "b", "a"].map(|topic| Message { topic: topic.into(), ..Message::default() });
        let mut batch = TargetBatch::new(&messages, 8, prepare);
        let delivered = || Some(Outcome::Delivered);
        let reported =
            batch.report_each(vec![delivered(), None, delivered(), delivered()], Some(""));
        let error = reported.expect_err("a message has failed");
        assert_eq!(error.outcomes, [delivered(), None, delivered(), None]);
    }
}
