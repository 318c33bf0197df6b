//! Tenants (docs/tenants.md).

mod administrators;
mod adoption;
mod deletions;
mod erasure;
mod life;
pub(crate) mod membership;
mod mount_point;
mod names;
mod neighbours;
mod operations;
mod quotas;
mod shares;
mod stored;
mod tools;
mod twins;
