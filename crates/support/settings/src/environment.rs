//! Reads the process environment, and detects variables that look like Sluice settings but match
//! none. Such a variable aborts startup, like an unknown key in the file.

use std::collections::{BTreeMap, BTreeSet};

/// Environment variables by name.
pub type Env = BTreeMap<String, String>;

/// Prefixes that only Sluice and TBMQ (another MQTT broker) use. Do not add one that an MQTT client
/// or another program might use, such as `MQTT_CONNECT_`, `REDIS_` or `SSL_`: its variables would
/// abort startup.
const SLUICE_PREFIXES: &[&str] = &[
    "HTTP_BIND_",
    "INTEGRATIONS_ALLOW_LOCAL_",
    "INTEGRATIONS_FILES_",
    "LISTENER_",
    "LOGGING_DISCONNECTS_",
    "MQTT_APPLICATION_CLIENTS_",
    "MQTT_DEVICE_PERSISTED_",
    "MQTT_FLOW_CONTROL_",
    "MQTT_INCOMING_RATE_LIMITS_",
    "MQTT_OUTGOING_RATE_LIMITS_",
    "MQTT_PERSISTENT_SESSION_DEVICE_",
    "MQTT_PRE_CONNECT_",
    "MQTT_PROXY_PROTOCOL_",
    "MQTT_PROXY_TRUSTED_",
    "MQTT_RETAIN_MSG_",
    "MQTT_SESSIONS_",
    "MQTT_SHARED_SUBSCRIPTIONS_",
    "MQTT_SUBSCRIPTION_MAX_",
    "MQTT_SUBSCRIPTION_ROOT_",
    "MQTT_SYS_TOPICS_",
    "MQTT_TOPIC_MAX_SEGMENTS",
    "MQTT_TOTAL_RATE_LIMITS_",
    "NETTY_WRITE_BUFFER_",
    "QUEUE_APPEND_",
    "QUEUE_DISPATCH_LAG_",
    "SECURITY_ADMIN_PASS",
    "SECURITY_ADMIN_USER",
    "SECURITY_ALLOW_ANON",
    "SECURITY_CREDENTIAL",
    "SECURITY_FAST_LOGIN_",
    "SECURITY_JWT_SIGNING_",
    "SECURITY_MQTT_",
    "SECURITY_OIDC_",
    "SECURITY_PASSWORD_HASHING_",
    "SECURITY_UNAUTH_CLIENTS_",
    "STORAGE_EMBEDDED_",
];

/// Prefixes of TBMQ variables that Sluice ignores, although they match [`SLUICE_PREFIXES`].
const TBMQ_PREFIXES: &[&str] = &[
    "LISTENER_SSL_KEY_",
    "LISTENER_SSL_SKIP_VALIDITY_CHECK_FOR_CLIENT_CERT",
    "LISTENER_WSS_KEY_",
    "MQTT_FLOW_CONTROL_TIMEOUT",
    "MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_CLEAN_UP_",
    "MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_SQL_",
    "MQTT_RETAIN_MSG_TRIE_",
    "SECURITY_MQTT_AUTH_STRATEGY",
    "SECURITY_MQTT_SSL_SKIP_VALIDITY_CHECK_FOR_CLIENT_CERT",
];

/// A name that differs from a known one in at most this many characters is probably misspelled.
pub(super) const TYPO_DISTANCE: usize = 2;
/// [`TYPO_DISTANCE`] applies only to known variables whose names are at least this long. A variable
/// that resembles a shorter name, as `REDIS_HOSTS` resembles `REDIS_HOST`, may belong to another
/// program. Only [`has_swapped_or_missing_letter`] recognizes a typo in a shorter name.
const TYPO_MIN_LEN: usize = 16;

/// The environment of this process, without the service addresses that Kubernetes adds. Bytes that
/// are not UTF-8 are replaced with U+FFFD, so that an error can show the value.
pub fn process_env() -> Env {
    let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
    let variables = std::env::vars_os().map(|(name, value)| (text(name), text(value)));
    variables.filter(|(name, value)| !is_service_address(name, value)).collect()
}

/// Kubernetes sets `REDIS_PORT=tcp://address:6379` for a service called `redis`. This is not a
/// value for our setting of the same name.
fn is_service_address(name: &str, value: &str) -> bool {
    name.ends_with("_PORT") && value.contains("://")
}

