//! Reads credentials, blocked clients, retained messages, sessions and authentication settings from
//! the REST API of TBMQ.

mod credentials;
mod pages;

use std::collections::BTreeSet;
use std::path::Path;

use bytes::Bytes;
use serde::Deserialize;
use serde_json::Value;
use sluice_mqtt::codec::{ForwardedProperty, put_forwarded_property};
use sluice_mqtt::{ClientId, QoS};
use sluice_security::{Block, BlockType, CredentialValue, MatchTarget};

use crate::live::rest::RestApi;
use crate::live::tbmq::read_sessions;
use crate::{Import, ImportError, ImportedMessage, own_limits};
use pages::pages;

/// The names of authentication providers in TBMQ and in `security.mqtt.auth-order`.
const PROVIDERS: [(&str, &str); 4] =
    [("MQTT_BASIC", "basic"), ("X_509", "x509"), ("JWT", "jwt"), ("HTTP", "http")];

/// Reads the data and settings of TBMQ. Blocks and sessions that have expired at `now_s`, in
/// seconds since the Unix epoch, are left out.
///
/// `credentials` is a dump of TBMQ's credentials table, with one JSON object per line. It is needed
/// for TBMQ 2.2 and later, whose REST API does not return password hashes.
pub fn read(
    api: &mut dyn RestApi,
    credentials: Option<&Path>,
    now_s: u64,
) -> Result<Import, ImportError> {
    let mut import = Import::default();
    match credentials {
        Some(path) => credentials::read_file(path, &mut import)?,
        None => credentials::read(api, &mut import).map_err(ImportError::Api)?,
    }
    read_all_but_credentials(api, now_s, &mut import).map_err(ImportError::Api)?;
    import.settings.push(("server.api-dialect".into(), "tbmq".into()));
    credentials::note_wildcard_rules(&mut import);
    import.notes.push(
        "administrators and registered shared subscriptions: not imported; create the admin \
         accounts in Sluice; shared subscriptions need no registration"
            .into(),
    );
    read_sessions(api, now_s, &mut import).map_err(ImportError::Api)?;
    own_limits::report_session_ownership(&mut import);
    Ok(import)
}

fn read_all_but_credentials(
    api: &mut dyn RestApi,
    now_s: u64,
    import: &mut Import,
) -> Result<(), String> {
    for block in pages::<BlockedClient>(api, "/api/blockedClient", None, import)? {
        let Some(block) = block.translate(now_s) else { continue };
        match block.invalid_reason() {
            None => import.blocks.push(block),
            Some(problem) => import.lifted_denials.push(format!(
                "blocked client {:?}: {problem}; replace this block in TBMQ",
                block.value
            )),
        }
    }
    let mut binary_topics = Vec::new();
    for message in pages::<RetainedMessage>(api, "/api/retained-msg", Some("topic"), import)? {
        match message.translate() {
            Ok(message) => import.add_retained(message),
            Err(topic) => binary_topics.push(topic),
        }
    }
    if !binary_topics.is_empty() {
        import.notes.push(format!(
            "retained messages with binary payloads, which TBMQ cannot export, not imported: {}",
            binary_topics.join(", ")
        ));
    }
    note_integrations(api, import)?;
    apply_basic_strategy(api, import)?;
    read_providers(api, import)
}

