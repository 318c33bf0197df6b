//! MQTT 5 properties. The parser checks that each is known, allowed in the packet, valid, and not
//! repeated.

use super::parse::Reader;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    Number(u32),
    Bytes(Vec<u8>),
    Pair(Vec<u8>, Vec<u8>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Property {
    pub id: u8,
    pub value: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Properties(pub Vec<Property>);

enum PropertyType {
    Byte,
    U16,
    U32,
    Varint,
    Text,
    Binary,
    Pair,
}

/// Section 2.2.2.2, table 2-4: identifier, type, and the packet types in which a server may send
/// it.
const TABLE: [(u8, PropertyType, &[u8]); 25] = [
    (0x01, PropertyType::Byte, &[3]),
    (0x02, PropertyType::U32, &[3]),
    (0x03, PropertyType::Text, &[3]),
    (0x08, PropertyType::Text, &[3]),
    (0x09, PropertyType::Binary, &[3]),
    (0x0B, PropertyType::Varint, &[3]),
    (0x11, PropertyType::U32, &[2]),
    (0x12, PropertyType::Text, &[2]),
    (0x13, PropertyType::U16, &[2]),
    (0x15, PropertyType::Text, &[2, 15]),
    (0x16, PropertyType::Binary, &[2, 15]),
    (0x1A, PropertyType::Text, &[2]),
    (0x1C, PropertyType::Text, &[2, 14]),
    (0x1F, PropertyType::Text, &[2, 4, 5, 6, 7, 9, 11, 14, 15]),
    (0x21, PropertyType::U16, &[2]),
    (0x22, PropertyType::U16, &[2]),
    (0x23, PropertyType::U16, &[3]),
    (0x24, PropertyType::Byte, &[2]),
    (0x25, PropertyType::Byte, &[2]),
    (0x26, PropertyType::Pair, &[2, 3, 4, 5, 6, 7, 9, 11, 14, 15]),
    (0x27, PropertyType::U32, &[2]),
    (0x28, PropertyType::Byte, &[2]),
    (0x29, PropertyType::Byte, &[2]),
    (0x2A, PropertyType::Byte, &[2]),
    (0x17, PropertyType::Byte, &[]),
];

impl Properties {
    pub fn read(reader: &mut Reader<'_>, packet: u8) -> Result<Self, String> {
        let length = reader.varint()?;
        let mut inner = Reader::new(reader.take(length)?);
        let mut found: Vec<Property> = Vec::new();
        while !inner.is_empty() {
            let id = u8::try_from(inner.varint()?).map_err(|_| "unknown property ID".to_owned())?;
            let Some((_, kind, packets)) = TABLE.iter().find(|(known, _, _)| *known == id) else {
                return Err(format!("unknown property {id:#x}"));
            };
            if !packets.contains(&packet) {
                return Err(format!("property {id:#x} in packet type {packet}"));
            }
            let may_repeat = id == 0x26 || id == 0x0B;
            if !may_repeat && found.iter().any(|property| property.id == id) {
                return Err(format!("property {id:#x} twice"));
            }
            found.push(Property { id, value: value(&mut inner, id, kind)? });
        }
        Ok(Properties(found))
    }

    pub fn number(&self, id: u8) -> Option<u32> {
        self.0.iter().find(|property| property.id == id).and_then(|property| match property.value {
            Value::Number(number) => Some(number),
            Value::Bytes(_) | Value::Pair(_, _) => None,
        })
    }

    pub fn bytes(&self, id: u8) -> Option<&[u8]> {
        self.0.iter().find(|property| property.id == id).and_then(|property| {
            match &property.value {
                Value::Bytes(bytes) => Some(bytes.as_slice()),
                Value::Number(_) | Value::Pair(_, _) => None,
            }
        })
    }

    /// All Subscription Identifiers, sorted.
    pub fn subscription_ids(&self) -> Vec<u32> {
        let ids = self.0.iter().filter(|property| property.id == 0x0B);
        let number = |property: &Property| match property.value {
            Value::Number(number) => Some(number),
            Value::Bytes(_) | Value::Pair(_, _) => None,
        };
        let mut ids: Vec<u32> = ids.filter_map(number).collect();
        ids.sort_unstable();
        ids
    }

    /// User Properties as text, in their order.
    pub fn user(&self) -> Vec<(String, String)> {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let pair = |property: &Property| match &property.value {
            Value::Pair(key, value) => Some((text(key), text(value))),
            Value::Number(_) | Value::Bytes(_) => None,
        };
        self.0.iter().filter_map(pair).collect()
    }
}

fn value(reader: &mut Reader<'_>, id: u8, kind: &PropertyType) -> Result<Value, String> {
    let value = match kind {
        PropertyType::Byte => Value::Number(u32::from(reader.byte()?)),
        PropertyType::U16 => Value::Number(u32::from(reader.u16()?)),
        PropertyType::U32 => Value::Number(reader.u32()?),
        PropertyType::Varint => Value::Number(reader.varint()? as u32),
        PropertyType::Text => Value::Bytes(reader.text()?),
        PropertyType::Binary => Value::Bytes(reader.binary()?),
        PropertyType::Pair => Value::Pair(reader.text()?, reader.text()?),
    };
    let flag = matches!(kind, PropertyType::Byte);
    let not_zero = matches!(id, 0x0B | 0x21 | 0x23 | 0x27);
    match value {
        Value::Number(number) if flag && number > 1 => Err(format!("property {id:#x} is {number}")),
        Value::Number(0) if not_zero => Err(format!("property {id:#x} is 0")),
        Value::Number(_) | Value::Bytes(_) | Value::Pair(_, _) => Ok(value),
    }
}
