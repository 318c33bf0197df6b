//! The commands for blocked clients, accounts and certificates.

use serde_json::{Value, json};

use super::arguments::{AccountArgs, AccountsCommand, BlockArgs, BlocksCommand};
use super::client::{Client, escape};
use super::error::CtlError;
use super::output::{Output, TableColumn, field};
use super::password::read_password;

type Result<T> = std::result::Result<T, CtlError>;

pub(crate) fn blocks(client: &mut Client, command: BlocksCommand, output: &Output) -> Result<()> {
    const PATH: &str = "/api/blockedClient";
    let block_type = |block: &BlockArgs| block.by.to_uppercase().replace('-', "_");
    match command {
        BlocksCommand::List(limit) => {
            let page = client.get(PATH, &[("pageSize", &limit.limit.to_string())])?;
            let until = |block: &Value| output.time(&block["expirationTime"]);
            let columns: [TableColumn<'_>; 4] = [
                ("VALUE", &field("value")),
                ("BY", &field("type")),
                ("UNTIL", &until),
                ("REASON", &field("description")),
            ];
            output.table(&page, &columns)
        }
        BlocksCommand::Add { block, reason } => {
            let body =
                json!({ "type": block_type(&block), "value": block.value, "description": reason });
            client.post(PATH, &body)?;
            output.notice("blocked")
        }
        BlocksCommand::Delete(block) => {
            client.delete(PATH, &[("type", &block_type(&block)), ("value", &block.value)])?;
            output.notice("unblocked")
        }
    }
}

pub(crate) fn accounts(
    client: &mut Client,
    command: AccountsCommand,
    output: &Output,
) -> Result<()> {
    const PATH: &str = "/api/admin";
    let create_only = matches!(command, AccountsCommand::Create(_));
    match command {
        AccountsCommand::List(limit) => {
            let page = client.get(PATH, &[("pageSize", &limit.limit.to_string())])?;
            let note = |account: &Value| {
                if account["hasWeakPassword"] == true { "weak password" } else { "" }.to_owned()
            };
            let columns: [TableColumn<'_>; 4] = [
                ("USER", &field("username")),
                ("ROLE", &role_and_grant),
                ("NOTE", &note),
                ("TENANT", &field("tenant")),
            ];
            output.table(&page, &columns)
        }
        AccountsCommand::Create(new) | AccountsCommand::Save(new) => {
            let account = new.account;
            let body = json!({
                "username": account.username,
                "password": read_password(&format!("New password for {}", account.username))?,
                "role": account.role.to_uppercase(),
                "readHistory": account.read_history,
                "createOnly": create_only,
                "tenant": new.tenant,
            });
            if client.post(PATH, &body)?["hasWeakPassword"] == true {
                output.note(
                    "this password is easy to guess; use at least 12 unpredictable characters",
                )?;
            }
            output.notice("saved")
        }
        AccountsCommand::SetRole(AccountArgs { username, role, read_history }) => {
            let body = role_body(&role, read_history);
            client.put(&format!("{PATH}/{}/role", escape(&username)), &body)?;
            output.notice("saved")
        }
        AccountsCommand::Delete { username } => {
            client.delete(&format!("{PATH}/{}", escape(&username)), &[])?;
            output.notice("deleted")
        }
    }
}

pub(crate) fn role_body(role: &str, read_history: bool) -> Value {
    json!({ "role": role.to_uppercase(), "readHistory": read_history })
}

pub(crate) fn role_and_grant(entry: &Value) -> String {
    let role = entry["role"].as_str().unwrap_or_default();
    let is_granted = role == "VIEWER" && entry["readHistory"] == true;
    format!("{role}{}", if is_granted { " +history" } else { "" })
}

pub(crate) fn certificates(client: &mut Client, output: &Output) -> Result<()> {
    let expires = |certificate: &Value| output.time(&certificate["notAfter"]);
    let columns: [TableColumn<'_>; 4] = [
        ("LISTENER", &field("listener")),
        ("EXPIRES", &expires),
        ("SUBJECT", &field("subject")),
        ("FILE", &field("file")),
    ];
    output.table(&client.get("/api/certificates", &[])?, &columns)
}
