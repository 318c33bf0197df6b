//! Applies the limits of an installed plan (a signed license file) to the configuration.

use std::time::Duration;

use sluice_admin::PlanInfo;
use sluice_limits::RateWindows;
use sluice_telemetry::clock::wall_ms;

use crate::config::Config;
use crate::plan::{Plan, PlanError};

/// After a plan has expired, a running node accepts new sessions for this long.
const GRACE_MS: u64 = 72 * 3600 * 1000;
const WARNING_INTERVAL: Duration = Duration::from_hours(1);

/// Reads the plan, if one is configured. Its throughput replaces the configured one, whether that
/// is higher or lower. For the number of sessions, the lower of the two limits applies. An invalid
/// or expired plan is an error.
pub(super) fn apply(config: &mut Config) -> Result<Option<Plan>, PlanError> {
    let Some(file) = &config.plan_file else { return Ok(None) };
    let plan = Plan::load(file, wall_ms() / 1000)?;
    set_limits(config, &plan);
    tracing::info!(
        name = plan.name,
        throughput = plan.throughput,
        sessions = plan.sessions,
        expires_at = plan.expires_at_s,
        "using the limits of the plan"
    );
    Ok(Some(plan))
}

pub(super) fn set_limits(config: &mut Config, plan: &Plan) {
    let session = &mut config.session;
    session.total_rate.windows = Some(RateWindows::of_messages(plan.throughput.into(), 1));
    let limits = [session.sessions_limit.get(), plan.sessions.map(u64::from)];
    session.sessions_limit = limits.into_iter().flatten().min().into();
    session.new_sessions_until_ms =
        Some(plan.expires_at_s.saturating_mul(1000).saturating_add(GRACE_MS));
}

/// Describes the plan for the REST API.
pub(super) fn info(plan: Plan) -> PlanInfo {
    let Plan { name, throughput, sessions, expires_at_s } = plan;
    PlanInfo { name, throughput, sessions, expires_at_s }
}

/// Once the plan has expired, logs a warning every hour.
pub(super) async fn log_expiry(plan: Plan) {
    loop {
        let now_s = wall_ms() / 1000;
        if plan.check_expiry(now_s).is_ok() {
            let left = Duration::from_secs(plan.expires_at_s - now_s);
            tokio::time::sleep(left.min(WARNING_INTERVAL)).await;
            continue;
        }
        tracing::warn!(
            name = plan.name,
            "the plan has expired; new sessions are rejected 72 hours after its expiry"
        );
        tokio::time::sleep(WARNING_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config;

    fn config(env: &'static [(&str, &str)]) -> Config {
        let env = env.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
        config::load(None, &env).unwrap().config
    }

    fn plan(sessions: Option<u32>) -> Plan {
        Plan { name: "p".into(), throughput: 500, sessions, expires_at_s: 1_900_000_000 }
    }

    /// QUO-1: a plan always enables the throughput quota. Settings can lower the plan's session
    /// limit, but cannot raise any limit.
    #[test]
    fn settings_cannot_exceed_the_plan() {
        for env in [
            &[][..],
            &[("MQTT_TOTAL_RATE_LIMITS_ENABLED", "false")],
            &[
                ("MQTT_TOTAL_RATE_LIMITS_ENABLED", "true"),
                ("MQTT_TOTAL_RATE_LIMITS_CONFIG", "1000000:1"),
                ("MQTT_SESSIONS_LIMIT", "5000"),
            ],
        ] {
            let mut config = config(env);
            set_limits(&mut config, &plan(Some(1000)));
            let windows = config.session.total_rate.windows.unwrap();
            assert_eq!(format!("{windows:?}"), "500:1");
            assert_eq!(config.session.sessions_limit.get(), Some(1000));
            let until_ms = config.session.new_sessions_until_ms;
            assert_eq!(until_ms, Some((1_900_000_000 + 72 * 3600) * 1000));
        }
        let mut lower_limit = config(&[("MQTT_SESSIONS_LIMIT", "10")]);
        set_limits(&mut lower_limit, &plan(None));
        assert_eq!(lower_limit.session.sessions_limit.get(), Some(10));
    }

    #[test]
    fn without_a_plan_the_settings_do_not_change() {
        let (mut config, expected) = (config(&[]), config(&[]));
        assert_eq!(apply(&mut config), Ok(None));
        assert_eq!(config, expected);
    }
}
