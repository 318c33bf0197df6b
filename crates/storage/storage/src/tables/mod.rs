//! Tables of key-value rows, which are ordered with the messages of the log.

pub mod delayed;
mod retained;
mod row;
mod store;

pub use retained::{
    retained_message, retained_row, retained_row_with_publisher, retained_rows_for_put,
    stored_value,
};
pub use row::{Row, Table};
pub use store::{TableObserver, TableStore};
