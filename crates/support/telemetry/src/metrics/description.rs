//! Describes the metrics whose series are known only at run time.

/// The name and the help text of a metric family that is not in `CATALOGUE`.
pub(super) struct Description {
    pub(super) name: &'static str,
    pub(super) help: &'static str,
}
