//! Reads the configuration file and the environment, and returns each setting as a typed value.
//!
//! [`Schema::load`] determines the value of every setting, as a string. [`Reader`] turns it into a
//! typed value. Both collect all errors instead of stopping at the first. The root crate
//! (`src/config`) uses these two types to build the configuration of each module. Only the
//! authentication providers read their settings themselves.
//!
//! [`parse_yaml`] reads all YAML: the configuration, the credentials file, and the files of `ctl apply`.

mod comments;
mod environment;
mod load;
mod named_listeners;
mod parse_error;
mod placeholders;
mod reader;
mod setting;
mod tbmq_compat;
mod yaml;
mod yaml_document;
mod yaml_serde;

pub use comments::SettingDescription;
pub use environment::{Env, process_env};
pub use load::{ConfigErrors, EffectiveSetting, Schema, Settings};
pub use parse_error::{leading_name, without_values};
pub use placeholders::{refuse_reference, replace_references};
pub use reader::{Reader, host_and_port, items, number};
pub use setting::{Origin, Setting, redact};
pub use yaml_document::{UNSUPPORTED_TAG, YamlError, YamlNode, YamlValue, parse_yaml};
pub use yaml_serde::deserialize_yaml;
