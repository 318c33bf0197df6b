//! Updates the rows of a table of current values.

use super::sql::{list, quote, quote_table};
use crate::config_reader::ConfigReader;
use crate::format::Format;

pub(super) const KEY: &str = "clientConfiguration.updateKey";
const ORDER: &str = "clientConfiguration.updateOrder";

pub(super) struct Update {
    /// The columns that identify a row.
    key: Vec<String>,
    /// The column that is greater in a newer row. Without one, the row that is written last wins.
    order: Option<String>,
}

impl Update {
    /// Returns `None` if the integration only inserts rows.
    pub(super) fn read(settings: &mut ConfigReader<'_>, format: &Format) -> Option<Self> {
        let (key, order) = (settings.texts(KEY), settings.text(ORDER));
        for (setting, column) in key.iter().map(|it| (KEY, *it)).chain(order.map(|it| (ORDER, it)))
        {
            if format.field_names().all(|name| name != column) {
                settings.error(setting, format!("expected a column in fields, found {column:?}"));
            }
        }
        if key.is_empty() {
            if order.is_some() {
                settings.error(ORDER, format!("this setting needs {KEY}"));
            }
            return None;
        }
        let arrival = format.fields().iter().find(|(name, value)| {
            (value.is_variable("time") || value.is_variable("ts")) && !key.contains(&name.as_str())
        });
        let order = order.map(str::to_owned).or(arrival.map(|(name, _)| name.clone()));
        Some(Self { key: key.into_iter().map(str::to_owned).collect(), order })
    }

    /// Whether a row can be neither found nor ordered if this column is null.
    pub(super) fn requires(&self, column: &str) -> bool {
        self.key.iter().chain(&self.order).any(|name| name == column)
    }

    /// A statement can change a row only once, so this one writes the newest row for each key.
    pub(super) fn statement(&self, table: &str, format: &Format) -> String {
        let table = quote_table(table);
        let [columns, sent, excluded] =
            ["", "sent.", "excluded."].map(|prefix| list(prefix, format.field_names()));
        let [key, sent_key] =
            ["", "sent."].map(|prefix| list(prefix, self.key.iter().map(String::as_str)));
        let (newest_first, unless_older) = match self.order.as_deref().map(quote) {
            Some(order) => (
                format!("sent.{order} DESC, "),
                format!(" WHERE (excluded.{order} < stored.{order}) IS NOT TRUE"),
            ),
            None => (String::new(), String::new()),
        };
        format!(
            "INSERT INTO {table} AS stored ({columns}) SELECT DISTINCT ON ({sent_key}) {sent} \
             FROM json_array_elements($1::text::json) WITH ORDINALITY AS item (value, number), \
             json_populate_record(NULL::{table}, item.value) AS sent \
             ORDER BY {sent_key}, {newest_first}item.number DESC \
             ON CONFLICT ({key}) DO UPDATE SET ({columns}) = ROW({excluded}){unless_older}"
        )
    }
}
