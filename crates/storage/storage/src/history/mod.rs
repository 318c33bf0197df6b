//! Past messages, read from the log in which they were first stored (docs/decisions/036).

mod cursor;
mod policy;
mod reader;
mod setting;

pub use cursor::{Cursor, InvalidId};
pub use policy::HistoryPolicy;
pub use reader::{
    History, HistoryError, HistoryFuture, KeptRange, NoHistory, PastMessage, Seek, Selector, Step,
};
pub use setting::{HistoryChoice, HistoryConfig, HistorySetting};
