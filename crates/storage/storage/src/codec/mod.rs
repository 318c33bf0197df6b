//! The building blocks of stored formats: fields, table rows, and the overall version.

mod data_format;
mod field_reader;
mod row;

pub use data_format::DataFormat;
pub use field_reader::{FieldReader, put_varint};
pub use row::{decode_leading_row, decode_row, encode_row};
