//! Sends messages to Kafka, and publishes its records in Sluice.
//!
//! | modules | job |
//! |---|---|
//! | `client` | the settings of a connection |
//! | `target` | sending |
//! | `source`, `mapping` | the settings of a source, and their effect on one record |
//! | `ledger` | where reading continues, and which records wait or are lost |
//! | `group`, `reader`, `commits`, `turns` | the offsets of a consumer group, and reading as one of its members |
//! | `loops` | finds a source and a target that would feed each other |

mod client;
mod commits;
mod group;
mod ledger;
mod loops;
mod mapping;
mod offsets;
mod reader;
mod source;
mod target;
mod turns;

pub(crate) use self::loops::forms_loop;
pub(crate) use self::source::KafkaSource;
pub(crate) use self::target::KafkaTarget;
