//! The settings that can change while the broker runs, and how each takes effect.

use std::sync::Arc;

use sluice_admin::ReloadReport;
use sluice_listener::{ConnectionLimits, Listeners, OwnLimits};
use sluice_routing::{RateLimits, RetainedTable};
use sluice_server::integrations::Integrations;
use sluice_server::problems::WebhookChoice;
use sluice_storage::{INTEGRATION_PREFIX, QueueSetting, StorageError};
use sluice_telemetry::{set_configured_log_filter, set_log_format};
use tokio::sync::watch;

use crate::broker::node::Node;
use crate::broker::storage::EngineLimits;
use crate::broker::{limits, open_files, plan};
use crate::config::record_limit::max_packet_bytes;
use crate::config::{Config, EffectiveSetting, Retention, StorageConfig};
use crate::plan::Plan;

pub(crate) struct LiveSettings {
    in_force: watch::Sender<Arc<[EffectiveSetting]>>,
    engine: EngineLimits,
    storage_at_start: StorageConfig,
    plan: Option<Plan>,
    /// Shares its adjustable limits with the sessions.
    session: sluice_session::Config,
    rates: Arc<RateLimits>,
    retained: Arc<RetainedTable>,
    connections: Arc<ConnectionLimits>,
    listeners: Vec<OwnLimits>,
    webhook: Arc<WebhookChoice>,
    integrations: Arc<Integrations>,
}

impl LiveSettings {
    pub(crate) fn new(
        in_force: watch::Sender<Arc<[EffectiveSetting]>>,
        config: &Config,
        plan: Option<Plan>,
        node: &Node,
        listeners: &Listeners,
        engine: EngineLimits,
    ) -> Self {
        Self {
            in_force,
            engine,
            storage_at_start: config.storage.clone(),
            plan,
            session: config.session.clone(),
            rates: Arc::clone(node.limits()),
            retained: Arc::clone(node.retained()),
            connections: listeners.limits(),
            listeners: listeners.own_limits(),
            webhook: Arc::clone(node.webhook()),
            integrations: Arc::clone(node.integrations()),
        }
    }

    /// Applies the changed settings that need no restart. The others keep their values, so every
    /// later reload reports them again. Blocks.
    pub(super) fn update(&self, mut new: Config) -> ReloadReport {
        if let Some(plan) = &self.plan {
            plan::set_limits(&mut new, plan);
        }
        let mut report = ReloadReport::default();
        let mut in_force = self.in_force.borrow().to_vec();
        for old in &mut in_force {
            match new.settings.iter().find(|setting| setting.key == old.key) {
                Some(setting) if setting.digest == old.digest => {}
                Some(setting) => match self.apply_to_topics(&setting.key, &new.storage) {
                    Ok(is_done) if is_done || self.apply(&setting.key, &new) => {
                        old.clone_from(setting);
                        report.applied.push(old.key.clone());
                    }
                    Ok(_) => report.needs_restart.push(old.key.clone()),
                    Err(error) => report.errors.push(format!(
                        "{} is not in force for all topics, but this does not affect the other \
                         settings: {error}",
                        old.key
                    )),
                },
                None if old.is_default => {}
                None => report.needs_restart.push(old.key.clone()),
            }
        }
        // The settings of a new listener.
        let added = new.settings.iter().filter(|setting| {
            !setting.is_default && in_force.iter().all(|old| old.key != setting.key)
        });
        report.needs_restart.extend(added.map(|setting| setting.key.clone()));
        self.in_force.send_replace(in_force.into());
        report.notes.extend(self.packet_size_note(&report.needs_restart, &new));
        report
    }

    /// A node whose Kafka clients have a lower limit would drop an acknowledged message when it
    /// routes it, so no single node can raise this limit.
    fn packet_size_note(&self, refused: &[String], new: &Config) -> Option<String> {
        let bytes = self.engine.max_packet_bytes;
        let has_changed = refused.iter().any(|key| key.ends_with(".max_payload_size"));
        (has_changed && max_packet_bytes(&new.listener) > bytes).then(|| {
            format!(
                "Kafka's topics and clients are sized for packets of {bytes} bytes. Before clients \
                 send larger ones, raise max.message.bytes as `sluice check-config --connect` \
                 advises, also on the topics of APPLICATION clients, and restart each node."
            )
        })
    }

