//! Topic rules: how they are written, and how they are compiled into the permissions of one client.

mod auth_rules;
pub mod definition;
pub(crate) mod expression;
pub(crate) mod filter_expression;
mod filter_index;
pub(crate) mod permissions;
mod placeholders;
pub(crate) mod question;
#[cfg(test)]
mod reference_tests;
pub(crate) mod requests;
mod shared_cache;
#[cfg(test)]
mod tests;
