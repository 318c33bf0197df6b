//! The operator's `.proto` files, and the topics whose payloads they describe.

mod compile;
mod reduce;
mod schema;
mod store;
mod text;

pub use compile::ProtoFiles;
pub use schema::Schema;
pub use store::{Binding, SchemaError, Schemas};
