//! The queries and columns of EMQX 5 and EMQX 4.

use serde_json::Value;
use sluice_databases::{Driver, Row, Rows};

use super::config::Config;
use super::convention::{Account, Convention, Queries, is_true, parse_field, record};
use super::emqx_rule;
use super::query::{Field, Query};
use super::rule_list::{Placeholders, RuleList, ShownRow};
use crate::credentials::database_login::Login;

pub(super) struct Emqx {
    driver: Driver,
    tenant_column: Option<String>,
}

impl Emqx {
    pub(super) fn create(
        config: &Config,
        driver: Driver,
    ) -> Result<(Box<dyn Convention>, Queries), String> {
        let parse = |text: &str, commands: &[&str]| match driver {
            Driver::Redis => Query::command(text, commands),
            Driver::Postgresql | Driver::Mysql => Query::named(text, driver),
        };
        // These queries are repeated for connected clients, whose passwords Sluice does not keep.
        let repeated = |field, text, commands: &[&str]| {
            parse_field(field, text, |text| {
                let query =
                    Some(parse(text, commands)?).filter(|query| !query.uses(Field::Password));
                query.ok_or_else(|| "only the login query can use the password".into())
            })
        };
        let login = config.login_query.as_ref();
        let login = parse_field("loginQuery", login, |text| parse(text, &["HMGET", "HGET"]))?;
        let rules = repeated("rulesQuery", config.rules_query.as_ref(), &["HGETALL"])?;
        let superuser = repeated("superuserQuery", config.superuser_query.as_ref(), &["HGET"])?;
        let queries =
            Queries { login: Vec::from_iter(login), superuser, rules: Vec::from_iter(rules) };
        Ok((Box::new(Self { driver, tenant_column: config.tenant_column.clone() }), queries))
    }
}

impl Convention for Emqx {
    fn accounts(&self, rows: &Rows, _: &Login) -> Result<Vec<Account>, String> {
        let column = ["password_hash", "password"].into_iter().find(|name| has(rows, &[name]));
        let column = column.ok_or("the login query returns no column password_hash")?;
        let tenant_column = self.tenant_column.as_deref();
        if let Some(name) = tenant_column.filter(|name| !has(rows, &[name])) {
            return Err(format!("the login query returns no column {name}"));
        }
        let account = |row: Row<'_>| {
            // A field that Redis does not have counts as a missing column.
            let other = row.get("password").filter(|_| self.driver == Driver::Redis);
            Account {
                salt: row.get("salt").unwrap_or_default().into(),
                is_superuser: row.get("is_superuser").is_some_and(is_true),
                tenant: tenant_column
                    .map(|name| String::from_utf8_lossy(row.get(name).unwrap_or_default()).into()),
                ..Account::new(row, row.get(column).or(other))
            }
        };
        Ok(Vec::from_iter(rows.first().map(account)))
    }

    fn add_rules(
        &self,
        _: &Account,
        answers: &[&Rows],
        list: &mut RuleList<'_>,
    ) -> Result<(), String> {
        let Some(rows) = answers.first() else { return Ok(()) };
        if self.driver == Driver::Redis {
            rows.iter().for_each(|row| add_redis_entry(row, list));
        } else if ["topic", "topics"]
            .iter()
            .any(|topic| has(rows, &["permission", "action", topic]))
        {
            for mut rule in rows.iter().map(record) {
                rule.retain(|name, _| emqx_rule::is_field(name));
                emqx_rule::add(&rule, Placeholders::Named, list);
            }
        } else if has(rows, &["allow", "access", "topic"]) {
            // EMQX 4 tries the last row first.
            let rules: Vec<ShownRow> = rows.iter().map(of_version_4).collect();
            for rule in rules.iter().rev() {
                emqx_rule::add(rule, Placeholders::PercentLevels, list);
            }
        } else {
            return Err("the rules query must return permission, action and topic".into());
        }
        Ok(())
    }
}

/// An answer without rows may not name its columns.
fn has(rows: &Rows, names: &[&str]) -> bool {
    let exists = |name: &&str| rows.columns.iter().any(|column| column.eq_ignore_ascii_case(name));
    rows.columns.is_empty() || names.iter().all(exists)
}

/// EMQX 4 has numbers for actions.
fn action_of(access: &[u8]) -> Option<&'static str> {
    match access {
        b"1" => Some("subscribe"),
        b"2" => Some("publish"),
        b"3" => Some("all"),
        _ => None,
    }
}

fn of_version_4(row: Row<'_>) -> ShownRow {
    let mut rule = record(row);
    let is_for_all = row.get("username") == Some(b"$all");
    let is_condition = |name: &str| name == "ipaddr" || emqx_rule::NAMES.contains(&name);
    rule.retain(|name, _| name == "topic" || (is_condition(name) && !is_for_all));
    let permission = if row.get("allow") == Some(b"1") { "allow" } else { "deny" };
    rule.insert("permission".into(), permission.into());
    rule.insert("action".into(), row.get("access").and_then(action_of).into());
    rule
}

/// The field of an entry is a topic. Its value is an action, or JSON with an action and its limits.
fn add_redis_entry(row: Row<'_>, list: &mut RuleList<'_>) {
    let [topic, value] = [0, 1].map(|index| row.at(index).unwrap_or_default());
    let numbered = action_of(value);
    let mut rule: ShownRow = serde_json::from_slice(value).unwrap_or_else(|_| {
        let action = numbered.map_or_else(|| String::from_utf8_lossy(value).into(), Value::from);
        ShownRow::from_iter([("action".into(), action)])
    });
    rule.retain(|name, _| ["action", "qos", "retain"].contains(&name.as_str()));
    rule.insert("permission".into(), "allow".into());
    rule.insert("topic".into(), String::from_utf8_lossy(topic).into());
    let placeholders = if numbered.is_some() { Placeholders::Percent } else { Placeholders::Named };
    emqx_rule::add(&rule, placeholders, list);
}