    fn apply_to_topics(&self, key: &str, new: &StorageConfig) -> Result<bool, StorageError> {
        let Some(topics) = &self.engine.topics else { return Ok(false) };
        let all = self.integrations.all();
        let ids = Vec::from_iter(all.iter().map(|it| format!("{INTEGRATION_PREFIX}{}", it.id)));
        topics.lock()(key, new, &ids)
    }

    /// Returns `false` if the setting needs a restart.
    fn apply(&self, key: &str, new: &Config) -> bool {
        let (session, wanted) = (&self.session, &new.session);
        match key {
            "logging.format" => set_log_format(new.telemetry.log_format),
            "logging.level" => return set_configured_log_filter(&new.telemetry.log_level).is_ok(),
            "listener.max_connections"
            | "listener.max_connections_per_address"
            | "listener.max_handshakes"
            | "listener.connection-rate.enabled"
            | "listener.connection-rate.config"
            | "listener.connection-rate.per-ip-config" => {
                let mut listener = new.listener.clone();
                open_files::limit_connections(&mut listener);
                self.connections.update(&listener);
            }
            "mqtt.rate-limits.incoming-publish.enabled"
            | "mqtt.rate-limits.incoming-publish.client-config" => {
                self.rates.incoming.set(wanted.incoming_rate.as_ref());
            }
            "mqtt.rate-limits.outgoing-publish.enabled"
            | "mqtt.rate-limits.outgoing-publish.client-config" => {
                self.rates.outgoing.set(new.delivery.outgoing_rate.as_ref());
            }
            "mqtt.retain-msg.max-count" | "mqtt.retain-msg.max-bytes" => {
                self.retained
                    .set_limits(new.routing.retained_max_count, new.routing.retained_max_bytes);
            }
            "mqtt.sessions-limit" => session.sessions_limit.set(wanted.sessions_limit.get()),
            "mqtt.application-clients-limit" => {
                session.application_clients_limit.set(wanted.application_clients_limit.get());
            }
            "mqtt.sessions-max-bytes" => {
                session.sessions_max_bytes.set(wanted.sessions_max_bytes.get())
            }
            "mqtt.subscription.max-per-client" => {
                session.max_subscriptions_per_client.set(wanted.max_subscriptions_per_client.get());
            }
            "mqtt.subscription.max-plus-filters" => {
                session.max_plus_filters.set(wanted.max_plus_filters.get())
            }
            "mqtt.subscription.max-shared-filters" => {
                session.max_shared_filters.set(wanted.max_shared_filters.get());
            }
            _ if key.starts_with("mqtt.rate-limits.total.") => {
                limits::set_throughput(&self.rates, new);
            }
            _ if key.starts_with("mqtt.rate-limits.device-persisted-messages.") => {
                limits::set_device_rate(&self.rates, new);
            }
            _ if key.starts_with("problems.webhook.") => {
                self.webhook.configure(new.problems.webhook.clone());
            }
            _ if key.starts_with("listener.") => {
                let storable = self.engine.max_packet_bytes;
                return self.listeners.iter().any(|one| one.update(key, &new.listener, storable));
            }
            _ => return self.raise_queue_limit(key, &new.storage),
        }
        true
    }

    /// A reload never drops a queued message. So a lower limit waits for a restart, and so does the
    /// end of bursts, which `burst-bytes: auto` implies once there is a limit.
    fn raise_queue_limit(&self, key: &str, new: &StorageConfig) -> bool {
        let bytes = |of: fn(&StorageConfig) -> Retention| {
            (of(new).ttl == of(&self.storage_at_start).ttl)
                .then(|| of(new).bytes.unwrap_or(u64::MAX))
        };
        let (setting, value) = match key {
            "mqtt.persistent-session.device.persisted-messages.limit" => {
                (QueueSetting::DeviceMessages, Some(new.device_queue_messages as u64))
            }
            "mqtt.persistent-session.device.persisted-messages.limit-bytes" => {
                (QueueSetting::DeviceBytes, Some(new.device_queue_bytes))
            }
            "mqtt.persistent-session.device.persisted-messages.burst-bytes" => {
                (QueueSetting::BurstBytes, new.device_burst_bytes)
            }
            "queue.kafka.app-persisted-msg.topic-properties" => {
                (QueueSetting::ApplicationBytes, bytes(|config| config.application))
            }
            "queue.kafka.app-persisted-msg-shared.topic-properties" => {
                (QueueSetting::ApplicationGroupBytes, bytes(|config| config.application_shared))
            }
            _ => return false,
        };
        value.is_some_and(|value| (self.engine.raise)(setting, value))
    }
}
