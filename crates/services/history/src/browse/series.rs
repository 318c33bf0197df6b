//! The course of a number over time, for a chart.

use std::collections::BTreeMap;
use std::time::Duration;

use sluice_payloads::Decoded;
use sluice_storage::{History, HistoryError, MessageRef};

use super::numbers::each_number;
use super::query::Query;
use super::scan::{Coverage, summarize};

/// Beyond this number, neighbouring points are merged.
const MAX_POINTS: usize = 500;
/// These two limit only the fields that are suggested. Any field can be requested.
const MAX_FIELDS: usize = 50;
const MAX_FIELD_BYTES: usize = 200;

/// The values of one interval.
#[derive(Clone, Copy, Debug)]
pub struct Point {
    /// The time of the last value.
    pub time_ms: u64,
    pub count: u64,
    pub mean: f64,
    pub min: f64,
    pub max: f64,
}

impl Point {
    fn merge(&mut self, other: Self) {
        self.time_ms = self.time_ms.max(other.time_ms);
        self.count += other.count;
        self.min = self.min.min(other.min);
        self.max = self.max.max(other.max);
        // A sum could overflow.
        let weight = other.count as f64 / self.count as f64;
        self.mean = (self.mean * (1.0 - weight) + other.mean * weight).clamp(self.min, self.max);
    }
}

#[derive(Debug, Default)]
pub struct Series {
    field: Option<String>,
    fields: Vec<String>,
    /// An interval is 2 to the power of this, in milliseconds.
    shift: u32,
    points: BTreeMap<u64, Point>,
    skipped: u64,
}

impl Series {
    pub fn field(&self) -> Option<&str> {
        self.field.as_deref()
    }

    /// The numeric fields that occur in the messages.
    pub fn fields(&self) -> &[String] {
        &self.fields
    }

    /// The oldest point comes first.
    pub fn points(&self) -> impl Iterator<Item = &Point> {
        self.points.values()
    }

    /// How many messages have no number in the field.
    pub fn skipped(&self) -> u64 {
        self.skipped
    }

    fn add(&mut self, message: &MessageRef, decoded: Option<Decoded>) {
        // The position of a Sparkplug metric varies, so only the values by name are suggested.
        let wants_values = self.field.as_ref().is_none_or(|field| field.starts_with("values."));
        let decoded = decoded.filter(|it| !it.is_other_type);
        let names = decoded.as_ref().and_then(|it| it.fields.as_ref());
        let field = self.field.as_deref().filter(|field| field.len() <= MAX_FIELD_BYTES);
        let in_json = names.zip(field).map(|(names, field)| names.json_path(field));
        let json = decoded.and_then(|it| match it.is_sparkplug() && wants_values {
            true => it.values.map(|values| format!(r#"{{"values":{values}}}"#)),
            false => it.json.ok(),
        });
        match self.read(json.as_ref().map_or(message.view().payload, String::as_bytes), in_json) {
            Some(value) => self.add_value(message.batch().received_at_ms(), value),
            None => self.skipped += 1,
        }
    }

    /// `in_json` is the JSON name of the wanted field, if the payload has a Protobuf type.
    fn read(&mut self, payload: &[u8], in_json: Option<String>) -> Option<f64> {
        let known = self.fields.len();
        let mut value = None;
        let is_valid = each_number(payload, &mut |name, number| {
            let fits = self.fields.len() < MAX_FIELDS && name.len() <= MAX_FIELD_BYTES;
            if fits && !self.fields.iter().any(|field| field == name) {
                self.fields.push(name.to_owned());
            }
            let wanted = in_json.as_ref().or(self.field.as_ref()).or(self.fields.first());
            if wanted.is_some_and(|field| field == name) {
                value = Some(number);
            }
        });
        if !is_valid {
            self.fields.truncate(known);
            return None;
        }
        if self.field.is_none() {
            self.field = self.fields.first().cloned();
        }
        value
    }

    fn add_value(&mut self, time_ms: u64, value: f64) {
        self.insert(Point { time_ms, count: 1, mean: value, min: value, max: value });
        while self.points.len() > MAX_POINTS {
            self.shift += 1;
            std::mem::take(&mut self.points).into_values().for_each(|point| self.insert(point));
        }
    }

    fn insert(&mut self, point: Point) {
        let interval = self.points.entry(point.time_ms >> self.shift);
        interval.and_modify(|existing| existing.merge(point)).or_insert(point);
    }
}

/// Without `field`, uses the first number of the newest message that has one.
pub async fn series(
    history: &dyn History,
    query: Query,
    field: Option<String>,
    time_limit: Duration,
) -> Result<(Series, Coverage), HistoryError> {
    summarize(history, query, time_limit, Series { field, ..Series::default() }, Series::add).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_points_keep_a_single_spike() {
        let mut series = Series::default();
        for second in (0..20_000).rev() {
            series.add_value(second * 1000, if second == 777 { 90.0 } else { -5.0 });
        }
        assert!((MAX_POINTS / 2..=MAX_POINTS).contains(&series.points().count()));
        assert_eq!(series.points().map(|point| point.count).sum::<u64>(), 20_000);
        let spikes: Vec<_> = series.points().filter(|point| point.mean != -5.0).collect();
        let [spike] = spikes[..] else { panic!("{spikes:?}") };
        assert_eq!((spike.min, spike.max), (-5.0, 90.0));
        assert!((spike.mean - (95.0 / spike.count as f64 - 5.0)).abs() < 1e-9);
    }
}
