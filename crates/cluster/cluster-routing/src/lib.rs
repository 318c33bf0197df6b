//! Routes the partitions of a cluster's publish log.
//!
//! ```text
//! session ─▶ publish log ─▶ dispatcher ─────────────────────┬─▶ queue log
//!            (PUBACK)        └▶ retained log ─▶ dispatcher ─┴─▶ downlink ─▶ outbox
//!                                └▶ every node's retained table
//! ```
//!
//! * Each record carries its writer's position in the control log. The highest so far is the log's
//!   *control position*, and a *marker* is a record that only raises it. A dispatcher matches
//!   against the tables at exactly that position (docs/decisions/002).
//! * So every dispatcher of a log writes the same output. Each piece names its *source*, by which
//!   readers skip repeats. A new dispatcher simply starts from the last checkpoint.
//! * Nobody appends a Will. A session's row makes it due, and the dispatcher of the client's
//!   partition routes it when its control position passes that row. Delayed messages and some client
//!   events take the same way.
//! * A *checked* record counts only while its connection is open (docs/decisions/015).
//! * A retained message takes a *detour*: its dispatcher *forwards* it to the retained log
//!   (docs/decisions/022).
//! * A record's *ticket* brings its writer a *receipt* with the number of copies, by which the
//!   admission gate paces publishers. The receipt of a heavy publisher waits until queue owners and
//!   nodes have caught up with its copies. A dispatcher also stays within a *window* of each owner.
//!
//! # Modules
//!
//! Each module uses only those before it. Start with `dispatcher/rules.rs`.
//!
//! | module | contents |
//! |---|---|
//! | `split`, `sources` | lists that fit into a record; the detection of repeats |
//! | `rounds` | work that many callers share |
//! | `codec`, `record`, `notice` | the records of the logs, and of the downlink |
//! | `past` | what the history needs to know about these records |
//! | `resume` | where a reader continues after a saved position |
//! | `milestones` | how far other nodes have processed this node's output |
//! | `tables` | versioned sessions and subscriptions, and matching |
//! | `shortage` | slows down the publishers of queues that wait for memory |
//! | `publish` | appends, checks, markers and tickets |
//! | `retained` | the retained table, as a function of the retained log |
//! | `dispatcher` | the worker of one log |
//! | `outboxes`, `receiver` | this node's end of the downlink |
//! | `replay_order` | keeps retained replays behind live messages |
//! | `live_feed` | the messages that administrators watch |
//! | `router` | [`Router`], which connects all of these |
//!
//! # Tasks
//!
//! | name | job |
//! |---|---|
//! | a worker for each assigned log | runs its dispatcher |
//! | retained reader | applies the retained log to this node's table |
//! | retained expiry | deletes expired retained messages |
//! | retained rows | stores the rows of an import or a restore |
//! | ownership checks | completes checked appends |
//! | outbound quota | charges the copies from the downlink to the throughput quota |
//! | overdue receipts | stops waiting for records that Kafka has lost |
//! | queue memory | notices which queue partitions wait for memory |
//! | live messages | reads all publish partitions while an administrator watches |

mod codec;
mod dispatcher;
mod live_feed;
mod milestones;
mod notice;
mod outboxes;
mod past;
mod publish;
mod receiver;
mod record;
mod replay_order;
mod resume;
mod retained;
mod rounds;
mod router;
mod shortage;
mod sources;
mod split;
mod tables;
#[cfg(test)]
mod tests;

pub use dispatcher::DispatcherState;
pub use past::{DueWill, Outline, Ruling};
pub use record::{check_record, describe_record};
pub use router::Router;
