//! Message history (docs/decisions/036): the newest part of the log, which `retention` leaves in
//! place, and the *notes* that make it searchable and explain it.
//!
//! | module | job |
//! |---|---|
//! | `notes` | the stored form of the index and the notes |
//! | `index` | divides the history into *blocks* of about half a megabyte |
//! | `recorder` | updates the index as frames are written and routed |
//! | `spared`, `sparing` | keep the messages of quiet tenants beyond their blocks |
//! | `saver` | stores and deletes notes, as part of each checkpoint |
//! | `reader` | reads past messages |
//! | `rows`, `copies`, `facts` | tell what happened to a message |

mod copies;
mod facts;
mod index;
pub(crate) mod notes;
pub(crate) mod reader;
pub(crate) mod recorder;
mod rows;
pub(crate) mod saver;
mod spared;
mod sparing;
