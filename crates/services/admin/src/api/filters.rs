//! Query parameters that narrow a list.

use std::collections::BTreeMap;

use axum::extract::Request;
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer};
use sluice_settings::items;
use utoipa::IntoParams;

/// Values that are separated by commas. An empty list does not filter.
pub(super) struct AnyOf<T>(Vec<T>);

impl<T> Default for AnyOf<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T: PartialEq> AnyOf<T> {
    pub(super) fn allows(&self, value: &T) -> bool {
        self.0.is_empty() || self.0.contains(value)
    }

    pub(super) fn values(&self) -> &[T] {
        &self.0
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for AnyOf<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // An item is a number, a Boolean or a name.
        let parse = |item: &str| {
            serde_json::from_str(item).or_else(|_| serde_json::from_value(item.into()))
        };
        let text = String::deserialize(deserializer)?;
        items(&text).map(parse).collect::<Result<_, _>>().map(Self).map_err(D::Error::custom)
    }
}

/// Rewrites `qosList=0&qosList=1`, which HTTP libraries send for a list, to `qosList=0,1`. Removes
/// empty lists.
pub(super) async fn join_lists(mut request: Request) -> Request {
    let Some(query) = request.uri().query() else { return request };
    let mut lists = BTreeMap::<&str, Vec<&str>>::new();
    let mut pairs = Vec::new();
    for pair in query.split('&') {
        match pair.split_once('=').filter(|(name, _)| name.ends_with("List")) {
            Some((_, "")) => {}
            Some((name, value)) => lists.entry(name).or_default().push(value),
            None => pairs.push(pair.to_owned()),
        }
    }
    pairs.extend(lists.into_iter().map(|(name, values)| format!("{name}={}", values.join(","))));
    if let Ok(uri) = format!("{}?{}", request.uri().path(), pairs.join("&")).parse() {
        *request.uri_mut() = uri;
    }
    request
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
pub(super) struct TimeRange {
    /// The earliest time, in milliseconds since 1970-01-01 UTC.
    start_time: Option<u64>,
    /// The latest time.
    end_time: Option<u64>,
}

impl TimeRange {
    pub(super) fn contains(&self, ms: u64) -> bool {
        (self.start_time.unwrap_or(0)..=self.end_time.unwrap_or(u64::MAX)).contains(&ms)
    }
}

#[derive(Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) enum Comparison {
    #[default]
    Equal,
    NotEqual,
    Greater,
    Less,
    GreaterOrEqual,
    LessOrEqual,
}

impl Comparison {
    pub(super) fn holds(self, left: usize, right: usize) -> bool {
        match self {
            Self::Equal => left == right,
            Self::NotEqual => left != right,
            Self::Greater => left > right,
            Self::Less => left < right,
            Self::GreaterOrEqual => left >= right,
            Self::LessOrEqual => left <= right,
        }
    }
}
