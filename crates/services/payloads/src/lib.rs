//! Decodes Protobuf and Sparkplug B payloads into JSON, for administrators and integrations.
//!
//! A payload is decoded only when somebody reads it. Routing never calls this crate, and it stores
//! nothing but the operator's schemas. Each module uses only those above it:
//!
//! | module | contents |
//! |---|---|
//! | `cache`, `wire` | a map of limited size; the fields of an encoded message |
//! | `protobuf`, `fields` | Protobuf's JSON mapping, within limits; the two names of a field |
//! | `schemas` | compiles and stores `.proto` files, and binds their types to topics |
//! | `sparkplug` | its topics, what a birth defines, and the values of metrics |
//! | `births` | finds the birth that preceded a message |
//! | `decoded`, `example`, `payloads` | the result, also for an example in JSON, and [`Payloads`] |

mod births;
mod cache;
mod decoded;
mod example;
mod fields;
mod payloads;
mod protobuf;
mod schemas;
mod sparkplug;
mod wire;

pub use births::{Births, QueuedBirths, Subject};
pub use decoded::Decoded;
pub use fields::FieldNames;
pub use payloads::Payloads;
pub use protobuf::Integers;
pub use schemas::{Binding, ProtoFiles, Schema, SchemaError, Schemas};
pub use sparkplug::Definitions;
