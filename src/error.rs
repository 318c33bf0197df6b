//! The error type of startup and of the commands, whose errors are only shown to the operator.

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;
