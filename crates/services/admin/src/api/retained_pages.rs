//! Reads the retained messages of a view, with cursors that contain only its own topics.

use sluice_history::View;
use sluice_routing::RetainedCursor;
use sluice_storage::MessageRef;

use super::state::Api;

/// A tenant's topics between these two keys are stored apart from its others.
const DOLLAR_TOPICS: [&str; 2] = ["$", "%"];

/// Returns messages with their global names, in the order of their own topics. A page can be empty
/// although more follow.
pub(super) fn retained_page(
    api: &Api,
    view: &View,
    filter: Option<&str>,
    from: Option<&RetainedCursor>,
) -> (Vec<MessageRef>, Option<RetainedCursor>) {
    let retained = api.sessions.retained();
    if view.is_whole() {
        return retained.page(filter, from);
    }
    let from = from.map_or("", RetainedCursor::as_str);
    let end = DOLLAR_TOPICS.into_iter().find(|end| from < *end);
    let is_before_end = |key: &str| end.is_none_or(|end| key < end);
    let next_part = end.map(|end| RetainedCursor::from(end.to_owned()));
    let is_dollar = from.starts_with('$');
    if filter.is_some_and(|filter| filter.starts_with('$') != is_dollar) {
        return (Vec::new(), next_part);
    }
    let all = &view.mount().all_topics()[usize::from(is_dollar)];
    let prefix = RetainedCursor::at(all.trim_end_matches('#'));
    let filter = filter.map_or_else(|| all.clone(), |own| view.topic(own));
    let start = RetainedCursor::from([prefix.as_str(), from].concat());
    let (mut messages, next) = retained.page(Some(&filter), Some(&start));
    messages.retain(|message| {
        let key = view.own_topic(message.view().topic).map(RetainedCursor::at);
        key.is_some_and(|key| from <= key.as_str() && is_before_end(key.as_str()))
    });
    let next = next.as_ref().and_then(|next| next.as_str().strip_prefix(prefix.as_str()));
    let next = next.filter(|key| is_before_end(key)).map(|key| key.to_owned().into());
    (messages, next.or(next_part))
}
