//! The queries and Redis keys of mosquitto-go-auth. The plugin asks about one kind of access at a
//! time, so Sluice asks about each kind at login.

use std::sync::Arc;

use sluice_databases::{Driver, Rows};

use super::config::Config;
use super::convention::{Account, Convention, Queries, is_true, parse_field};
use super::query::{Field, Piece, Query};
use super::rule_list::{Placeholders, RuleList, ShownRow, without_group};
use crate::credentials::database_login::Login;
use crate::rules::permissions::{Action, Operation};
use crate::rules::requests::Requests;

/// The kinds of access, with Mosquitto's numbers. None implies another.
const READ: i64 = 1;
const WRITE: i64 = 2;
const SUBSCRIBE: i64 = 4;
const OPERATIONS: [(i64, Operation); 3] = [
    (READ, Operation::Receive),
    (WRITE, Operation::Publish),
    (SUBSCRIBE, Operation::Only(Requests::SUBSCRIBE)),
];
const REDIS_SETS: [(&str, i64); 4] =
    [("racls", READ), ("wacls", WRITE), ("rwacls", READ | WRITE), ("sacls", SUBSCRIBE)];
const USERNAME: Piece = Piece::Value(Field::Username);
/// Stands for the user name in [`TopicList::origin`].
const USER: &str = "USER";

pub(super) struct GoAuth {
    driver: Driver,
    /// What the topics in the answer to each rules query mean.
    lists: Vec<TopicList>,
    /// Whether the configuration has rules of its own.
    has_fixed_rules: bool,
}

struct TopicList {
    access: i64,
    placeholders: Placeholders,
    /// Tells administrators where a topic comes from.
    origin: (&'static str, String),
}

impl GoAuth {
    pub(super) fn create(
        config: &Config,
        driver: Driver,
    ) -> Result<(Box<dyn Convention>, Queries), String> {
        let has_fixed_rules = !config.rules_before.is_empty() || !config.rules_after.is_empty();
        let mut convention = Self { driver, lists: Vec::new(), has_fixed_rules };
        let queries = match driver {
            Driver::Redis => config.refuse_queries().map(|()| convention.redis_queries())?,
            Driver::Postgresql | Driver::Mysql => convention.sql_queries(config)?,
        };
        Ok((Box::new(convention), queries))
    }

    fn sql_queries(&mut self, config: &Config) -> Result<Queries, String> {
        let driver = self.driver;
        let parse = |field, text, values: &[Piece]| {
            parse_field(field, text, |sql| Query::positional(sql, driver, values))
        };
        let mut rules = Vec::new();
        for (access, _) in OPERATIONS {
            let values = [USERNAME, Piece::Integer(access)];
            rules.extend(parse("rulesQuery", config.rules_query.as_ref(), &values)?);
            let origin = ("access", access.to_string());
            self.lists.push(TopicList { access, placeholders: Placeholders::Percent, origin });
        }
        let login = parse("loginQuery", config.login_query.as_ref(), &[USERNAME])?;
        let superuser = parse("superuserQuery", config.superuser_query.as_ref(), &[USERNAME])?;
        Ok(Queries { login: Vec::from_iter(login), superuser, rules })
    }

    fn redis_queries(&mut self) -> Queries {
        let owners = [
            (USER, USERNAME, Placeholders::None),
            ("common", Piece::Text("common".into()), Placeholders::Percent),
        ];
        let mut rules = Vec::new();
        for (name, owner, placeholders) in owners {
            for (set, access) in REDIS_SETS {
                let key = vec![owner.clone(), Piece::Text(format!(":{set}"))];
                rules.push(Query::of_key("SMEMBERS", key));
                let origin = ("key", format!("{name}:{set}"));
                self.lists.push(TopicList { access, placeholders, origin });
            }
        }
        Queries {
            login: vec![Query::of_key("GET", vec![USERNAME])],
            superuser: Some(Query::of_key("GET", vec![USERNAME, Piece::Text(":su".into())])),
            rules,
        }
    }
}

impl Convention for GoAuth {
    fn accounts(&self, rows: &Rows, _: &Login) -> Result<Vec<Account>, String> {
        check_one_column(rows, "login")?;
        Ok(Vec::from_iter(rows.first().map(|row| Account::new(row, row.at(0)))))
    }

    fn add_rules(
        &self,
        _: &Account,
        answers: &[&Rows],
        list: &mut RuleList<'_>,
    ) -> Result<(), String> {
        // Without any rules, the plugin allows everything. Its `#` also matches topics with `$`.
        let has_no_rules = answers.is_empty() && !self.has_fixed_rules;
        let mut unlimited = if has_no_rules { READ | WRITE | SUBSCRIBE } else { 0 };
        for (rows, TopicList { access, placeholders, origin }) in answers.iter().zip(&self.lists) {
            check_one_column(rows, "rules")?;
            let source = origin.1.replace(USER, list.login.username.as_deref().unwrap_or_default());
            for topic in rows.iter().filter_map(|row| row.at(0)).map(String::from_utf8_lossy) {
                let row = [("topic", &*topic), (origin.0, &source)];
                let row = row.map(|(name, value)| (name.into(), value.into()));
                let row = Arc::new(ShownRow::from_iter(row));
                let filter = if *access == SUBSCRIBE { without_group(&topic) } else { &topic };
                for (_, operation) in OPERATIONS.iter().filter(|(kind, _)| access & kind != 0) {
                    list.add(Action::Allow, *operation, filter, *placeholders, &row);
                }
                // The plugin's `+` also matches the `#` of a subscription.
                if let Some(parent) = filter.strip_suffix('+').filter(|_| *access == SUBSCRIBE) {
                    let (literal, wider) = (Operation::SubscribeLiteral, format!("{parent}#"));
                    list.add(Action::Allow, literal, &wider, *placeholders, &row);
                }
                if topic == "#" {
                    unlimited |= access;
                }
            }
        }
        list.opens_publish |= unlimited & WRITE != 0;
        list.opens_subscribe |= unlimited & READ != 0 && unlimited & SUBSCRIBE != 0;
        Ok(())
    }

    fn is_superuser(&self, value: &[u8]) -> bool {
        if self.driver == Driver::Redis { value == b"true" } else { is_true(value) }
    }
}

/// The plugin fails likewise. A second column could be a limit that Sluice would ignore.
fn check_one_column(rows: &Rows, query: &str) -> Result<(), String> {
    match rows.columns.len() {
        0 | 1 => Ok(()),
        count => Err(format!("the {query} query returns {count} columns instead of one")),
    }
}
