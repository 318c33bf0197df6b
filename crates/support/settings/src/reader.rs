//! Turns settings into typed values. An invalid value becomes an error, and the default is used
//! instead, so that all errors are found at once.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use sluice_limits::RateWindows;

use super::setting::{Origin, Setting};

/// Reads settings by key, and collects errors. Its methods panic if a key is not in the schema.
pub struct Reader<'a> {
    settings: &'a BTreeMap<String, Setting>,
    /// The format of each key that was read, for the documentation.
    pub formats: BTreeMap<String, String>,
    pub errors: Vec<String>,
    pub warnings: Vec<String>,
    /// The keys whose values could not be parsed.
    invalid: BTreeSet<String>,
}

impl<'a> Reader<'a> {
    pub fn new(settings: &'a BTreeMap<String, Setting>) -> Reader<'a> {
        Reader {
            settings,
            formats: BTreeMap::new(),
            errors: Vec::new(),
            warnings: Vec::new(),
            invalid: BTreeSet::new(),
        }
    }

    pub fn keys(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        self.settings.keys().map(String::as_str)
    }

    fn setting(&self, key: &str) -> &'a Setting {
        self.settings.get(key).unwrap_or_else(|| panic!("{key} is not in config/sluice.yml"))
    }

    /// Reads a value of any type. `parse` returns `None` if the text is invalid. `format` describes
    /// a valid value, for the error and for the documentation.
    pub fn read<T>(
        &mut self,
        key: &str,
        format: impl Into<String>,
        parse: impl Fn(&'a str) -> Option<T>,
    ) -> T {
        let format = format.into();
        self.formats.insert(key.to_owned(), format.clone());
        self.parse(key, &format, parse)
    }

    /// `expected` is the part of the error that describes a valid value.
    fn parse<T>(&mut self, key: &str, expected: &str, parse: impl Fn(&'a str) -> Option<T>) -> T {
        let setting = self.setting(key);
        parse(setting.text.trim()).unwrap_or_else(|| {
            if self.invalid.insert(key.to_owned()) {
                self.errors.push(format!("{}: expected {expected}", setting.describe(key)));
            }
            parse(setting.default.trim()).expect("the built-in defaults are valid")
        })
    }

    pub fn number<T>(&mut self, key: &str, unit: &str, range: RangeInclusive<T>) -> T
    where
        T: FromStr + PartialOrd + Display,
    {
        let (min, max) = (range.start(), range.end());
        self.formats.insert(key.to_owned(), format!("{unit}, {min} to {max}"));
        let expected = format!("a number from {min} to {max} ({unit})");
        self.parse(key, &expected, |text| number(text, &range))
    }

    pub fn millis(&mut self, key: &str, range: RangeInclusive<u64>) -> Duration {
        Duration::from_millis(self.number(key, "ms", range))
    }

    pub fn seconds(&mut self, key: &str, range: RangeInclusive<u64>) -> Duration {
        Duration::from_secs(self.number(key, "s", range))
    }

    /// Reads a limit. Returns `None` for 0, which means that there is no limit.
    pub fn limit<T>(&mut self, key: &str, unit: &str, max: T) -> Option<T>
    where
        T: FromStr + PartialOrd + Display + Default,
    {
        Some(self.number(key, unit, T::default()..=max)).filter(|limit| *limit > T::default())
    }

    pub fn flag(&mut self, key: &str) -> bool {
        self.choice(key, &[("true", true), ("false", false)])
    }

    /// Reads one of several names, and returns the corresponding value. Case-insensitive.
    pub fn choice<T: Copy>(&mut self, key: &str, choices: &[(&str, T)]) -> T {
        let names = choices.iter().map(|(name, _)| if name.is_empty() { "empty" } else { *name });
        let names = names.collect::<Vec<&str>>().join(", ");
        let format = match names.rsplit_once(", ") {
            Some((others, last)) => format!("{others} or {last}"),
            None => names,
        };
        self.read(key, format, |text| {
            let choice = choices.iter().find(|(name, _)| name.eq_ignore_ascii_case(text));
            choice.map(|(_, value)| *value)
        })
    }

    /// Reads a string. Returns `None` if it is empty.
    pub fn text(&mut self, key: &str) -> Option<&'a str> {
        self.read(key, "text", |text| Some((!text.is_empty()).then_some(text)))
    }

    /// Like [`Self::text`], but records the format of the setting as `secret`.
    pub fn secret(&mut self, key: &str) -> Option<&'a str> {
        self.read(key, "secret", |text| Some((!text.is_empty()).then_some(text)))
    }

    pub fn file(&mut self, key: &str) -> PathBuf {
        self.read(key, "file", |text| (!text.is_empty()).then(|| text.into()))
    }

