//! Parses and matches a random topic filter and topic name, separated by NUL. There must be no
//! panic, a shared filter must split into `$share/<share name>/<filter>` without loss, and each
//! topic name must match itself when it is used as a filter.

#![no_main]

use libfuzzer_sys::fuzz_target;
use sluice_mqtt::{ReplayOffset, TopicFilter, check_topic_name, matches};

fuzz_target!(|data: &str| {
    let (filter_text, topic_text) = data.split_once('\0').unwrap_or((data, data));
    let filter = TopicFilter::new(filter_text);
    let topic = check_topic_name(topic_text);
    // Invalid text must not cause a panic, either.
    let _ = matches(filter_text, topic_text);
    if let Some(offset) = ReplayOffset::parse(topic_text) {
        assert_eq!(ReplayOffset::parse(&offset.to_string()), Some(offset));
    }
    if let Ok(filter) = &filter {
        match filter.share_name() {
            Some(share) => {
                assert!(!share.is_empty());
                let whole = format!("$share/{share}/{}", filter.plain());
                assert_eq!(whole, filter.as_str());
            }
            None => assert_eq!(filter.plain(), filter.as_str()),
        }
        assert!(!filter.plain().is_empty());
        assert!(filter.replay().is_none() || filter.unserved_prefix().is_none());
        if let Ok(expanded) = filter.expanded() {
            assert_eq!(expanded.is_shared(), filter.is_shared() || filter.has_queue_prefix());
        }
        if let Ok(topic) = topic {
            let reserved = topic.starts_with('$') && !filter.plain().starts_with('$');
            assert!(!reserved || !matches(filter.plain(), topic));
        }
    }
    if let Ok(topic) = topic {
        let as_filter = TopicFilter::new(topic);
        assert!(as_filter.is_ok() || topic.starts_with("$share"));
        assert!(matches(topic, topic));
        assert_eq!(matches("#", topic), !topic.starts_with('$'));
    }
});
