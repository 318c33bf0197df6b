//! The uses of the login database other than a login, which `providers/database` handles.

pub(crate) mod outage;
pub(crate) mod recheck;
pub(crate) mod trial;
