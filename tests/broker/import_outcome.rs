//! Decides whether an import accounts for the default of an option, and for its extreme values.

use std::collections::BTreeMap;

use serde_json::Value;
use sluice::config::{self, Env};
use sluice_migration::Import;
use sluice_server::integrations::{Draft, OfflineIntegrations};

pub(crate) struct ImportOutcome {
    /// Every setting of Sluice and of the integrations, and the rules of the users.
    values: BTreeMap<String, String>,
    pub(crate) report: Vec<String>,
    yaml: String,
    integrations: Vec<Draft>,
}

impl ImportOutcome {
    pub(crate) fn of(import: Import) -> Self {
        let settings: BTreeMap<_, _> = import.settings.into_iter().collect();
        let line = |(key, value): (&String, &String)| {
            format!("{key}: {}\n", Value::from(value.replace("${", "$${")))
        };
        let yaml: String = settings.iter().map(line).collect();
        let all = config::schema().load_text(Some("f".as_ref()), &yaml, &Env::new()).unwrap();
        let mut values: BTreeMap<_, _> =
            all.by_key.into_iter().map(|(key, setting)| (key, setting.text)).collect();
        let rules: Vec<_> = import.credentials.iter().map(|user| &user.rules).collect();
        values.insert("users".into(), format!("{rules:?}"));
        let bridges = import.bridges.into_iter().map(|it| (it.name, "MQTT", it.configuration));
        let others =
            import.integrations.into_iter().map(|it| (it.name, it.r#type, it.configuration));
        let mut integrations = Vec::new();
        for (name, r#type, configuration) in bridges.chain(others) {
            // A bridge has these defaults.
            let defaults = [("cleanSession", "false"), ("keepAliveSec", "60")];
            values.extend(defaults.map(|(key, value)| (format!("{name}.{key}"), value.into())));
            for section in [&configuration, &configuration["clientConfiguration"]] {
                let fields = section.as_object().unwrap().iter();
                let fields =
                    fields.filter(|(key, it)| *key != "clientConfiguration" && !it.is_null());
                values.extend(fields.map(|(key, it)| (format!("{name}.{key}"), it.to_string())));
            }
            let (r#type, additional_info) = (r#type.into(), Value::Null);
            let draft =
                Draft { id: None, name, r#type, enabled: true, configuration, additional_info };
            integrations.push(draft);
        }
        let report = [import.stops, import.notes, import.defaults].concat();
        Self { values, report, yaml, integrations }
    }

    /// Fails if Sluice would refuse a setting or an integration.
    pub(crate) fn validate(&self) -> Result<(), String> {
        let loaded = config::load_text("f".as_ref(), &self.yaml, &Env::new());
        let config = loaded.map_err(|errors| errors.to_string())?.config;
        self.integrations.iter().try_for_each(|draft| {
            let checked = OfflineIntegrations::check(draft, &config.integrations);
            checked.map(drop).map_err(|error| error.to_string())
        })
    }

    pub(crate) fn value(&self, key: &str) -> &str {
        self.values.get(key).map_or("", String::as_str)
    }

    /// Whether a line of the report is about this option.
    pub(crate) fn names(&self, option: &str) -> bool {
        let is_border = |c: char| !c.is_alphanumeric() && c != '_';
        let mut subjects = self.report.iter().filter_map(|line| Some(line.rsplit_once(": ")?.0));
        subjects.any(|subject| subject.split(is_border).any(|word| word == option))
    }

    /// Leaving an option out must have the same effect as writing its default, or be reported.
    pub(crate) fn accounts_for_default(&self, option: &str, written: &Self) -> bool {
        let is_same = self.values == written.values
            && written.report.iter().all(|line| self.report.contains(line));
        is_same || self.names(option)
    }

    /// Whether a setting has become `expected`, compared with another value of the same option.
    pub(crate) fn has_changed_to(&self, expected: &str, other: &Self) -> bool {
        self.values.iter().any(|(key, value)| value == expected && other.value(key) != expected)
    }
}
