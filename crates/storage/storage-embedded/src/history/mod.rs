//! Message history (docs/decisions/036): the newest part of the log, which `retention` leaves in
//! place, and the *notes* that make it searchable and explain it. `history_reader` reads both.
//!
//! | module | job |
//! |---|---|
//! | `notes` | the stored form of the index and the notes |
//! | `index` | divides the history into *blocks* of about half a megabyte |
//! | `recorder` | updates the index as frames are written and routed |
//! | `spared`, `sparing` | keep the messages of quiet tenants beyond their blocks |
//! | `saver` | stores and deletes notes, as part of each checkpoint |

pub(crate) mod index;
pub(crate) mod notes;
pub(crate) mod recorder;
pub(crate) mod saver;
pub(crate) mod spared;
pub(crate) mod sparing;
