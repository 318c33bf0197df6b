//! Stores the data of another broker in the configured storage. Sluice must be stopped, on every
//! node if it is a cluster.

use std::cell::Cell;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use sluice_accounts::Accounts;
use sluice_migration::Import;
use sluice_routing::SharedSubscriptions;
use sluice_rules::{RuleStore, checked_row};
use sluice_security::{
    Block, CredentialChange, CredentialDraft, ImportedCredential, ImportedPassword, Security,
};
use sluice_server::integrations::OfflineIntegrations;
use sluice_storage::{QueueKey, Stores, Table};

use super::bridges;
use super::progress::Progress;
use crate::broker::{IncompleteCommand, IncompleteMarker, login_key};
use crate::config::Config;
use crate::error::BoxError;
use crate::transfer::offline::{
    CHUNK_SIZE, check_queue_bytes, check_queue_length, stored_keys, with_stores,
};
use crate::transfer::writer::ImportWriter;

/// An import has failed after it began to store data.
#[derive(Debug, thiserror::Error)]
#[error("{0}\nThe import is incomplete: remove the cause, and repeat the command.")]
pub(super) struct IncompleteImport(BoxError);

/// Stores the imported data. If some of it already exists and `overwrite` is not set, stores
/// nothing. After an interrupted import, each user, retained message and session is either whole
/// or missing.
///
/// Returns the names of the existing credentials that are not part of the import.
pub(super) fn import(
    config: Config,
    import: Import,
    overwrite: bool,
) -> Result<Vec<String>, BoxError> {
    if let Some(longest) = import.sessions.iter().max_by_key(|session| session.queue.len()) {
        let queue = QueueKey::Device(longest.client_id.clone());
        check_queue_length(&config, &queue, longest.queue.len())?;
    }
    for session in &import.sessions {
        let messages = session.queue.iter().map(|queued| &queued.message);
        let sizes = messages
            .map(|message| message.topic.len() + message.properties.len() + message.payload.len());
        check_queue_bytes(
            &config,
            &QueueKey::Device(session.client_id.clone()),
            sizes.sum::<usize>() as u64,
        )?;
    }
    check_client_ids(&config, &import)?;
    let has_begun = Cell::new(false);
    with_stores(config, async |config, stores, _| {
        store(config, stores, import, overwrite, &has_begun).await
    })
    .map_err(|error| if has_begun.get() { IncompleteImport(error).into() } else { error })
}

/// Fails if the client of an imported session could not connect, because its ID is too long.
fn check_client_ids(config: &Config, import: &Import) -> Result<(), BoxError> {
    let sizes = import.sessions.iter().map(|session| session.client_id.as_str().len());
    let (longest, limit) = (sizes.max().unwrap_or(0), config.session.max_client_id_bytes);
    if longest <= limit {
        return Ok(());
    }
    Err(format!(
        "a session has a client ID of {longest} bytes, but mqtt.max-client-id-bytes is {limit}: \
         increase it, so that the client can connect"
    )
    .into())
}

