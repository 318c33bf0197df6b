//! Integrations send messages to other systems, called *targets*.
//!
//! An integration is a subscriber with a durable queue, like a persistent APPLICATION client
//! (docs/decisions/025). Its worker reads the queue, and advances the queue position only when
//! the target has confirmed the messages. Because of the queue, publishers never wait for a target.
//! After a crash, messages may be sent again. The queue drops unsent messages only if it exceeds
//! its retention limits. A message that the target rejects is set aside as a *dead letter*.
//!
//! In a cluster, an integration runs on the node that owns its session.
//!
//! The `store` holds the integrations and their dead letters, each either as a listed `letter` or as
//! an `unlisted` place in the queue. The `supervisor` runs a `worker` for each integration of this
//! node, and follows the changes in the store. Administrators make these changes through `manage`,
//! after `validation`, and resend messages through `dead_letters`.
//! A `source` needs no worker, because its messages wait in the other system. After a restore, it
//! returns to its `source_positions`. A bridge stores the `old_values` of the other broker.
//!
//! # Tasks
//!
//! | name | number | job |
//! |---|---|---|
//! | integrations | 1 | starts and stops the integrations of this node |
//! | integration | 1 per integration | reads the queue, and restarts after a failure or a panic |
//! | (unnamed) | 1 per request to a target | sends one batch of messages |

mod condition_change;
mod dead_letters;
mod decoder;
mod error;
mod example;
mod handover;
mod inbox;
mod letter;
mod local_publisher;
mod manage;
mod offline;
mod old_values;
mod public_errors;
mod settings;
mod source;
mod source_positions;
mod spared;
mod status;
mod store;
mod supervisor;
mod targets;
mod trend;
mod unlisted;
mod validation;
mod worker;

#[cfg(test)]
mod tests;

pub use sluice_integrations::{hide_private_settings, without_response_body};

pub use self::dead_letters::{DeadLetters, Resent};
pub use self::error::IntegrationError;
pub use self::example::Example;
pub use self::letter::DeadLetter;
pub use self::manage::Integrations;
pub use self::offline::{OfflineIntegrations, PreparedIntegration};
pub use self::old_values::StoredOldValues;
pub use self::public_errors::{public_error, public_reason};
pub use self::source_positions::SourcePositions;
pub use self::status::{IntegrationState, ReceiveFailure, StatusView};
pub use self::store::Integration;
pub use self::supervisor::Supervisor;
pub use self::unlisted::UnlistedLetters;
pub use self::validation::Draft;
