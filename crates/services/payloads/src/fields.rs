//! Finds the fields of a message type by their names in JSON, or in the `.proto` file.

use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

#[derive(Clone, Debug)]
pub struct FieldNames(pub(crate) MessageDescriptor);

impl FieldNames {
    /// Follows a path of field names, map keys and indexes, where `None` is a computed step. Returns
    /// the JSON name of the last step, if that is spelled differently. Fails if the last step names
    /// a field that its message lacks.
    pub fn json_name(&self, path: &[Option<String>]) -> Result<Option<String>, String> {
        let (mut message, mut steps) = (self.0.clone(), path.iter());
        while let Some(Some(name)) = steps.next() {
            let is_last = steps.len() == 0;
            // The well-known types have a JSON form of their own, and extensions are in brackets.
            let is_known = message.package_name() == "google.protobuf";
            let is_any = is_known && message.name() == "Any";
            let field = match is_any {
                true => {
                    message.parent_pool().all_messages().find_map(|packed| field(&packed, name))
                }
                false => field(&message, name).filter(|_| !is_known),
            };
            let Some(field) = field else {
                let is_missing = is_last && !is_known && !name.starts_with('[');
                return if is_missing { Err(lacks(&message, name)) } else { Ok(None) };
            };
            if is_last {
                return Ok((field.json_name() != name).then(|| field.json_name().to_owned()));
            }
            if field.is_list() || field.is_map() {
                steps.next();
            }
            let kind = match field.kind() {
                Kind::Message(entry) if field.is_map() => entry.map_entry_value_field().kind(),
                kind => kind,
            };
            let Kind::Message(next) = kind else { break };
            message = next;
        }
        Ok(None)
    }

    /// Spells a path with dots as in JSON. Unknown steps stay as they are.
    pub fn json_path(&self, path: &str) -> String {
        let steps = Vec::from_iter(path.split('.').map(|step| Some(step.to_owned())));
        let spelled = |end: usize| self.json_name(&steps[..=end]).ok().flatten();
        let names = path.split('.').enumerate();
        Vec::from_iter(names.map(|(at, name)| spelled(at).unwrap_or_else(|| name.into()))).join(".")
    }
}

fn field(message: &MessageDescriptor, name: &str) -> Option<FieldDescriptor> {
    message.get_field_by_json_name(name).or_else(|| message.get_field_by_name(name))
}

fn lacks(message: &MessageDescriptor, name: &str) -> String {
    let names = Vec::from_iter(message.fields().map(|field| field.name().to_owned())).join(", ");
    format!("{} has no field {name:?}, expected one of: {names:.500}", message.full_name())
}
