//! The metric `authentications_total` of the authentication providers. Each provider adds its own
//! series here, so that the catalogue in `mod.rs` does not have to list the providers. Only the
//! series for SCRAM are in the catalogue.

use parking_lot::Mutex;

use super::Counter;

/// The name of the metric family.
pub(super) const FAMILY: &str = "authentications_total";

static PROVIDERS: Mutex<Vec<&'static Authentications>> = Mutex::new(Vec::new());

/// How many times a provider accepted a client, refused it, or skipped it (made no decision).
#[derive(Debug)]
pub struct Authentications {
    provider: &'static str,
    pub success: Counter,
    pub failure: Counter,
    pub skipped: Counter,
}

impl Authentications {
    /// The counters of a provider. The first call registers them for export.
    pub fn of(provider: &'static str) -> &'static Self {
        let mut providers = PROVIDERS.lock();
        if let Some(known) = providers.iter().find(|known| known.provider == provider) {
            return known;
        }
        let [success, failure, skipped] = [const { Counter::new() }; 3];
        let added: &'static Self =
            Box::leak(Box::new(Self { provider, success, failure, skipped }));
        providers.push(added);
        added
    }

    /// Returns `(provider, result, count)` for each series.
    pub(super) fn series() -> Vec<(&'static str, &'static str, u64)> {
        let provider_series = |counters: &&'static Self| {
            [
                ("success", &counters.success),
                ("failure", &counters.failure),
                ("skipped", &counters.skipped),
            ]
            .map(|(result, counter)| (counters.provider, result, counter.get()))
        };
        PROVIDERS.lock().iter().flat_map(provider_series).collect()
    }
}
