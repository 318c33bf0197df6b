//! The settings of `crates/core/security` and `crates/services/accounts`, except for those of the
//! authentication providers, which read their own.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use sluice_accounts::{AccountsConfig, OidcConfig};
use sluice_security::{
    Anonymous, FastLogin, HashingConfig, ListenerAccess, LoginKey, TopicService, read_providers,
};
use sluice_settings::Reader;

/// The maximum of `security.password-hashing.memory-kib`.
const PASSWORD_HASH_KIB: u32 = 1_048_576;
/// The maximum of `security.password-hashing.iterations`.
const PASSWORD_HASH_PASSES: u32 = 100;

const YEAR_S: u64 = 365 * 24 * 3600;
/// The key that signs tokens with HS512 must be at least as long as a SHA-512 hash.
const MIN_SIGNING_KEY_BYTES: usize = 64;

pub(super) fn read(r: &mut Reader<'_>, memory_bytes: Option<u64>) -> sluice_security::Config {
    let ids = super::listeners::ids(r);
    let topic_service = TopicService::read(r, &Vec::from_iter(ids.iter().map(|id| id.name())));
    let listeners = ids.into_iter().filter_map(|id| {
        // The settings of a disabled listener are checked too.
        let access = ListenerAccess::read(r, &id);
        r.flag(&id.key("enabled")).then(|| (id.name().to_owned(), access))
    });
    let listeners = listeners.collect();
    let ttl_minutes: u64 = r.number("mqtt.blocked-client.cleanup.ttl", "min", 0..=10 * YEAR_S / 60);
    sluice_security::Config {
        anonymous: r.choice("security.allow-anonymous", &Anonymous::CHOICES),
        listeners,
        ignore_denied_will: r.flag("security.mqtt.ignore-denied-will"),
        ignore_denied_publish: r.flag("security.mqtt.ignore-denied-publish"),
        check_rewritten_topics: r.flag("security.mqtt.check-rewritten-topics"),
        topic_service,
        providers: read_providers(r),
        only_public_addresses: !r.flag("integrations.allow-local-network-hosts"),
        scram: r.flag("security.mqtt.scram.enabled"),
        require_password: r.flag("security.mqtt.basic.require-password"),
        credentials_file: r.text("security.credentials-file").map(PathBuf::from),
        hashing: hashing(r, memory_bytes),
        fast_login: fast_login(r),
        record_unauthorized: r.flag("security.unauth-clients.enabled"),
        expired_blocks_ttl: Duration::from_secs(ttl_minutes * 60),
    }
}

fn hashing(r: &mut Reader<'_>, memory_bytes: Option<u64>) -> HashingConfig {
    let memory_kib = r.number("security.password-hashing.memory-kib", "KiB", 8..=PASSWORD_HASH_KIB);
    let iterations =
        r.number("security.password-hashing.iterations", "passes", 1..=PASSWORD_HASH_PASSES);
    let threads = match r.number("security.password-hashing.threads", "threads", 0..=64) {
        0 => {
            // One processor stays free for connected clients.
            let processors = std::thread::available_parallelism().map_or(1, usize::from) - 1;
            let fitting = memory_bytes.map(|bytes| bytes / 8 / (u64::from(memory_kib) << 10));
            fitting.map_or(processors, |fitting| processors.min(fitting as usize)).max(1)
        }
        configured => configured,
    };
    HashingConfig { threads, memory_kib, iterations }
}

fn fast_login(r: &mut Reader<'_>) -> FastLogin {
    const SECRET: &str = "security.fast-login.secret";
    const KEY_FILE: &str = "security.fast-login.key-file";
    let (secret, file) = (r.secret(SECRET), r.text(KEY_FILE).map(PathBuf::from));
    if !r.flag("security.fast-login.enabled") {
        return FastLogin::Off;
    }
    let source = match (secret, file) {
        (Some(text), _) => r.checked(SECRET, LoginKey::new(text.as_bytes())).map(FastLogin::Key),
        (None, Some(path)) => {
            r.checked(KEY_FILE, LoginKey::check_file(&path)).map(|()| FastLogin::KeyFile(path))
        }
        (None, None) => None,
    };
    source.unwrap_or(FastLogin::DefaultKeyFile)
}

pub(super) fn accounts(r: &mut Reader<'_>) -> AccountsConfig {
    let signing_key = signing_key(r);
    AccountsConfig {
        username: r.text("security.admin.username").unwrap_or("admin").into(),
        password: r.secret("security.admin.password").map(Arc::from),
        signing_key,
        token_ttl: r.seconds("security.jwt.tokenExpirationTime", 60..=YEAR_S),
        refresh_ttl: r.seconds("security.jwt.refreshTokenExpTime", 60..=YEAR_S),
        oidc: OidcConfig::read(r),
    }
}

fn signing_key(r: &mut Reader<'_>) -> Option<Arc<[u8]>> {
    const SETTING: &str = "security.jwt.signing-key";
    let text = r.secret(SETTING)?;
    let key = STANDARD.decode(text).ok().filter(|key| key.len() >= MIN_SIGNING_KEY_BYTES);
    if key.is_none() {
        let expected = format!("expected at least {MIN_SIGNING_KEY_BYTES} bytes in base64");
        r.report_error(&[SETTING], &expected);
    }
    key.map(Arc::from)
}
