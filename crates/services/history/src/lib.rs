//! Answers administrators' questions about past messages, on either engine. It only reads.

pub mod browse;
pub mod explain;
mod view;

pub use view::View;
