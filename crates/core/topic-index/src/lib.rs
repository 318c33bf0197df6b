//! Data structures that match topics and topic filters. [`Trie`] finds the filters that match a
//! topic, and [`Retained`] finds the topics that match a filter.
//!
//! This crate uses neither Tokio nor a clock (INV-8), and takes no locks. It knows nothing about
//! sessions or messages: the caller chooses the types of keys and values.
//!
//! Each module uses only those before it:
//!
//! * `label`: the levels of a topic or filter.
//! * `slab`: values with small IDs.
//! * `id_table`: a hash table of such IDs.
//! * `subscribers`: the subscribers of one filter.
//! * `trie`: subscribers by filter.
//! * `retained`: values by topic.

mod id_table;
mod label;
mod retained;
mod slab;
mod subscribers;
mod trie;

pub use id_table::IdTable;
pub use retained::{Retained, RetainedCursor};
pub use slab::Slab;
pub use subscribers::{Subscriber, Subscribers};
pub use trie::Trie;

#[cfg(test)]
mod retained_tests;
#[cfg(test)]
mod trie_tests;
