//! Checks an administrator's draft, and turns it into an integration that can be stored.

use std::sync::Arc;

use serde_json::Value;
use sluice_integrations::{
    ExclusiveResource, FieldError, Starts, Target, TargetRestrictions, form_loop, is_source,
    keep_secrets, pin_partitioner, unreplaced_secrets,
};
use sluice_telemetry::clock;

use super::error::{IntegrationError, invalid};
use super::settings::{IntegrationSettings, target_configuration};
use super::store::{Integration, Store};

const MAX_NAME_CHARS: usize = 255;
/// Limited because each integration has its own metrics and reads its own queue.
const MAX_INTEGRATIONS: usize = 100;

/// An integration that an administrator wants to save or check.
#[derive(Clone, Debug)]
pub struct Draft {
    /// `None` if the integration is new.
    pub id: Option<String>,
    pub name: String,
    pub r#type: String,
    pub enabled: bool,
    pub configuration: Value,
    pub additional_info: Value,
}

/// The result of [`validate`].
pub(super) struct ValidatedDraft {
    pub(super) integration: Integration,
    pub(super) settings: IntegrationSettings,
    pub(super) target: Arc<dyn Target>,
    pub(super) is_new: bool,
}

/// Validates the draft and creates its target, without connecting to it.
pub(super) fn validate(
    draft: Draft,
    store: &Store,
    restrictions: &TargetRestrictions,
) -> Result<ValidatedDraft, IntegrationError> {
    let all = Vec::from_iter(store.all().iter().map(|it| it.integration.without_secrets()));
    validate_among(draft, &all, store, restrictions)
}

/// Like [`validate`], if the broker had the integrations in `all`.
pub(super) fn validate_among(
    draft: Draft,
    all: &[Integration],
    store: &Store,
    restrictions: &TargetRestrictions,
) -> Result<ValidatedDraft, IntegrationError> {
    let existing = draft.id.as_deref().map(|id| store.get(id).ok_or(IntegrationError::NotFound));
    let existing = existing.transpose()?;
    let mut errors = Vec::new();
    let name = draft.name.trim();
    let is_taken = |other: &Integration| other.name == name && Some(&other.id) != draft.id.as_ref();
    let reason = match name.chars().count() {
        1..=MAX_NAME_CHARS if all.iter().any(is_taken) => {
            Some("another integration has this name".to_owned())
        }
        1..=MAX_NAME_CHARS => None,
        _ => Some(format!("expected 1 to {MAX_NAME_CHARS} characters")),
    };
    errors.extend(reason.map(|reason| FieldError { field: "name".into(), reason }));
    if existing.is_none() && all.len() >= MAX_INTEGRATIONS {
        let reason = format!("there are already {MAX_INTEGRATIONS} integrations");
        errors.push(FieldError { field: "id".into(), reason });
    }
    errors.extend(conflict(&draft, all));
    let mut configuration = draft.configuration;
    errors.extend(unreplaced_secrets(&configuration));
    let previous = existing.as_ref().map(|existing| &existing.integration);
    if previous.is_some_and(|previous| is_source(&previous.r#type) != is_source(&draft.r#type)) {
        return Err(invalid("type", "cannot change to or from a source: create a new integration"));
    }
    let same_type = previous.filter(|it| it.r#type == draft.r#type).map(|it| &it.configuration);
    if let Some(same_type) = same_type {
        keep_secrets(&mut configuration, same_type).map_err(IntegrationError::Invalid)?;
    }
    if draft.r#type == "KAFKA" {
        pin_partitioner(&mut configuration, same_type);
    }
    let settings = IntegrationSettings::read(&draft.r#type, &configuration)
        .map_err(|new_errors| errors.extend(new_errors))
        .ok();
    errors.extend(IntegrationSettings::unknown_keys(&configuration));
    let target = sluice_integrations::open(
        &draft.r#type,
        &target_configuration(name, &configuration),
        restrictions,
    );
    let target = target.map_err(|new_errors| errors.extend(new_errors)).ok();
    let (Some(settings), Some(target), true) = (settings, target, errors.is_empty()) else {
        return Err(IntegrationError::Invalid(errors));
    };
    let mut integration = Integration {
        id: previous.map_or_else(new_id, |previous| previous.id.clone()),
        created_time: previous.map_or_else(clock::wall_ms, |previous| previous.created_time),
        name: name.to_owned(),
        r#type: draft.r#type,
        enabled: previous.is_none_or(|previous| previous.enabled),
        disconnected_time: previous.map_or(0, |previous| previous.disconnected_time),
        removed_receive_filters: previous
            .map_or_else(Vec::new, |previous| previous.removed_filters_after(&configuration)),
        starts: previous
            .filter(|previous| has_same_reader(&previous.configuration, &configuration))
            .map_or_else(Starts::new, |previous| previous.starts.clone()),
        configuration,
        additional_info: draft.additional_info,
        rewind_to_ms: previous.and_then(|previous| previous.rewind_to_ms),
    };
    integration.set_enabled(draft.enabled);
    Ok(ValidatedDraft { integration, settings, target, is_new: existing.is_none() })
}

/// Whether a source keeps its Kafka and its consumer group. Otherwise, it starts anew.
fn has_same_reader(old: &Value, new: &Value) -> bool {
    let (old, new) = (&old["clientConfiguration"], &new["clientConfiguration"]);
    ["bootstrapServers", "groupId"].iter().all(|name| old[name] == new[name])
}

/// Returns an error if another integration uses one of the draft's resources, or loops with it.
fn conflict(draft: &Draft, all: &[Integration]) -> Option<FieldError> {
    let needed = ExclusiveResource::of(&draft.r#type, &draft.configuration);
    let mut others = all.iter().filter(|other| Some(&other.id) != draft.id.as_ref());
    others.find_map(|other| {
        if form_loop([(&draft.r#type, &draft.configuration), (&other.r#type, &other.configuration)])
        {
            let reason = format!("messages would loop through the integration {}", other.name);
            return Some(FieldError { field: "clientConfiguration".into(), reason });
        }
        let used = ExclusiveResource::of(&other.r#type, &other.configuration);
        let resource = needed.iter().find(|resource| used.contains(resource))?;
        let reason = format!("already used by the integration {}", other.name);
        Some(FieldError { field: resource.field.into(), reason })
    })
}

/// Returns a random UUID (version 4). `RandomState` gets its keys from the operating system.
fn new_id() -> String {
    use std::hash::{BuildHasher, RandomState};
    let bits = || RandomState::new().hash_one(clock::wall_ms());
    let high = bits();
    let low = bits();
    format!(
        "{:08x}-{:04x}-4{:03x}-{:04x}-{:012x}",
        high >> 32,
        high >> 16 & 0xFFFF,
        high & 0xFFF,
        low >> 48 & 0x3FFF | 0x8000,
        low & 0xFFFF_FFFF_FFFF
    )
}