/// Sets `has_begun` before it stores any of the imported data.
async fn store(
    config: &Config,
    stores: Stores,
    import: Import,
    overwrite: bool,
    has_begun: &Cell<bool>,
) -> Result<Vec<String>, BoxError> {
    let Import { credentials, other_credentials, blocks, mut sessions, retained, bridges, .. } =
        import;
    let integrations = OfflineIntegrations::load(Arc::clone(&stores.tables))?;
    let security = Security::new(config.security.clone(), Arc::clone(&stores.tables));
    // Only loaded, so that an import refuses the same damaged rows as a start.
    let accounts = Accounts::new(config.accounts.clone(), &security, Arc::clone(&stores.tables));
    // While `security` loads the settings table, `marker` looks for the row that an unfinished
    // import or restore leaves behind. The rows that no observer needs go to a
    // `SharedSubscriptions` that is never read.
    let old_rules =
        RuleStore::new(Arc::clone(&stores.tables), Arc::<SharedSubscriptions>::default());
    let marker = IncompleteMarker::new(Arc::clone(&old_rules) as _);
    security.load(accounts.settings_reader(), Arc::clone(&marker) as _)?;
    let is_repeated = match marker.incomplete() {
        None => false,
        Some(IncompleteCommand::Import | IncompleteCommand::OlderImport) => true,
        Some(restore @ IncompleteCommand::Restore) => return Err(restore.into()),
    };
    let names = credentials.iter().map(name_of);
    let names = names.chain(other_credentials.iter().map(|draft| draft.name.as_str()));
    refuse_ambiguous_names(names.clone())?;
    // Credentials are stored under their trimmed names.
    let names = names.map(str::trim);
    let imported: HashSet<&str> = names.clone().collect();
    let old_names = security.credentials.all_of(None).into_iter().map(|old| old.name.clone());
    let not_imported = old_names.filter(|name| !imported.contains(name.as_str())).collect();
    let rules = import.rules.iter().map(|(kind, list)| checked_row(*kind, list.clone()));
    let rules = rules.collect::<Result<Vec<_>, _>>()?;
    // A repeated import replaces the data that the interrupted one has stored.
    if !overwrite && !is_repeated {
        let existing = names.filter(|name| security.credentials.find_by_name(None, name).is_some());
        refuse_existing("users", existing)?;
        let names = bridges.iter().map(|bridge| bridge.name.as_str());
        refuse_existing("bridges", names.filter(|name| integrations.id_of(name).is_some()))?;
        let names = import.integrations.iter().map(|integration| integration.name.as_str());
        refuse_existing("integrations", names.filter(|name| integrations.id_of(name).is_some()))?;
        let lists = import.rules.iter().filter(|new| !old_rules.current().list(new.0).is_empty());
        refuse_existing("lists of message rules", lists.map(|(kind, _)| kind.name()))?;
        let ids = sessions.iter().map(|session| session.client_id.as_str());
        refuse_stored("sessions", ids, &stored_keys(&stores, Table::Sessions)?)?;
        let topics = retained.iter().map(|message| message.topic.as_str());
        refuse_stored("retained messages", topics, &stored_keys(&stores, Table::Retained)?)?;
    }
    refuse_conflicts(&security, &other_credentials)?;
    let mut users = check_users(config, &security, credentials).await?;
    let (bridge_rows, bridge_sessions) =
        bridges::prepare_all(bridges, &import.integrations, &integrations, config)?;
    sessions.extend(bridge_sessions);
    let mut writer = ImportWriter::new(config, stores);
    // This fails if the log still contains unrouted messages.
    writer.process_log().await?;
    if !is_repeated {
        let marker = IncompleteMarker::row(IncompleteCommand::Import);
        writer.put(vec![marker, IncompleteMarker::acceptance_deletion()]).await?;
    }
    has_begun.set(true);
    // Blocks come first, so that an incomplete import lets no blocked client in.
    store_blocks(&security, blocks).await?;
    writer.put(rules).await?;
    let mut progress = Progress::new("storing users", users.len());
    for users in users.chunks_mut(CHUNK_SIZE) {
        writer.put(security.credential_editor.rows_of_changes(None, users).await?).await?;
        progress.advance(users.len());
    }
    store_other_credentials(&security, other_credentials).await?;
    writer.process_log().await?;
    let mut progress = Progress::new("storing retained messages", retained.len());
    for messages in retained.chunks(CHUNK_SIZE) {
        writer.store_retained(messages).await?;
        progress.advance(messages.len());
    }
    let mut progress = Progress::new("storing sessions", sessions.len());
    for sessions in sessions.chunks(CHUNK_SIZE) {
        writer.store_sessions(sessions).await?;
        progress.advance(sessions.len());
    }
    writer.put(bridge_rows).await?;
    writer.finish(IncompleteMarker::deletion()).await?;
    Ok(not_imported)
}

