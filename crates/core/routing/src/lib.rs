//! Finds the recipients of each message in the log, and delivers their copies.
//!
//! ```text
//! log ─▶ dispatcher ─▶ matching ─▶ copies ─▶ output ─▶ queues and outboxes
//! ```
//!
//! Matching does no I/O. The output stores or sends the copies, and never waits for a slow client.
//! The [`Dispatcher`] drives both, and neither calls it. [`Routing::for_single_node`] builds the
//! pipeline.
//!
//! A cluster node uses only the tables of this crate ([`Routing::for_cluster`]). Its dispatchers
//! are in `crates/cluster/cluster-routing`, behind [`ClusterRouting`].
//!
//! # Modules
//!
//! Each module uses only those before it. Start with `dispatcher`, `matching` and `output`.
//!
//! | module | contents |
//! |---|---|
//! | `parallel` | runs jobs on all worker threads |
//! | `progress`, `replay` | the dispatcher's position, and the end of the log at startup |
//! | `cluster` | the interface between sessions and the routing of a cluster |
//! | `rate_limits` | the configured rate limits |
//! | `live_messages` | the administrators who watch messages |
//! | `retained` | the retained messages |
//! | `dedup` | open QoS 2 exchanges and published Wills |
//! | `subscriptions` | subscriptions, and the members of shared groups |
//! | `config` | the settings |
//! | `addressed` | the log records that routing itself writes |
//! | `groups` | the backlogs of shared groups, and the state of their members |
//! | `moves` | moves the messages of groups between queues |
//! | `matching` | turns messages into copies |
//! | `output` | stores or sends copies |
//! | `unlogged` | sends `$SYS` messages, without the log |
//! | `dispatcher` | reads the log, drives matching and the output, and commits |
//! | `assembly` | builds all of these at startup |
//!
//! # Terms
//!
//! * A *copy* is one message for one recipient.
//! * An *addressed copy* is written to the log for one specific queue, so it needs no matching.
//! * An *item* is one record of a `LogBatch`: the messages of one publisher, or addressed copies.
//! * A *backlog* is the queue in which the messages of a shared group wait for a member.
//! * A *move* is an addressed copy that transfers a group's message between a backlog and a member,
//!   or from one member to another.
//! * A *decision* records in the log which member gets a message, or that a rate limit refused a
//!   copy, so that a replay has the same result.
//! * A *pick* is a decision that assigns a group's message to a member or to the backlog.
//! * A `GroupId` is the hash of a shared group's filter, and identifies the group.
//!
//! Labels such as DEV-7 and SHR-1 refer to `docs/requirements.md`.
//!
//! # Tasks
//!
//! | name | number | job |
//! |---|---|---|
//! | dispatcher | 1 | routes all messages in log order |
//! | dispatcher helper | 1 per worker thread during a large batch | adds copies of messages to queues and outboxes (docs/decisions/027) |
//!
//! While matching is slow, it also runs on Tokio's blocking threads.
//!
//! # Steps of a PUBLISH
//!
//! The table follows a QoS 1 message to a connected subscriber with a persistent session, on a
//! single node. The numbers appear as `step=N` in the trace log.
//!
//! | step | code | runs in | what happens | otherwise |
//! |---|---|---|---|---|
//! | 1 | `crates/core/listener/src/accept.rs` `accept_loop` | listener | The publisher connects. | |
//! | 2 | `crates/core/session/src/connection/task.rs` `run` | publisher's session task | The task reads from the socket once. | |
//! | 3 | `crates/core/session/src/connection/task.rs` `handle_buffered`, `decode` | publisher's session task | It decodes every complete packet and passes each PUBLISH to `inbound`. | A malformed packet causes a DISCONNECT with the reason. |
//! | 4 | `crates/core/session/src/publish/inbound.rs` `publish` | publisher's session task | It checks the Receive Maximum (MQTT 5 only), permissions, topic name and rate limits, and adds the message to this read's batch. | Exceeding the Receive Maximum causes DISCONNECT 0x93. Failing another check causes a PUBACK with the reason (3.x: a disconnect). |
//! | 5 | `crates/core/session/src/publish/inbound.rs` `try_flush`, `append`, `append_batch` | publisher's session task | It passes the batch and a callback to the log. | Reading pauses while too much data is waiting to be stored. |
//! | 6 | `crates/storage/storage-embedded/src/wal/writer.rs` `write_frames`, `write_and_sync` | log thread | The thread writes the batches of all connections, syncs once, and invokes each callback. | *Not stored* causes PUBACK 0x80 (3.x: a disconnect). *In doubt* causes a disconnect. |
//! | 7 | `crates/core/session/src/publish/ack_window.rs` `on_complete`, `send_completed` | log thread | The PUBACKs enter the publisher's outbox in packet order, and are written as in step 11. | |
//! | 8 | `crates/core/routing/src/dispatcher/task.rs` `run`, `route_batches`, `route_batch`; `crates/core/routing/src/matching/parallel.rs` `match_batch`; `crates/core/routing/src/matching/matcher.rs` `match_messages`, `add_matches`, `route` | dispatcher | The dispatcher reads the batch from the log and finds the recipients of each message. | A message without recipients is counted as `No subscribers`. |
//! | 9 | `crates/core/routing/src/output/local.rs` `deliver`, `enqueue`; `crates/core/routing/src/output/store.rs` `append`, `offer_stored`, `offer_stored_in_order`; `crates/storage/storage-embedded/src/stores/durable_queues.rs` `append` | dispatcher | It stores a copy in the subscriber's queue, then offers the copy to the outbox. | If the session has ended, the copy is counted as `Session ended`. |
//! | 10 | `crates/core/delivery/src/queue_delivery.rs` `offer_queued`, `send_if_possible`; `crates/core/delivery/src/encoder.rs` `publish` | dispatcher | It encodes the PUBLISH into the outbox if the copy is next in the queue, its packet ID is reserved, and the client can take it. | The copy stays in the queue, and the writer task sends it later. |
//! | 11 | `crates/core/delivery/src/outbox.rs` `flush`; `crates/core/delivery/src/write_state.rs` `write_now` | dispatcher | On plain TCP, it immediately writes as much as the socket accepts. | The writer task writes the rest, and all data on other transports (`write_all` in `crates/core/delivery/src/writer.rs`). |
//! | 12 | `crates/core/delivery/src/client_acks.rs` `acknowledge`; `crates/storage/storage-embedded/src/stores/durable_queues.rs` `ack` | subscriber's session task | The subscriber's PUBACK removes the copy from the queue and frees credit. | Without a PUBACK, Sluice resends the message with DUP after the next CONNECT. |
//!
//! Steps 5 and 8 use the log through the traits `PublishLog` and `LogConsumer`. In the embedded
//! engine, `publish_log.rs` submits the batch to the log thread. Once it is stored, `applier.rs`
//! puts it into the dispatcher's buffer (`consumer_buffer.rs`).
//!
//! After every batch, the dispatcher commits its position, although shared subscriptions can
//! postpone this (docs/decisions/010). The embedded engine stores the commit at the next
//! checkpoint. After a crash, the dispatcher replays the log from the stored position, and queues
//! ignore messages that they already contain.
//!
//! Some steps vary:
//!
//! * For QoS 0, or a session that ends with its connection, no durable queue is involved. Step 9
//!   calls `offer_unqueued`, which passes the copy straight to the outbox.
//! * In a cluster, `crates/cluster/cluster-routing` and `crates/cluster/cluster-queues` replace steps 6, 8 and 9.
//! * On a single node under steady load, steps 2 to 5 and 12 of plain TCP connections run on the
//!   log thread (docs/decisions/031).
//! * With many publishers or subscribers, steps 8 to 11 run on several threads
//!   (docs/decisions/027).

