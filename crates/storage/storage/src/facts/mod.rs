//! The facts from which Sluice explains what happened to a past message (docs/decisions/037).
//!
//! The usual outcome has no record. It follows from the table rows at the time of the message, from
//! the progress of routing and queues, and from the absence of an exception. An engine supplies the
//! first two as [`Facts`]. Connections write their exceptions to the node's [`Journal`].

mod cancellation;
mod engine;
mod journal;
mod page;

pub use cancellation::Cancellation;
pub use engine::{
    Facts, Gap, GroupFate, Inquiry, NoFacts, PageVisitor, QueueFate, Routed, RowChange, RowHistory,
    RowSelector, RowSpan, RowState, Rows, Want,
};
pub use journal::{Journal, Sweep};
pub use page::{
    Attachment, CopyEvent, CopyKey, CopyNote, JournalPage, Omitted, Refusal, WillFate, WillNote,
};