fn note_integrations(api: &mut dyn RestApi, import: &mut Import) -> Result<(), String> {
    #[derive(Deserialize)]
    struct TbmqIntegration {
        name: String,
    }
    let integrations = pages::<TbmqIntegration>(api, "/api/integrations", Some("id"), import)?;
    let names: Vec<String> = integrations.into_iter().map(|integration| integration.name).collect();
    if !names.is_empty() {
        import.stops.push(format!(
            "integrations, not imported: {}; create them in Sluice (docs/integrations.md)",
            names.join(", ")
        ));
    }
    Ok(())
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct BlockedClient {
    #[serde(rename = "type")]
    kind: BlockType,
    value: String,
    regex_match_target: Option<MatchTarget>,
    description: Option<String>,
    /// In milliseconds since the epoch, or 0 if the block never expires.
    expiration_time: u64,
}

impl BlockedClient {
    /// Returns `None` if the block has expired.
    fn translate(self, now_s: u64) -> Option<Block> {
        let expires_at_ms = Some(self.expiration_time).filter(|at_ms| *at_ms > 0);
        let block = Block {
            kind: self.kind,
            value: self.value,
            target: self.regex_match_target,
            description: self.description,
            expires_at_ms,
            created_ms: now_s * 1000,
        };
        (!block.has_expired(now_s * 1000)).then_some(block)
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RetainedMessage {
    topic: String,
    payload: String,
    qos: u8,
    user_properties: Option<UserProperties>,
}

#[derive(Deserialize)]
struct UserProperties {
    props: Vec<TbmqUserProperty>,
}

#[derive(Deserialize)]
struct TbmqUserProperty {
    k: String,
    v: String,
}

impl RetainedMessage {
    /// Returns `Err(topic)` if TBMQ corrupted a binary payload by converting it to text.
    fn translate(self) -> Result<ImportedMessage, String> {
        if self.payload.contains(char::REPLACEMENT_CHARACTER) {
            return Err(self.topic);
        }
        let mut properties = Vec::new();
        for TbmqUserProperty { k, v } in
            self.user_properties.into_iter().flat_map(|properties| properties.props)
        {
            // TBMQ has received these values in MQTT packets, so they are not too long.
            let _never_fails =
                put_forwarded_property(&mut properties, ForwardedProperty::User(&k, &v));
        }
        Ok(ImportedMessage {
            publisher: ClientId::new(""),
            topic: self.topic,
            payload: Bytes::from(self.payload),
            qos: QoS::from_bits(self.qos).unwrap_or(QoS::AtMostOnce),
            retain: true,
            expires_at_s: None,
            properties,
        })
    }
}

#[derive(Deserialize)]
struct TbmqProvider {
    #[serde(rename = "type")]
    kind: String,
    enabled: bool,
}

/// Removes the basic credentials that TBMQ ignores but Sluice would accept: those with a client ID
/// if TBMQ's `authStrategy` is `USERNAME`, and those with a user name if it is `CLIENT_ID`.
fn apply_basic_strategy(api: &mut dyn RestApi, import: &mut Import) -> Result<(), String> {
    let provider = api.get("/api/mqtt/auth/provider/type/MQTT_BASIC")?.unwrap_or_default();
    let strategy = provider["configuration"]["authStrategy"].as_str().unwrap_or_default();
    let ignored = import.credentials.extract_if(.., |credential| match strategy {
        "USERNAME" => credential.client_id.is_some(),
        "CLIENT_ID" => credential.username.is_some(),
        _ => false,
    });
    let names: Vec<String> = ignored.filter_map(|credential| credential.name).collect();
    if !names.is_empty() {
        import.notes.push(format!(
            "credentials that TBMQ ignores with the strategy {strategy}, not imported: {}",
            names.join(", ")
        ));
    }
    Ok(())
}

/// Returns the types of the enabled providers. If TBMQ does not report any providers, returns
/// `MQTT_BASIC` and the types of the imported credentials.
fn enabled_providers(api: &mut dyn RestApi, import: &mut Import) -> Result<Vec<String>, String> {
    let providers = pages::<TbmqProvider>(api, "/api/mqtt/auth/providers", Some("type"), import)?;
    if !providers.is_empty() {
        let enabled = providers.into_iter().filter(|provider| provider.enabled);
        return Ok(enabled.map(|provider| provider.kind).collect());
    }
    import.notes.push(
        "authentication providers: TBMQ 2.1 and earlier do not report them, so the settings above \
         enable those that the credentials need"
            .into(),
    );
    let needed = import.other_credentials.iter().map(|draft| match draft.value {
        CredentialValue::Basic(_) => "MQTT_BASIC",
        CredentialValue::Scram(_) => "SCRAM",
        CredentialValue::Certificate(_) => "X_509",
    });
    let needed: BTreeSet<&str> = needed.chain(["MQTT_BASIC"]).collect();
    Ok(needed.into_iter().map(str::to_owned).collect())
}

/// Translates which authentication providers are enabled, their order, and whether anonymous
/// clients can connect.
fn read_providers(api: &mut dyn RestApi, import: &mut Import) -> Result<(), String> {
    let providers = enabled_providers(api, import)?;
    let mut set = |key: &str, value: String| import.settings.push((key.to_owned(), value));
    let allows_anonymous = providers.is_empty();
    set("security.allow-anonymous", allows_anonymous.to_string());
    if allows_anonymous {
        import.notes.push(
            "anonymous access: TBMQ accepts clients without credentials, so the settings above \
             do, too"
                .into(),
        );
    } else if providers.iter().all(|kind| kind == "SCRAM") {
        import.stops.push(
            "anonymous access: clients without SCRAM are refused, as since TBMQ 2.4.2; earlier \
             releases accept them, and so does security.allow-anonymous"
                .into(),
        );
    }
    for kind in providers {
        match kind.as_str() {
            "MQTT_BASIC" => set("security.mqtt.basic.enabled", "true".into()),
            "X_509" => {
                set("security.mqtt.ssl.enabled", "true".into());
                import.stops.push(
                    "client certificates: their clients are refused until you set \
                     listener.ssl.config.client_auth and the trusted CAs; Sluice matches common \
                     names differently (docs/migration.md)"
                        .into(),
                );
            }
            "SCRAM" => set("security.mqtt.scram.enabled", "true".into()),
            _ => import.stops.push(format!(
                "authentication with {kind}: its clients are refused until you configure it in \
                 Sluice (security.mqtt.{})",
                kind.to_lowercase()
            )),
        }
    }
    let settings = api.get("/api/admin/settings/mqttAuthorization")?.unwrap_or_default();
    let order = settings["jsonValue"]["priorities"].as_array().into_iter().flatten();
    let name =
        |kind: &Value| PROVIDERS.iter().find(|(in_tbmq, _)| kind == in_tbmq).map(|(_, name)| *name);
    let order: Vec<&str> = order.filter_map(name).collect();
    if !order.is_empty() {
        import.settings.push(("security.mqtt.auth-order".into(), order.join(",")));
    }
    Ok(())
}
