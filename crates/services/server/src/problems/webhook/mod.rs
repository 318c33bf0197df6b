//! Sends notifications. `choice` knows where they go, `format` what they look like, and `client`
//! posts them.

mod choice;
mod client;
mod format;

pub use choice::{WebhookChoice, WebhookConfig, WebhookError};
pub use client::{Target, Webhook};
pub use format::Format;
