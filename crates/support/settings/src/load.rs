//! Resolves the raw value of every setting. The configuration file takes precedence over the
//! environment, and the environment over the default. The environment takes effect through
//! placeholders: every default in `config/sluice.yml` has the form `${NAME:value}`.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use config::{Config, ConfigError};
use sluice_user_files::read_text;

use super::environment::{Env, TYPO_DISTANCE, hint, misspelled, nearest};
use super::named_listeners;
use super::parse_error::leading_name;
use super::placeholders::{is_unset_variable, resolve, variables};
use super::setting::{Origin, Setting, is_content_of_file, is_secret, redact};
use super::tbmq_compat;
use super::yaml::{self, Content, YamlEntry};

const BUILT_IN: &str = include_str!("../../../../config/sluice.yml");

/// Replaces the detailed error, which could reveal part of a secret: the text between `${` and `}`.
const INVALID_PLACEHOLDER_IN_SECRET: &str =
    "a placeholder is invalid, or its variable is not set; for a literal `${`, write `$${`";

/// The settings from one source (the defaults or the file) by key. Their placeholders have not been
/// replaced yet.
type Layer = BTreeMap<String, String>;

/// Declares which settings exist, with their defaults and their documentation.
#[derive(Clone)]
pub struct Schema {
    /// YAML documents, starting with `config/sluice.yml`.
    pub(crate) documents: Vec<&'static str>,
    defaults: Layer,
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
    /// A hash of the real value, by which a reload notices that a secret has changed.
    pub digest: u64,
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
        let documents: Vec<_> = [BUILT_IN].into_iter().chain(documents).collect();
        let parse = |yaml: &&str| yaml::entries(yaml).expect("the defaults are valid");
        let entries = documents.iter().flat_map(parse);
        let defaults = entries.map(|(key, content)| (key, content.text().to_owned())).collect();
        Self { documents, defaults }
    }

    /// Loads all settings. `file` contains those that differ from the defaults. Fails only if the
    /// file cannot be read or parsed; all other errors are collected in the result.
    pub fn load(&self, file: Option<&Path>, env: &Env) -> Result<Settings, ConfigErrors> {
        let read = |path| read_text(path).map_err(|error| file_error(path, error.to_string()));
        self.load_text(file, &file.map(read).transpose()?.unwrap_or_default(), env)
    }

    /// Like [`Self::load`], as if `file` contained `text`.
    pub fn load_text(
        &self,
        file: Option<&Path>,
        text: &str,
        env: &Env,
    ) -> Result<Settings, ConfigErrors> {
        let mut defaults = self.defaults.clone();
        let parse = |path| yaml::entries(text).map_err(|error| file_error(path, error));
        let mut entries = file.map_or(Ok(Vec::new()), parse)?;
        let file_texts = entries.iter().map(|(_, content)| content.text());
        let texts = defaults.values().map(String::as_str).chain(file_texts);
        let mut errors = misspelled(env, &texts.flat_map(variables).collect());
        errors.extend(named_listeners::declare(&mut entries, &mut defaults, env));

        let mut settings = Settings { errors, ..Settings::default() };
        let overrides = match file {
            Some(path) => settings.keep_known_keys(path, entries, &defaults, env),
            None => Layer::new(),
        };
        let internal_error = |error: ConfigError| ConfigErrors(vec![error.to_string()]);
        let merged = merge(&defaults, &overrides).map_err(internal_error)?;
        for (key, default) in defaults {
            let path = file.filter(|_| overrides.contains_key(&key));
            let setting = Setting {
                text: merged.get_string(&key).map_err(internal_error)?,
                origin: path.map_or(Origin::Default, |path| Origin::File(path.to_owned())),
                default: resolve(&default, &Env::new()).expect("the defaults are valid").text,
            };
            settings.by_key.insert(key, setting);
        }
        settings.resolve_placeholders(env);
        Ok(settings)
    }
}

fn merge(defaults: &Layer, overrides: &Layer) -> Result<Config, ConfigError> {
    let mut layers = Config::builder();
    for (key, text) in defaults {
        layers = layers.set_default(key, text.as_str())?;
    }
    for (key, text) in overrides {
        layers = layers.set_override(key, text.as_str())?;
    }
    layers.build()
}

fn file_error(path: &Path, error: impl fmt::Display) -> ConfigErrors {
    ConfigErrors(vec![format!("{}: {error}", path.display())])
}