    /// Reads a subset of the `known` names, or `*` for all.
    pub fn names<'n>(&mut self, key: &str, known: &[&'n str]) -> Vec<&'n str> {
        let format = format!("any of {}, or *", known.join(", "));
        self.read(key, format, |text| {
            let is_valid = text == "*" || items(text).all(|name| known.contains(&name));
            let is_chosen = |name: &&str| text == "*" || items(text).any(|chosen| chosen == *name);
            is_valid.then(|| known.iter().copied().filter(is_chosen).collect())
        })
    }

    /// Reads a list of distinct `known` names, in the order in which the setting lists them.
    /// Case-insensitive.
    pub fn ordered_names<'n>(&mut self, key: &str, known: &[&'n str]) -> Vec<&'n str> {
        self.formats.insert(key.to_owned(), "a list of names".to_owned());
        self.parse(key, &format!("a list of these names: {}", known.join(", ")), |text| {
            let name = |item| known.iter().copied().find(|name| name.eq_ignore_ascii_case(item));
            let names = items(text).map(name).collect::<Option<Vec<&str>>>()?;
            let is_unique = (1..names.len()).all(|i| !names[..i].contains(&names[i]));
            is_unique.then_some(names)
        })
    }

    pub fn is_default(&self, key: &str) -> bool {
        let setting = self.setting(key);
        setting.text == setting.default
    }

    /// Whether a file or a variable gives the setting a value, even if that is the default.
    pub fn is_set(&self, key: &str) -> bool {
        self.setting(key).origin != Origin::Default
    }

    /// Reads a socket address from two settings.
    pub fn socket(&mut self, address_key: &str, port_key: &str) -> SocketAddr {
        let address = self.read(address_key, "IP address", |text| {
            let bare = text.strip_prefix('[').and_then(|text| text.strip_suffix(']'));
            match text {
                "localhost" => Some(IpAddr::from([127, 0, 0, 1])),
                _ => bare.unwrap_or(text).parse().ok(),
            }
        });
        SocketAddr::new(address, self.number(port_key, "port", 0..=u16::MAX))
    }

    /// Reads rate limits for messages and bytes.
    pub fn rate(&mut self, key: &str) -> RateWindows {
        self.read(key, "messages:seconds,bytes:N:seconds,…", RateWindows::parse)
    }

    /// Reads rate limits for messages only.
    pub fn message_rate(&mut self, key: &str) -> RateWindows {
        self.read(key, "messages:seconds,messages:seconds,…", RateWindows::parse_counts)
    }

    /// Reads name-value pairs, for example the settings of a Kafka client. In a value, `\;` stands
    /// for a semicolon.
    pub fn pairs(&mut self, key: &str) -> Vec<(String, String)> {
        self.read(key, "name:value;name:value;…", |text| {
            // NUL hides the escaped semicolons from `split`.
            let escaped = text.replace("\\;", "\0");
            let pairs = escaped.split(';').map(str::trim).filter(|pair| !pair.is_empty());
            let pair = |pair: &str| {
                let (name, value) = pair.split_once(':')?;
                let value = value.trim().replace('\0', ";");
                (!name.trim().is_empty()).then(|| (name.trim().to_owned(), value))
            };
            pairs.map(pair).collect()
        })
    }

    /// Returns the value in `result`, or reports its error for this key or section.
    pub fn checked<T>(&mut self, key: &str, result: Result<T, String>) -> Option<T> {
        result.map_err(|error| self.errors.push(format!("{key}: {error}"))).ok()
    }

    /// Reports an error that shows the values and origins of `keys`, usually because they
    /// contradict each other. Does nothing if one of them could not be parsed, because the caller
    /// has then checked its default instead.
    pub fn report_error(&mut self, keys: &[&str], text: &str) {
        if keys.iter().any(|key| self.invalid.contains(*key)) {
            return;
        }
        let values: Vec<String> = keys.iter().map(|key| self.setting(key).describe(key)).collect();
        self.errors.push(format!("{}: {text}", values.join(", ")));
    }
}

/// Parses a number within `range`. Unlike `FromStr`, rejects a leading `+`.
pub fn number<T: FromStr + PartialOrd>(text: &str, range: &RangeInclusive<T>) -> Option<T> {
    let number = text.parse().ok().filter(|_| !text.starts_with('+'));
    number.filter(|number| range.contains(number))
}

/// Splits a comma-separated list.
pub fn items(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// Parses `host:port`. An IPv6 address may have brackets.
pub fn host_and_port(text: &str) -> Option<(String, u16)> {
    let (host, port) = text.rsplit_once(':')?;
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let (host, port) = (bare.unwrap_or(host), number(port, &(1..=u16::MAX))?);
    // Addresses are logged, so they must not contain credentials.
    (!host.is_empty() && !host.contains('@')).then(|| (host.to_owned(), port))
}
