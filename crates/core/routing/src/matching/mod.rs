//! The first stage of the pipeline: turns messages and tables into copies, without I/O.
//!
//! Matching reads and writes only memory. Besides producing copies, it updates the state that
//! depends on the order of messages: the deduplicator, each group's next member, and the lists of
//! group messages that wait for a backlog.
//!
//! * `copies`: the result, grouped by recipient.
//! * `group_picker`: chooses the recipient within a shared group.
//! * `matcher`: finds all recipients of a message.
//! * `parallel`: runs the matcher on several threads.

pub(crate) mod copies;
pub(crate) mod group_picker;
pub(crate) mod matcher;
pub(crate) mod parallel;
