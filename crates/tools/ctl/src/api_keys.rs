//! The commands for API keys.

use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};

use super::arguments::ApiKeysCommand;
use super::client::{Client, with_query};
use super::error::CtlError;
use super::output::{Output, TableColumn, field, text};
use super::security::{role_and_grant, role_body};

const PATH: &str = "/api/api-keys";

pub(crate) fn api_keys(
    client: &mut Client,
    command: ApiKeysCommand,
    output: &Output,
) -> Result<(), CtlError> {
    let expires = |key: &Value| match &key["expirationTime"] {
        Value::Null => "never".to_owned(),
        _ if key["expired"] == true => "expired".to_owned(),
        time => output.time(time),
    };
    match command {
        ApiKeysCommand::List(limit) => {
            let columns: [TableColumn<'_>; 6] = [
                ("NAME", &field("name")),
                ("ROLE", &role_and_grant),
                ("EXPIRES", &expires),
                ("CREATED BY", &field("createdBy")),
                ("TENANT", &field("tenant")),
                ("ACCOUNT", &field("account")),
            ];
            output.table(&client.get(PATH, &[("pageSize", &limit.limit.to_string())])?, &columns)
        }
        ApiKeysCommand::Create {
            name,
            role,
            read_history,
            expires_in,
            no_expiry,
            tenant,
            account,
        } => {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            let end_ms =
                u64::try_from(now.saturating_add(expires_in).as_millis()).unwrap_or(u64::MAX);
            let end_ms = (!no_expiry).then_some(end_ms);
            let mut body = role_body(&role, read_history);
            body["name"] = name.into();
            body["expirationTime"] = end_ms.into();
            if let Some(tenant) = tenant {
                body["tenant"] = tenant.into();
            }
            if let Some(account) = account {
                body["account"] = account.into();
            }
            let created = client.post(PATH, &body)?;
            output.value(&created, |output| {
                output.line(&text(&created["key"]))?;
                let (role, end) = (text(&created["role"]).to_lowercase(), expires(&created));
                output.note(&format!("this key is shown only once; role: {role}; expires: {end}"))
            })
        }
        ApiKeysCommand::Transfer { name, account, tenant } => {
            let query = [("name", &*name), ("tenant", tenant.as_deref().unwrap_or_default())];
            let path = with_query(&format!("{PATH}/account"), &query);
            client.put(&path, &json!({ "account": account }))?;
            output.notice("transferred")
        }
        ApiKeysCommand::Delete { name, tenant } => {
            client.delete(PATH, &[("name", &name), ("tenant", &tenant.unwrap_or_default())])?;
            output.notice("deleted")
        }
    }
}
