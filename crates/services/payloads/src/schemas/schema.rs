//! A set of `.proto` files.

use std::sync::OnceLock;

use prost_reflect::{DescriptorPool, MessageDescriptor};

use super::compile::{ProtoFiles, compile};

/// It is compiled when its types are first needed, so those methods block.
pub struct Schema {
    files: ProtoFiles,
    pool: OnceLock<Result<DescriptorPool, String>>,
}

impl Schema {
    pub fn new(files: ProtoFiles) -> Self {
        Self { files, pool: OnceLock::new() }
    }

    pub fn files(&self) -> &ProtoFiles {
        &self.files
    }

    /// The full names of the types that the files define.
    pub fn message_types(&self) -> Result<Vec<String>, String> {
        let types = self.pool()?.all_messages().filter(|message| {
            !message.is_map_entry() && self.files.contains_key(message.parent_file().name())
        });
        Ok(types.map(|message| message.full_name().to_owned()).collect())
    }

    pub(crate) fn message_type(&self, name: &str) -> Result<MessageDescriptor, String> {
        let missing = || format!("the schema has no type {name:?}");
        self.pool()?.get_message_by_name(name).ok_or_else(missing)
    }

    fn pool(&self) -> Result<&DescriptorPool, String> {
        self.pool.get_or_init(|| compile(&self.files)).as_ref().map_err(String::clone)
    }
}
