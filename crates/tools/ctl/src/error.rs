//! The errors of commands, and their exit codes.

/// Why a command has failed.
#[derive(Debug, thiserror::Error)]
pub enum CtlError {
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    NotAllowed(String),
    #[error("{0}")]
    Other(String),
    #[error("the folder differs from the broker")]
    Differs,
    /// The reader of a stream, such as `head`, has all that it wants.
    #[error("the output is closed")]
    OutputClosed,
}

impl CtlError {
    pub fn exit_code(&self) -> u8 {
        match self {
            CtlError::OutputClosed => 0,
            CtlError::Other(_) => 1,
            CtlError::NotFound(_) => 3,
            CtlError::NotAllowed(_) => 4,
            CtlError::Differs => 5,
        }
    }
}

impl From<std::io::Error> for CtlError {
    fn from(error: std::io::Error) -> Self {
        CtlError::Other(error.to_string())
    }
}