impl Settings {
    /// Returns the entries of the file at `path` that are settings, and reports the others.
    fn keep_known_keys(
        &mut self,
        path: &Path,
        entries: Vec<YamlEntry>,
        defaults: &Layer,
        env: &Env,
    ) -> Layer {
        let mut overrides = Layer::new();
        // How the file spells each key: `mqtt.rate-limits` may be written without `mqtt.`.
        let mut names_by_key: BTreeMap<String, String> = BTreeMap::new();
        let mut unused = Vec::new();
        for (name, content) in entries {
            // TBMQ's documentation uses both `rate-limits` and `mqtt.rate-limits` for this section.
            let needs_prefix = name.split('.').next() == Some("rate-limits");
            let key = if needs_prefix { format!("mqtt.{name}") } else { name.clone() };
            let section = format!("{key}.");
            let key_below = defaults.keys().find(|known| known.starts_with(&section));
            let is_unused = !defaults.contains_key(&key) && tbmq_compat::is_unused(&key);
            let may_be_empty = key_below.is_some() || is_unused;
            let text = match content {
                Content::Text(text) => text,
                Content::EmptyMapping | Content::InvalidList if defaults.contains_key(&key) => {
                    self.errors.push(format!(
                        "{key}: expected a value or a list of values, without mappings, nested \
                         lists, tags or empty items"
                    ));
                    continue;
                }
                // A section whose keys are all commented out looks like a key without a value.
                Content::Nothing | Content::EmptyMapping if may_be_empty => continue,
                Content::Nothing if key.starts_with("security.") && defaults.contains_key(&key) => {
                    self.warnings.push(format!(
                        "{key} has no value, so it is empty; quote a value that starts with `#`"
                    ));
                    String::new()
                }
                Content::Nothing | Content::EmptyMapping | Content::InvalidList => String::new(),
            };
            if let Some(earlier) = names_by_key.insert(key.clone(), name.clone()) {
                let other_name = (earlier != name).then(|| format!(", also as {earlier}"));
                self.errors.push(format!("{name}: given twice{}", other_name.unwrap_or_default()));
            } else if let Some(default) = defaults.get(&key) {
                self.warnings.extend(ignored_variable_warning(&key, default, &text, path, env));
                overrides.insert(key, text);
            } else {
                let (distance, nearest) = nearest(&key, defaults.keys().map(String::as_str));
                // Report a misspelled setting even if it is in a section that TBMQ also has.
                if distance > TYPO_DISTANCE && is_unused {
                    unused.push(leading_name(&key));
                } else if let Some(example) = key_below {
                    let error = format!("{key}: expected keys below it, such as {example}");
                    self.errors.push(error);
                } else {
                    let hint = named_listeners::hint(&key, defaults)
                        .filter(|_| distance > TYPO_DISTANCE)
                        .unwrap_or_else(|| hint(&key, distance, nearest));
                    self.errors.push(format!("{}: unknown key; {hint}", leading_name(&key)));
                }
            }
        }
        self.warnings.extend(tbmq_compat::warning(&unused));
        overrides
    }

    /// A setting with an invalid placeholder is reported, and gets its default value.
    fn resolve_placeholders(&mut self, env: &Env) {
        for (key, setting) in &mut self.by_key {
            match resolve(&setting.text, env) {
                // Later errors and log lines would show the value as the name of a file.
                Ok(resolved) if is_content_of_file(key, &resolved.text) => {
                    self.errors
                        .push(format!("{key}: expected the name of a file, not its content"));
                    setting.text.clone_from(&setting.default);
                    setting.origin = Origin::Default;
                }
                Ok(resolved) => {
                    setting.text = resolved.text;
                    if !resolved.variables.is_empty() {
                        setting.origin = Origin::Env(resolved.variables.join(", "));
                    }
                }
                Err(error) => {
                    // The defaults are valid, so the error must be in the value of a variable.
                    if setting.origin == Origin::Default
                        && let Some(name) = variables(&setting.text).next()
                    {
                        setting.origin = Origin::Env(name.to_owned());
                    }
                    let has_secret = is_secret(key, &setting.text)
                        || variables(&setting.text)
                            .filter_map(|name| env.get(name))
                            .any(|value| is_secret(key, value));
                    // If the whole value is `${MY_PASSWORD}`, the error shows only that name.
                    let hide = has_secret && !is_unset_variable(&setting.text, env);
                    let error = if hide { INVALID_PLACEHOLDER_IN_SECRET } else { error.as_str() };
                    self.errors.push(format!("{}: {error}", setting.describe(key)));
                    setting.text.clone_from(&setting.default);
                    setting.origin = Origin::Default;
                }
            }
        }
    }
}

/// The warning for a variable that is set but has no effect, because the file has a fixed value.
fn ignored_variable_warning(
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
