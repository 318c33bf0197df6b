//! Reads the message history. `reader` reads past messages, and `rows`, `copies` and `facts` tell
//! what happened to a message.

mod copies;
mod facts;
pub(crate) mod reader;
mod rows;
