//! Tenants (docs/tenants.md).

mod administrators;
mod life;
mod membership;
mod names;
mod operations;
mod quotas;
mod tools;
mod twins;
