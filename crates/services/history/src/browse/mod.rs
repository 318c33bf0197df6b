//! Searches and summarizes past messages for administrators.
//!
//! There is no index: each request reads the log for a limited time, and keeps a result of limited
//! size. Browsing therefore costs nothing while nobody looks. Dropping a future ends its scan.
//!
//! * `query`: which messages are wanted, and where in the log they can be.
//! * `scan`: the limit on concurrent scans, and the loop that builds a summary.
//! * `search`: pages of messages.
//! * `level`, `tree`: one level of the topic tree, and the sources that fill it.
//! * `numbers`, `series`: the numbers in a payload, and their course over time.

mod level;
mod numbers;
mod query;
mod scan;
mod search;
mod series;
mod tree;

pub use level::{Branch, LastMessage, Level};
pub use query::{InvalidQuery, Query};
pub use scan::Coverage;
pub use search::{Order, Page, SearchCursor, search};
pub use series::{Point, Series, series};
pub use tree::{add_history, add_retained};
