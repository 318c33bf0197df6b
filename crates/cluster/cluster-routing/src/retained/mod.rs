//! The retained table, which every node builds from the retained log (docs/decisions/022).

mod log;
mod reader;

pub(crate) use log::RetainedLog;
pub(crate) use reader::RetainedReader;
