//! Fills a level of the topic tree from the history and from the retained messages.

use std::time::Duration;

use sluice_storage::{History, HistoryError, MessageRef};
use sluice_topic_index::RetainedCursor;

use super::level::Level;
use super::query::Query;
use super::scan::{Coverage, summarize};

pub async fn add_history(
    level: Level,
    history: &dyn History,
    time_limit: Duration,
) -> Result<(Level, Coverage), HistoryError> {
    summarize(history, Query::branch(level.parent()), time_limit, level, Level::add_past).await
}

/// `page` lists all retained messages from a cursor on. They are sorted like the tree, so this
/// reads only the beginning of each branch of the level. It blocks.
pub fn add_retained(
    level: &mut Level,
    page: &dyn Fn(&RetainedCursor) -> (Vec<MessageRef>, Option<RetainedCursor>),
) {
    let mut next = Some(RetainedCursor::at(&level.first_topic()));
    while let Some(cursor) = next {
        let (messages, after_page) = page(&cursor);
        next = after_page;
        messages.iter().for_each(|message| level.add_retained(message));
        let Some(last) = messages.last() else { continue };
        let Some(name) = level.name_of(last.view().topic) else { return };
        if level.is_saturated(name) {
            next = Some(RetainedCursor::after_branch(&level.topic(name)));
        }
    }
}
