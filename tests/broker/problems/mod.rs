//! Each problem is provoked in a running broker, found wherever an operator looks, and cleared.

mod clients;
mod configuration;
mod long;
mod messages;
mod notifications;
mod outages;
mod remedies;
mod resources;
mod webhook;
