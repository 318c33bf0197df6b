//! VerneMQ's table `vmq_auth_acl`, and its Redis keys. One row has both the hash and the rules.

use std::sync::Arc;

use serde::Deserialize;
use serde_json::Value;
use sluice_databases::{Driver, Row, Rows};

use super::config::Config;
use super::convention::{Account, Convention, Queries};
use super::query::{Field, Piece, Query};
use super::rule_list::{Placeholders, RuleList, ShownRow, without_group};
use crate::credentials::database_login::Login;
use crate::rules::permissions::{Action, Operation};
use crate::rules::requests::Requests;

const LISTS: [(&str, Operation); 2] =
    [("publish_acl", Operation::Publish), ("subscribe_acl", Operation::Subscribe)];

pub(super) struct Vernemq {
    driver: Driver,
    /// `None`: each tenant has the mountpoint of its name, and other clients have the empty one.
    mountpoint: Option<String>,
}

#[derive(Deserialize)]
struct Entry {
    pattern: String,
    max_qos: Option<u8>,
    max_payload_size: Option<u32>,
    allowed_retain: Option<bool>,
    modifiers: Option<Value>,
}

impl Vernemq {
    /// The row for the client's own ID is tried first, and then the row for `*`. As in VerneMQ, the
    /// Redis key for `*` applies only to clients without a key of their own.
    pub(super) fn create(
        config: &Config,
        driver: Driver,
    ) -> Result<(Box<dyn Convention>, Queries), String> {
        config.refuse_queries()?;
        let mountpoint = Some(config.mountpoint.clone()).filter(|text| text != "${tenant}");
        let text = |text: &str| Piece::Text(text.into());
        let column = if mountpoint.is_none() { ", mountpoint" } else { "" };
        let select = |[first, second, third]: [&str; 3]| {
            let sql = format!(
                "SELECT client_id, username, password, publish_acl, subscribe_acl{column} \
                 FROM vmq_auth_acl WHERE mountpoint = {first} \
                 AND (client_id = {second} OR client_id = '*') AND username = {third} \
                 ORDER BY client_id = '*' LIMIT 2"
            );
            let [client_id, username] = [Field::ClientId, Field::Username].map(Piece::Value);
            let point = mountpoint.as_deref().map_or(Piece::Value(Field::Tenant), text);
            Query::positional(&sql, driver, &[point, client_id, username])
        };
        let get = |client_id| {
            let quoted = mountpoint.as_deref().map(|name| Value::from(name).to_string());
            let point = quoted.map_or(Piece::Json(Field::Tenant), Piece::Text);
            let username = Piece::Json(Field::Username);
            Query::of_key(
                "GET",
                vec![text("["), point, text(","), client_id, text(","), username, text("]")],
            )
        };
        let login = match driver {
            Driver::Postgresql => vec![select(["$1", "$2", "$3"])?],
            Driver::Mysql => vec![select(["?"; 3])?],
            Driver::Redis => vec![get(Piece::Json(Field::ClientId)), get(text("\"*\""))],
        };
        Ok((Box::new(Self { driver, mountpoint }), Queries { login, ..Queries::default() }))
    }

    fn account(&self, row: Row<'_>) -> Account {
        // Invalid JSON stays a text, which `add_rules` reports.
        let json = |cell: Option<&[u8]>| {
            let text = cell.filter(|text| !text.is_empty()).unwrap_or(b"null");
            serde_json::from_slice(text)
                .unwrap_or_else(|_| Value::from(String::from_utf8_lossy(text)))
        };
        if self.driver == Driver::Redis {
            let value = json(row.at(0));
            let account = Account::new(row, value["passhash"].as_str().map(str::as_bytes));
            Account { rules: LISTS.map(|(name, _)| value[name].clone()), ..account }
        } else {
            let account = Account::new(row, row.get("password"));
            Account { rules: LISTS.map(|(name, _)| json(row.get(name))), ..account }
        }
    }

    fn rule(
        mountpoint: &str,
        entry: &Value,
        operation: Operation,
    ) -> Result<(Operation, String), &'static str> {
        let entry = Entry::deserialize(entry).map_err(|_| "expected a pattern and valid limits")?;
        // They can redirect a message, so the pattern alone may allow what VerneMQ never did.
        if entry.modifiers.is_some_and(|json| !matches!(&*json.to_string(), "{}" | "[]")) {
            return Err("modifiers are not supported");
        }
        let is_publish = operation == Operation::Publish;
        let mut requests = Requests::ALL
            .with_qos(|qos| entry.max_qos.is_none_or(|max| qos as u8 <= max))
            .with_payload(entry.max_payload_size.filter(|_| is_publish).unwrap_or(u32::MAX));
        if entry.allowed_retain == Some(false) {
            requests = requests.with_retain(false);
        }
        let pattern = if is_publish { &entry.pattern } else { without_group(&entry.pattern) };
        let levels = pattern.split('/').map(|level| if level == "%m" { mountpoint } else { level });
        Ok((operation.limited_to(requests, Action::Allow), levels.collect::<Vec<_>>().join("/")))
    }
}

impl Convention for Vernemq {
    fn accounts(&self, rows: &Rows, login: &Login) -> Result<Vec<Account>, String> {
        let named = login.tenant.as_deref().filter(|_| self.mountpoint.is_none());
        let account = |row: Row<'_>| {
            // SQL may ignore case, so the row decides. A key of Redis matches exactly.
            let exact = |name: &str| {
                String::from_utf8_lossy(row.get("mountpoint").unwrap_or(name.as_bytes()))
                    .into_owned()
            };
            Account { tenant: named.map(exact), ..self.account(row) }
        };
        Ok(rows.iter().map(account).collect())
    }

    fn add_rules(
        &self,
        account: &Account,
        _: &[&Rows],
        list: &mut RuleList<'_>,
    ) -> Result<(), String> {
        let mountpoint =
            self.mountpoint.as_deref().or(account.tenant.as_deref()).unwrap_or_default();
        for ((column, operation), entries) in LISTS.into_iter().zip(&account.rules) {
            let shown =
                |json: &Value| ShownRow::from_iter([(column.into(), json.to_string().into())]);
            if !entries.is_array() && !entries.is_null() {
                list.warn(Action::Allow, "expected a JSON array", &shown(entries));
            }
            for entry in entries.as_array().into_iter().flatten() {
                let row = Arc::new(shown(entry));
                match Self::rule(mountpoint, entry, operation) {
                    Ok((operation, topic)) => {
                        list.add(
                            Action::Allow,
                            operation,
                            &topic,
                            Placeholders::PercentLevels,
                            &row,
                        );
                    }
                    Err(fault) => list.warn(Action::Allow, fault, &row),
                }
            }
        }
        Ok(())
    }
}
