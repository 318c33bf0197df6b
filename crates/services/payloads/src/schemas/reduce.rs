//! Removes from a parsed file what decoding does not need, and limits the rest.
//!
//! The parser limits only the nesting of messages. The next stage would follow the values of options
//! to any depth, repeat a long name for each field, and compare each field with each reserved range.

use prost_reflect::prost_types::{
    DescriptorProto, EnumDescriptorProto, EnumOptions, FieldDescriptorProto, FileDescriptorProto,
};

const MAX_DEFINITIONS: usize = 5000;
const MAX_NAME_BYTES: usize = 400;
const MAX_EXTENSION_RANGES: usize = 8;
/// Each error searches all locations for its line.
const MAX_LOCATIONS: usize = 10_000;

/// In the methods, `scope` is the length of the enclosing name.
#[derive(Default)]
pub(super) struct Reducer {
    definitions: usize,
}

impl Reducer {
    pub(super) fn reduce(&mut self, file: &mut FileDescriptorProto) -> Result<(), String> {
        (file.options, file.service) = Default::default();
        file.source_code_info.take_if(|info| info.location.len() > MAX_LOCATIONS);
        let scope = self.count(0, file.package())?;
        file.extension.iter_mut().try_for_each(|field| self.field(scope, field))?;
        file.enum_type.iter_mut().try_for_each(|nested| self.enumeration(scope, nested))?;
        file.message_type.iter_mut().try_for_each(|nested| self.message(scope, nested))
    }

    /// Returns the scope that this definition opens.
    fn count(&mut self, scope: usize, name: &str) -> Result<usize, String> {
        self.definitions += 1;
        if self.definitions > MAX_DEFINITIONS {
            return Err(format!("a schema can have at most {MAX_DEFINITIONS} definitions"));
        }
        if scope + name.len() > MAX_NAME_BYTES {
            return Err(format!("the full name of {name:.40} exceeds {MAX_NAME_BYTES} bytes"));
        }
        Ok(scope + name.len() + 1)
    }

    fn message(&mut self, scope: usize, message: &mut DescriptorProto) -> Result<(), String> {
        let scope = self.count(scope, message.name())?;
        if message.extension_range.len() > MAX_EXTENSION_RANGES {
            let name = message.name();
            return Err(format!("{name} has more than {MAX_EXTENSION_RANGES} extension ranges"));
        }
        (message.reserved_range, message.reserved_name) = Default::default();
        // The parser has marked the entries of maps in another field of the options.
        message.options.iter_mut().for_each(|options| options.uninterpreted_option.clear());
        message.extension_range.iter_mut().for_each(|range| range.options = None);
        for oneof in &mut message.oneof_decl {
            oneof.options = None;
            self.count(scope, oneof.name())?;
        }
        let mut fields = message.field.iter_mut().chain(&mut message.extension);
        fields.try_for_each(|field| self.field(scope, field))?;
        message.enum_type.iter_mut().try_for_each(|nested| self.enumeration(scope, nested))?;
        message.nested_type.iter_mut().try_for_each(|nested| self.message(scope, nested))
    }

    fn field(&mut self, scope: usize, field: &mut FieldDescriptorProto) -> Result<(), String> {
        (field.options, field.default_value) = (None, None);
        let others = [field.json_name(), field.type_name(), field.extendee()];
        if let Some(name) = others.iter().find(|name| name.len() > MAX_NAME_BYTES) {
            return Err(format!("the name {name:.40} exceeds {MAX_NAME_BYTES} bytes"));
        }
        self.count(scope, field.name()).map(drop)
    }

    fn enumeration(&mut self, scope: usize, it: &mut EnumDescriptorProto) -> Result<(), String> {
        (it.reserved_range, it.reserved_name) = Default::default();
        it.options = Some(EnumOptions { allow_alias: Some(true), ..EnumOptions::default() });
        for value in &mut it.value {
            value.options = None;
            self.count(scope, value.name())?;
        }
        self.count(scope, it.name()).map(drop)
    }
}
