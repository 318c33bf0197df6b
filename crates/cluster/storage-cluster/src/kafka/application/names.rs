//! The names of application logs in Kafka.

use sha2::{Digest, Sha256};
use sluice_storage::{Incarnation, QueueKey};

use crate::TopicConfig;
use crate::kafka::KafkaSettings;

// Parts of topic names. Kafka allows at most 249 characters for the whole name.
// `src/config/kafka.rs` reserves room for these lengths.
/// Longer client IDs are hashed.
const MAX_PLAIN_CLIENT_ID_LEN: usize = 128;
const CLIENT_DIGEST_BYTES: usize = 32;
const MAX_READABLE_FILTER_LEN: usize = 64;
pub(super) const GROUP_DIGEST_BYTES: usize = 16;

/// The configuration of a log's topic, whose name contains the incarnation.
pub(super) fn topic_config(
    settings: &KafkaSettings,
    queue: &QueueKey,
    incarnation: Incarnation,
) -> TopicConfig {
    let topics = &settings.config.topics;
    let (base, owner) = match queue {
        QueueKey::ApplicationGroup(filter) => {
            (&topics.application_shared, group_topic_part(filter))
        }
        QueueKey::Application(_) | QueueKey::Device(_) | QueueKey::DeviceGroup(_) => {
            (&topics.application, client_topic_part(queue.name()))
        }
    };
    let name = format!("{}.{owner}.{incarnation}", base.name);
    TopicConfig { name, ..base.clone() }
}

/// The part of a topic's name that identifies a client. As in TBMQ (another MQTT broker), an ID
/// with characters other than ASCII letters and digits is hashed. So is an empty or long ID.
pub(super) fn client_topic_part(client_id: &str) -> String {
    let has_valid_length = (1..=MAX_PLAIN_CLIENT_ID_LEN).contains(&client_id.len());
    if has_valid_length && client_id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return client_id.to_owned();
    }
    hex_digest(client_id, CLIENT_DIGEST_BYTES)
}

/// The part of a topic's name that identifies a group: a readable form of its filter, and a hash.
/// It always contains a dash, so it cannot collide with a result of [`client_topic_part`].
pub(super) fn group_topic_part(filter: &str) -> String {
    let filter_text = filter.strip_prefix("$share/").unwrap_or(filter);
    let readable: String = filter_text
        .chars()
        .take(MAX_READABLE_FILTER_LEN)
        .map(|char| if char.is_ascii_alphanumeric() { char } else { '-' })
        .collect();
    format!("{readable}-{}", hex_digest(filter, GROUP_DIGEST_BYTES))
}

/// The first `bytes` bytes of the text's SHA-256 hash, in hexadecimal.
fn hex_digest(text: &str, bytes: usize) -> String {
    let digest: [u8; 32] = Sha256::digest(text).into();
    digest.iter().take(bytes).map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::{client_topic_part, group_topic_part};

    /// TOP-11, SHR-4: the names contain only safe characters, and differ for different owners.
    #[test]
    fn topic_names_are_valid_and_unique() {
        let filters =
            ["$share/g/a/+", "$share/g/a/slw", "$share/g/a.+", "$share/g-a/+", "$share/g/ä/#"];
        let mut names: Vec<String> =
            filters.iter().map(|filter| group_topic_part(filter)).collect();
        assert!(names[0].starts_with("g-a---"), "{}", names[0]);
        names.push(group_topic_part(&"$share/g/x".repeat(6000)));
        names.extend(["shared", "a-b", "", "ä"].map(client_topic_part));
        let is_safe = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
        for (index, name) in names.iter().enumerate() {
            assert!((1..=128).contains(&name.len()) && name.bytes().all(is_safe), "{name}");
            assert!(!names[..index].contains(name), "{name} is not unique");
        }
    }
}
