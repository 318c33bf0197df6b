//! The commands for the credentials of MQTT clients.

use serde_json::{Value, json};

use super::arguments::{CreateCredentialArgs, CredentialsCommand, DeletedCommand, ListArgs};
use super::client::Client;
use super::error::CtlError;
use super::import::import_credentials;
use super::output::{Output, TableColumn, field, text};
use super::paging::{SCAN_PAGE_SIZE, list_all};
use super::password::read_password;
use super::providers::note_disabled_passwords;

type Result<T> = std::result::Result<T, CtlError>;

pub(crate) fn credentials(
    client: &mut Client,
    tenant: Option<&str>,
    command: CredentialsCommand,
    output: &Output,
) -> Result<()> {
    const PATH: &str = "/api/mqtt/client/credentials";
    let mut query = Vec::from_iter(tenant.map(|name| ("tenant", name)));
    match command {
        CredentialsCommand::List(list) => {
            let time = |credential: &Value| output.time(&credential["createdTime"]);
            let name = |credential: &Value| match credential["tenant"].as_str() {
                Some(tenant) if credential["needsNamedTenant"] == true => {
                    format!("{} (only with the prefix {tenant}:)", text(&credential["name"]))
                }
                Some(tenant) => format!("{} (tenant {tenant})", text(&credential["name"])),
                None => text(&credential["name"]),
            };
            let columns: [TableColumn<'_>; 5] = [
                ("NAME", &name),
                ("TYPE", &field("credentialsType")),
                ("KEY", &field("credentialsId")),
                ("CREATED", &time),
                ("OPEN ACCESS", &open_access),
            ];
            show_list(client, PATH, query, &list, &columns, output)
        }
        CredentialsCommand::Create(args) => {
            let mut body = credential_body(args)?;
            if let Some(tenant) = tenant {
                body["tenant"] = tenant.into();
            }
            let created = client.post(PATH, &body)?;
            note_disabled_passwords(client, tenant.is_some(), output)?;
            note_access(&created, &body, output)?;
            output.value(&created, |output| output.line("created"))
        }
        CredentialsCommand::Import(args) => import_credentials(client, tenant, &args, output),
        CredentialsCommand::Delete { name } => {
            query.push(("name", &name));
            let credential = client.get(PATH, &query)?;
            client.delete(&format!("{PATH}/{}", text(&credential["id"])), &[])?;
            output.notice("deleted")
        }
        CredentialsCommand::Deleted(command) => deleted(client, tenant, command, output),
    }
}

fn deleted(
    client: &mut Client,
    tenant: Option<&str>,
    command: DeletedCommand,
    output: &Output,
) -> Result<()> {
    const PATH: &str = "/api/deleted-credentials";
    match command {
        DeletedCommand::List(list) => {
            let time = |record: &Value| output.time(&record["deletedTime"]);
            let columns: [TableColumn<'_>; 5] = [
                ("NAME", &field("name")),
                ("TENANT", &field("tenant")),
                ("CERTIFICATES", &field("certCnPattern")),
                ("DELETED", &time),
                ("ID", &field("id")),
            ];
            let query = Vec::from_iter(tenant.map(|name| ("tenant", name)));
            show_list(client, PATH, query, &list, &columns, output)
        }
        DeletedCommand::Clear { name, id, all } => {
            let all = all.then_some("true");
            let query = [
                ("name", name.as_deref()),
                ("id", id.as_deref()),
                ("all", all),
                ("tenant", tenant),
            ];
            let query = Vec::from_iter(query.into_iter().filter_map(|(key, it)| Some((key, it?))));
            let answer = client.delete_and_read(PATH, &query)?;
            output.value(&answer, |output| output.line(&format!("{} cleared", answer["cleared"])))
        }
    }
}

fn show_list(
    client: &mut Client,
    path: &str,
    filters: Vec<(&str, &str)>,
    list: &ListArgs,
    columns: &[TableColumn<'_>],
    output: &Output,
) -> Result<()> {
    let limit = list.limit.to_string();
    let size = if list.all { SCAN_PAGE_SIZE } else { &limit };
    let query = [filters, vec![("pageSize", size)]].concat();
    match list.all {
        true => list_all(client, path, &query, columns, output),
        false => output.table(&client.get(path, &query)?, columns),
    }
}

/// Says how the clients of a new credential must log in, and what they can then do.
fn note_access(created: &Value, body: &Value, output: &Output) -> Result<()> {
    let mut clients = "clients of this credential".to_owned();
    if created["needsNamedTenant"] == true {
        let user = body["credentialsValue"]["userName"].as_str().unwrap_or_default();
        let login = format!("{}:{user}", text(&created["tenant"]));
        output.note(&format!("its clients must name the tenant: log in as {login}"))?;
        clients = format!("clients with the user name {login:?}");
    }
    let open = open_access(created);
    if !open.is_empty() {
        let has_rules = !body["credentialsValue"]["authRules"].is_null();
        let hint = if has_rules { "" } else { "; --publish and --subscribe limit the topics" };
        output.note(&format!("{clients} can {open}{hint}"))?;
    }
    Ok(())
}

/// Lists what the clients of a credential can do without restriction.
fn open_access(credential: &Value) -> String {
    let kinds = credential["openAccess"].as_array().into_iter().flatten();
    kinds.map(text).collect::<Vec<_>>().join(", ")
}

/// Returns a rule that allows an operation on all topics that match a filter.
fn allow(operation: &str, filter: &str) -> Value {
    json!({ "action": "allow", "operation": operation, "filter": filter })
}

fn credential_body(args: CreateCredentialArgs) -> Result<Value> {
    let password = match args.password {
        Some(password) => password,
        None if args.no_password => String::new(),
        None => read_password(&format!("Password for {}", args.name))?,
    };
    if password.is_empty() && !args.no_password {
        let error = "the password is empty; to accept any password, use --no-password";
        return Err(CtlError::Other(error.into()));
    }
    let is_restricted = args.strict || !args.publish.is_empty() || !args.subscribe.is_empty();
    let rules: Option<Vec<Value>> = is_restricted.then(|| {
        let publish = args.publish.iter().map(|filter| allow("publish", filter));
        publish.chain(args.subscribe.iter().map(|filter| allow("subscribe", filter))).collect()
    });
    let rules = rules.map(|rules| json!({ "rules": rules }));
    Ok(json!({
        "name": args.name,
        "realm": args.realm.unwrap_or_default(),
        "credentialsType": "MQTT_BASIC",
        "hasPassword": !args.no_password,
        "credentialsValue": {
            "userName": args.username,
            "clientId": args.client_id,
            "password": password,
            "authRules": rules,
        },
    }))
}
