//! Drives the pipeline, and owns its position in the log. `task` is the loop, and `stored_state`
//! is the content of its commits.

pub(crate) mod stored_state;
pub(crate) mod task;

#[cfg(test)]
mod tests;