/// Validates the users, and loads the login key if any of them has a plain password.
async fn check_users(
    config: &Config,
    security: &Security,
    users: Vec<ImportedCredential>,
) -> Result<Vec<CredentialChange>, BoxError> {
    if users.iter().any(|user| matches!(user.password, Some(ImportedPassword::Plain(_)))) {
        login_key::load(security, config);
    }
    let names: Vec<String> = users.iter().map(|user| name_of(user).to_owned()).collect();
    let mut progress = Progress::new("checking users", users.len());
    let users = users.into_iter().inspect(|_| progress.advance(1));
    let (report, changes) = security.credential_editor.check_replacements(users).await?;
    match report.errors.first() {
        Some((index, error)) => Err(format!("user {}: {error}", names[*index]).into()),
        None => Ok(changes),
    }
}

/// Fails if two names differ only in surrounding whitespace. Sluice trims the name of a credential,
/// so one of the two would replace the other.
fn refuse_ambiguous_names<'a>(names: impl Iterator<Item = &'a str>) -> Result<(), BoxError> {
    let mut seen: HashMap<&str, &str> = HashMap::new();
    for name in names {
        if let Some(other) = seen.insert(name.trim(), name).filter(|other| *other != name) {
            return Err(format!(
                "the users {other:?} and {name:?} differ only in whitespace; nothing was imported; \
                 rename or delete one of them in the old broker"
            )
            .into());
        }
    }
    Ok(())
}

/// Fails if Sluice has a credential for the same client under another name. This is checked before
/// anything is stored.
fn refuse_conflicts(security: &Security, drafts: &[CredentialDraft]) -> Result<(), BoxError> {
    let existing: HashMap<_, _> = security
        .credentials
        .all_of(None)
        .into_iter()
        .map(|old| ((old.realm.clone(), old.key()), old))
        .collect();
    for CredentialDraft { name, realm, value, .. } in drafts {
        let key = (realm.clone().unwrap_or_default(), value.key());
        if let Some(old) = existing.get(&key).filter(|old| old.name != name.trim()) {
            return Err(format!(
                "user {name}: Sluice has the credential {:?} for the same client; nothing was \
                 imported; delete one of the two, or give them the same name and add --overwrite",
                old.name
            )
            .into());
        }
    }
    Ok(())
}

/// Stores the credentials for certificates and SCRAM. Each replaces an existing one with its name.
async fn store_other_credentials(
    security: &Security,
    drafts: Vec<CredentialDraft>,
) -> Result<(), BoxError> {
    let mut progress = Progress::new("storing other credentials", drafts.len());
    for mut draft in drafts {
        draft.id = security
            .credentials
            .find_by_name(None, draft.name.trim())
            .map(|old| old.id.to_string());
        let name = draft.name.clone();
        let stored = security.credential_editor.save(None, draft).await;
        stored.map_err(|error| format!("user {name}: {error}"))?;
        progress.advance(1);
    }
    Ok(())
}

async fn store_blocks(security: &Security, blocks: Vec<Block>) -> Result<(), BoxError> {
    for block in blocks {
        let value = block.value.clone();
        let stored = security.blocks.block(block).await;
        stored.map_err(|error| format!("blocked client {value}: {error}"))?;
    }
    Ok(())
}

fn name_of(credential: &ImportedCredential) -> &str {
    let ImportedCredential { name, username, client_id, .. } = credential;
    name.as_deref().or(username.as_deref()).or(client_id.as_deref()).unwrap_or_default()
}

fn refuse_stored<'a>(
    kind: &str,
    keys: impl Iterator<Item = &'a str>,
    stored: &HashSet<Vec<u8>>,
) -> Result<(), BoxError> {
    refuse_existing(kind, keys.filter(|key| stored.contains(key.as_bytes())))
}

fn refuse_existing<'a>(
    kind: &str,
    existing: impl Iterator<Item = &'a str>,
) -> Result<(), BoxError> {
    let existing: Vec<&str> = existing.collect();
    let Some(first) = existing.first() else { return Ok(()) };
    Err(format!(
        "{} of the {kind} already exist, for example {first:?}; nothing was imported; to replace \
         them, add --overwrite",
        existing.len()
    )
    .into())
}