/// Whether this is a variable that Kubernetes or Docker sets for a service `X`, such as
/// `X_SERVICE_HOST`, `X_PORT_1883_TCP_ADDR`, `X_ENV_PATH` or `X_NAME=/…`.
fn is_service_link(name: &str, value: &str) -> bool {
    let mut after_port = name.split("_PORT_").skip(1);
    name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || name.contains("_ENV_")
        || (name.ends_with("_NAME") && value.starts_with('/'))
        || after_port.any(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
}

/// Whether `name` is `known` with two adjacent letters swapped, or with an inner letter missing,
/// after the first word. The variables of other programs differ in other ways: in the first word
/// (`SSH_ENABLED`), in the ending (`REDIS_NODE`), or by an extra character (`REDIS_USER_NAME`).
fn has_swapped_or_missing_letter(name: &str, known: &str) -> bool {
    let Some((first_word, _)) = known.split_once('_') else { return false };
    let (name, known) = (name.as_bytes(), known.as_bytes());
    let common_len = name.iter().zip(known).take_while(|(a, b)| a == b).count();
    match (&name[common_len..], &known[common_len..]) {
        _ if common_len <= first_word.len() => false,
        ([a, b, rest @ ..], [c, d, known_rest @ ..]) if (a, b) == (d, c) && rest == known_rest => {
            true
        }
        (rest @ [_, ..], [_, known_rest @ ..]) => rest == known_rest,
        _ => false,
    }
}

/// Returns one error for each variable that was meant for a setting but is not one of `known`.
pub(super) fn misspelled(env: &Env, known: &BTreeSet<&str>) -> Vec<String> {
    let error = |(name, value): (&String, &String)| {
        let is_tbmq = TBMQ_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
        if known.contains(name.as_str()) || is_tbmq || is_service_link(name, value) {
            return None;
        }
        let is_sluice = SLUICE_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
        let may_be_meant =
            |known: &&str| is_sluice || known.len().abs_diff(name.len()) <= TYPO_DISTANCE;
        let (distance, nearest) = nearest(name, known.iter().copied().filter(may_be_meant));
        let is_typo = (distance <= TYPO_DISTANCE && nearest.len() >= TYPO_MIN_LEN)
            || has_swapped_or_missing_letter(name, nearest);
        (is_sluice || is_typo).then(|| {
            format!("{name}: unknown environment variable; {}", hint(name, distance, nearest))
        })
    };
    env.iter().filter_map(error).collect()
}

/// Returns a hint for an unknown name. Suggests the nearest known name only if at most a third of
/// the characters differ.
pub(super) fn hint(name: &str, distance: usize, nearest: &str) -> String {
    match distance * 3 <= name.len() {
        true => format!("did you mean {nearest}?"),
        false => "docs/configuration.md lists all settings".into(),
    }
}

/// Returns the edit distance to the closest name in `known`, and that name.
pub(super) fn nearest<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> (usize, &'a str) {
    let distances = known.map(|known| (strsim::levenshtein(name, known), known));
    distances.min().unwrap_or((name.len(), ""))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Schema;

    fn errors(env: &[(&str, &str)]) -> Vec<String> {
        let env = env.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
        Schema::with([]).load(None, &env).unwrap().errors
    }

    #[test]
    fn a_misspelled_variable_is_reported_with_a_suggestion() {
        for (wrong, right) in [
            ("LISTENER_TCP_BIND_PROT", "LISTENER_TCP_BIND_PORT"),
            ("LISTENER_TCP_PORT", "LISTENER_TCP_BIND_PORT"),
            ("HTTP_BIND_PROT", "HTTP_BIND_PORT"),
            ("MQTT_MAX_INFLIGHT_MSGS", "MQTT_MAX_IN_FLIGHT_MSGS"),
            ("SECURITY_ALLOW_ANONYMUS", "SECURITY_ALLOW_ANONYMOUS"),
            ("SECURITY_ALLOW_ANON", "SECURITY_ALLOW_ANONYMOUS"),
            ("SECURITY_ADMIN_PASS", "SECURITY_ADMIN_PASSWORD"),
            ("SECURITY_CREDENTIALS_PATH", "SECURITY_CREDENTIALS_FILE"),
            ("SECURITY_CREDENTIALS", "SECURITY_CREDENTIALS_FILE"),
            ("SECURITY_JWT_SIGNING_SECRET", "SECURITY_JWT_SIGNING_KEY"),
            ("INTEGRATIONS_FILES_DIR", "INTEGRATIONS_FILES_PATH"),
            ("MQTT_SESSIONS_MAX_SIZE", "MQTT_SESSIONS_MAX_BYTES"),
            ("MQTT_TOPIC_MAX_SEGMENTS", "MQTT_TOPIC_MAX_SEGMENTS_COUNT"),
            ("LOGGING_FROMAT", "LOGGING_FORMAT"),
            ("SSL_ENABLD", "SSL_ENABLED"),
            ("REDIS_PASWORD", "REDIS_PASSWORD"),
            ("MQTT_RETAIN_MSG_MAXIMUM_BYTES", "MQTT_RETAIN_MSG_MAX_BYTES"),
            ("MQTT_FLOW_CONTROL_TTL_MS", "MQTT_FLOW_CONTROL_TTL"),
            (
                "MQTT_PERSISTENT_SESSION_DEVICE_MESSAGES_LIMIT",
                "MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT",
            ),
        ] {
            let found = errors(&[(wrong, "1")]);
            let text = found.join("\n");
            assert!(found.len() == 1 && text.contains(wrong) && text.contains(right), "{text}");
        }
    }

    /// If a misspelled security variable were ignored, the operator would rely on a protection that
    /// is missing.
    #[test]
    fn every_security_variable_is_reported_if_its_ending_is_wrong() {
        let defaults = Schema::with([]).documents[0];
        let names = defaults.split("${SECURITY_").skip(1).filter_map(|rest| rest.split(':').next());
        let names: Vec<String> = names.map(|name| format!("SECURITY_{name}_WRONG")).collect();
        assert!(names.len() > 5, "{names:?}");
        for name in &names {
            assert_eq!(errors(&[(name.as_str(), "1")]).len(), 1, "{name}");
        }
    }

    #[test]
    fn variables_of_other_programs_are_ignored() {
        let found = errors(&[
            ("PATH", "/bin"),
            ("MQTT_HOST", "broker"),
            ("MQTT_PASSWORD", "secret"),
            ("MQTT_PORT", "1883"),
            ("MQTT_RETAIN", "true"),
            ("MQTT_PERSISTENT_SESSION_EXPIRY", "60"),
            ("REDIS_HOSTS", "a,b"),
            ("REDIS_HOST2", "b"),
            ("REDIS_NODE", "a"),
            ("REDIS_USER_NAME", "a"),
            ("REDISHOST", "a"),
            ("REDIS_PORT_6379_TCP", "tcp://redis.test:6379"),
            ("SSL_CERT_FILE", "ca.pem"),
            ("SSL_PROTOCOLS", "TLSv1.3"),
            ("SSH_ENABLED", "true"),
            ("STATSD_ENABLED", "true"),
            ("DB_SERVICE_ID", "a"),
            ("SECURITY_PASSWORD_HASH", "argon2"),
            ("LOGGING_LEVEL_ROOT", "info"),
            // TBMQ
            ("LISTENER_SSL_KEY_STORE_PASSWORD", "secret"),
            ("SECURITY_MQTT_AUTH_STRATEGY", "BOTH"),
            ("TB_KAFKA_DEFAULT_PRODUCER_ACKS", "all"),
            ("MQTT_MSG_WRITE_AND_FLUSH", "true"),
            ("MQTT_FLOW_CONTROL_TIMEOUT", "1000"),
            // a service called `listener`, in Kubernetes and as a Docker link
            ("LISTENER_SERVICE_HOST", "192.0.2.7"),
            ("LISTENER_SERVICE_PORT", "1883"),
            ("LISTENER_SERVICE_PORT_MQTT", "1883"),
            ("LISTENER_PORT_1883_TCP", "tcp://listener.test:1883"),
            ("LISTENER_PORT_1883_TCP_ADDR", "192.0.2.7"),
            ("LISTENER_ENV_PATH", "/bin"),
            ("LISTENER_NAME", "/sluice/listener"),
        ]);
        assert_eq!(found, [""; 0]);
        assert!(is_service_address("LISTENER_PORT", "tcp://listener.test:1883"));
        assert!(!is_service_address("LISTENER_TCP_BIND_PORT", "1883"));
    }
}