mod addressed;
mod assembly;
mod cluster;
mod config;
mod dedup;
mod delayed;
mod dispatcher;
mod groups;
mod live_messages;
mod matching;
mod moves;
mod output;
mod parallel;
mod progress;
mod rate_limits;
mod replay;
mod retained;
mod subscriptions;
mod unlogged;

pub use assembly::{LocalRouting, Router, Routing};
pub use cluster::{ClusterRouting, DecodeSession, RetainedReplay, SessionRoute};
pub use config::Config;
pub use dedup::deduplicator::Deduplicator;
pub use dedup::retained::duplicate_replaces;
pub use delayed::table::{DelayedMessage, DelayedMessages, DelayedReservation};
pub use delayed::topic::split_delayed;
pub use dispatcher::task::Dispatcher;
pub use groups::backlogs::GroupBacklogs;
pub use groups::quota::{GroupQuota, GroupReservation};
pub use live_messages::{LiveMessage, LiveMessages, LiveSubscription};
pub use matching::copies::can_share_copy;
pub use moves::redelivery::{GroupRedelivery, MemberQueue, ReturnedCopies};
pub use progress::Progress;
pub use rate_limits::{OnShortage, RateLimits};
pub use retained::RetainedTable;
pub use sluice_topic_index::RetainedCursor;
pub use subscriptions::client_patterns::ClientPatterns;
pub use subscriptions::ended::EndedSubscription;
pub use subscriptions::index::{Recipients, SubscriptionIndex};
pub use subscriptions::notes::{Note, rewrite_bytes};
pub use subscriptions::queue_owners::QueueOwners;
pub use subscriptions::row::SubscriptionRow;
pub use subscriptions::samples::{FEW_RECIPIENTS, Sample, Samples};
pub use subscriptions::shared_group::{Group, Policy};
pub use subscriptions::shares::{SharedSubscription, SharedSubscriptions};
pub use subscriptions::table::{SubscriptionEntry, Subscriptions, subscription_bytes};
pub use unlogged::UnloggedSender;

#[cfg(test)]
mod test_support;
