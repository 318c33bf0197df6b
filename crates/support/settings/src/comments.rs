//! Reads the descriptions of the settings from the comments in `config/sluice.yml`. A malformed
//! comment causes a panic. The file is compiled in and a test parses all its comments, so this
//! cannot happen in a running broker.

use super::load::Schema;
use super::placeholders::variables;

const SPACES_PER_LEVEL: usize = 2;

/// One setting as its comment describes it: `# [format, default X] effect`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingDescription {
    pub key: String,
    /// The environment variable that sets it.
    pub variable: String,
    pub format: String,
    pub default: String,
    pub effect: String,
}

impl Schema {
    /// Returns the descriptions of all settings.
    pub fn descriptions(&self) -> Vec<SettingDescription> {
        self.documents.iter().flat_map(|yaml| descriptions(yaml)).collect()
    }
}

fn descriptions(yaml: &str) -> Vec<SettingDescription> {
    let mut descriptions = Vec::new();
    let mut path: Vec<String> = Vec::new();
    let mut comment: Vec<&str> = Vec::new();
    for line in yaml.lines() {
        let text = line.trim();
        if let Some(words) = text.strip_prefix('#') {
            comment.push(words.trim());
            continue;
        }
        let Some((name, value)) = text.split_once(':') else {
            comment.clear();
            continue;
        };
        let indent = line.len() - line.trim_start().len();
        path.truncate(indent / SPACES_PER_LEVEL);
        path.push(name.to_owned());
        let comment = std::mem::take(&mut comment).join(" ");
        if !value.is_empty() {
            descriptions.push(parse(path.join("."), value, &comment));
        }
    }
    descriptions
}

fn parse(key: String, value: &str, comment: &str) -> SettingDescription {
    let parts = comment.strip_prefix('[').and_then(|comment| comment.split_once("] "));
    let parts =
        parts.and_then(|(bracket, effect)| Some((bracket.rsplit_once(", default ")?, effect)));
    let ((format, default), effect) =
        parts.unwrap_or_else(|| panic!("{key}: expected `# [format, default X] effect`"));
    let default = if default == "empty" { "" } else { default };
    assert!(effect.ends_with('.') || effect.ends_with(')'), "{key}: missing full stop");
    let variable = variables(value).next().unwrap_or_else(|| panic!("{key}: no variable"));
    let [variable, format, default, effect] =
        [variable, format, default, effect].map(str::to_owned);
    SettingDescription { key, variable, format, default, effect }
}
