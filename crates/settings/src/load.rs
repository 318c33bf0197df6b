//! Resolves the raw value of every setting. The `config` crate merges the built-in defaults and the
//! file; then the placeholders in the result are replaced with environment variables.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use config::{Config, File, Format, Source, Value, ValueKind};

use super::environment::{Env, TYPO_DISTANCE, hint, misspelled, nearest};
use super::placeholders::{resolve, variables};
use super::setting::{Origin, Setting, redact};
use super::tbmq_compat;
use super::yaml::{Entries, Yaml};

const BUILT_IN: &str = include_str!("../../../config/sluice.yml");
const VALID_DEFAULTS: &str = "the built-in defaults are valid";

/// Declares which settings exist, with their defaults and their documentation.
pub struct Schema {
    /// YAML documents, starting with `config/sluice.yml`.
    pub(crate) documents: Vec<&'static str>,
}

/// All settings by key, with the errors and warnings found in the file and the environment.
#[derive(Default)]
pub struct Settings {
    pub by_key: BTreeMap<String, Setting>,
    pub errors: Vec<String>,
    pub warnings: Vec<String>,
}

/// The value of a setting, as shown to operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EffectiveSetting {
    pub key: String,
    pub value: String,
    pub origin: Origin,
    pub is_default: bool,
}

/// All errors in a configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigErrors(pub Vec<String>);

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let noun = if self.0.len() == 1 { "error" } else { "errors" };
        write!(f, "{} configuration {noun}:", self.0.len())?;
        self.0.iter().try_for_each(|error| write!(f, "\n  {error}"))
    }
}

impl std::error::Error for ConfigErrors {}

impl Schema {
    /// The settings in `config/sluice.yml`, and those in further documents of the same format.
    pub fn with(documents: impl IntoIterator<Item = &'static str>) -> Self {
        Self { documents: [BUILT_IN].into_iter().chain(documents).collect() }
    }

    /// Loads all settings. `file` contains those that differ from the defaults. Fails only if the
    /// file cannot be read or parsed; all other errors are collected in the result.
    pub fn load(&self, file: Option<&Path>, env: &Env) -> Result<Settings, ConfigErrors> {
        let read = |path| std::fs::read_to_string(path).map_err(|error| file_error(path, error));
        self.load_text(file, &file.map(read).transpose()?.unwrap_or_default(), env)
    }

    /// Like [`Self::load`], as if `file` contained `text`.
    pub fn load_text(
        &self,
        file: Option<&Path>,
        text: &str,
        env: &Env,
    ) -> Result<Settings, ConfigErrors> {
        let built_in: Vec<_> =
            self.documents.iter().map(|yaml| File::from_str(yaml, Yaml)).collect();
        let defaults: Entries =
            built_in.iter().flat_map(|yaml| yaml.collect().expect(VALID_DEFAULTS)).collect();
        let parse = |path| Yaml.parse(None, text).map_err(|error| file_error(path, error));
        let entries = file.map_or(Ok(Entries::new()), parse)?;
        let texts = defaults.values().chain(entries.values()).map(text_of);
        let errors = misspelled(env, &texts.flat_map(variables).collect());

        let mut settings = Settings { errors, ..Settings::default() };
        let overrides = file.map(|path| settings.check(path, entries, &defaults, env));
        let overrides = overrides.unwrap_or_default();
        let mut layers = Config::builder().add_source(built_in);
        for (key, text) in &overrides {
            layers = layers.set_override(key, text.as_str()).expect("known keys are valid paths");
        }
        let merged = layers.build().expect(VALID_DEFAULTS);

        for (key, default) in &defaults {
            let path = file.filter(|_| overrides.contains_key(key));
            let setting = Setting {
                text: merged.get_string(key).expect("every setting has a default"),
                origin: path.map_or(Origin::Default, |path| Origin::File(path.to_owned())),
                default: resolve(text_of(default), &Env::new()).expect(VALID_DEFAULTS).text,
            };
            settings.by_key.insert(key.clone(), setting);
        }
        settings.resolve(env);
        Ok(settings)
    }
}

fn text_of(value: &Value) -> &str {
    match &value.kind {
        ValueKind::String(text) => text,
        _ => "",
    }
}

fn file_error(path: &Path, error: impl fmt::Display) -> ConfigErrors {
    ConfigErrors(vec![format!("{}: {error}", path.display())])
}

impl Settings {
    /// Returns the entries of the file at `path` that are settings, and reports the others.
    fn check(
        &mut self,
        path: &Path,
        entries: Entries,
        defaults: &Entries,
        env: &Env,
    ) -> BTreeMap<String, String> {
        let mut known = BTreeMap::new();
        let mut names_by_key: BTreeMap<String, String> = BTreeMap::new();
        let mut unused = Vec::new();
        for (name, value) in entries {
            // TBMQ's documentation uses both `rate-limits` and `mqtt.rate-limits` for this section.
            let needs_prefix = name.starts_with("rate-limits.");
            let key = if needs_prefix { format!("mqtt.{name}") } else { name.clone() };
            let section = format!("{key}.");
            let key_below = defaults.keys().filter(|key| key.starts_with(&section)).min();
            // A section whose keys are all commented out looks like a key without a value.
            let is_section = key_below.is_some() || tbmq_compat::is_unused(&key);
            if is_section && value.kind == ValueKind::Nil {
                continue;
            }
            if let Some(earlier) = names_by_key.insert(key.clone(), name.clone()) {
                self.errors.push(format!("{name}: given twice, also as {earlier}"));
            } else if let Some(default) = defaults.get(&key) {
                let text = text_of(&value);
                self.warnings.extend(ignored_variable(&key, text_of(default), text, path, env));
                known.insert(key, text.to_owned());
            } else {
                let (distance, nearest) = nearest(&key, defaults.keys().map(String::as_str));
                if distance > TYPO_DISTANCE && tbmq_compat::is_unused(&key) {
                    unused.push(key);
                } else if let Some(example) = key_below {
                    let error = format!("{key}: expected keys below it, such as {example}");
                    self.errors.push(error);
                } else {
                    let hint = hint(&key, distance, nearest);
                    self.errors.push(format!("{key}: unknown key; {hint}"));
                }
            }
        }
        self.warnings.extend(tbmq_compat::warning(&unused));
        known
    }

    /// Replaces the placeholders in all settings.
    fn resolve(&mut self, env: &Env) {
        for (key, setting) in &mut self.by_key {
            match resolve(&setting.text, env) {
                Ok(resolved) => {
                    setting.text = resolved.text;
                    if !resolved.variables.is_empty() {
                        setting.origin = Origin::Env(resolved.variables.join(", "));
                    }
                }
                Err(error) => {
                    self.errors.push(format!("{}: {error}", setting.describe(key)));
                    setting.text.clone_from(&setting.default);
                    setting.origin = Origin::Default;
                }
            }
        }
    }
}

/// The warning for a variable that is set but has no effect, because the file has a fixed value.
fn ignored_variable(
    key: &str,
    default: &str,
    text: &str,
    path: &Path,
    env: &Env,
) -> Option<String> {
    let name = variables(default).next()?;
    let value = env.get(name)?;
    (variables(text).next().is_none() && value != text).then(|| {
        let path = path.display();
        let text = redact(key, text);
        format!("{name} has no effect, because {path} sets {key} to {text:?}")
    })
}
