//! Fills a level of the topic tree from the history and from the retained messages.

use std::time::Duration;

use sluice_storage::{History, HistoryError, MessageRef};
use sluice_topic_index::RetainedCursor;

use super::level::Level;
use super::query::Query;
use super::scan::{Coverage, summarize};
use crate::view::View;

pub async fn add_history(
    level: Level,
    history: &dyn History,
    view: &View,
    time_limit: Duration,
) -> Result<(Level, Coverage), HistoryError> {
    summarize(
        history,
        Query::branch(view, level.parent()),
        time_limit,
        level,
        |level, message, _| level.add_past(message),
    )
    .await
}

/// `page` lists all retained messages from a cursor on. They are sorted by code point, so any name
/// can belong on the page, but only the beginning of each branch is read. It blocks.
pub fn add_retained(
    level: &mut Level,
    page: &dyn Fn(&RetainedCursor) -> (Vec<MessageRef>, Option<RetainedCursor>),
) {
    let prefix = level.topic("");
    let mut next = Some(RetainedCursor::at(&prefix));
    while let Some(cursor) = next {
        let (messages, after_page) = page(&cursor);
        next = after_page;
        messages.iter().for_each(|message| level.add_retained(message));
        let Some(last) = messages.last() else { continue };
        let topic = last.view().topic;
        if !topic.starts_with(&prefix) {
            return;
        }
        if let Some(branch) = level.finished_branch(topic) {
            next = Some(RetainedCursor::after_branch(&branch));
        }
    }
}
