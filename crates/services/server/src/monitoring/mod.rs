//! The current state and the recent load of all nodes, for operators.
//!
//! Every five seconds, each node writes a report about itself, exchanges it with the other nodes of
//! the cluster, and adds the cluster-wide totals to its time series. Any node can therefore show
//! the whole cluster. In the same cycle, each node checks whether an administrator wants it to
//! drain, that is, to disconnect its clients gradually.
//!
//! # Tasks
//!
//! | name | number | job |
//! |---|---|---|
//! | monitoring | 1 | every 5 s, exchanges reports with other nodes and adds a sample to each time series |
//! | system topics | 1 if enabled | periodically publishes broker statistics under `$SYS` |
//! | archive | 1 | stores the time series and the statistics of dropped messages |

mod archive;
mod broker_state;
mod drop_file;
mod drop_stats;
mod listeners;
mod nodes;
mod packet_load;
mod report;
mod series;
mod tenant_rates;

pub use archive::{Archive, DropStore, RunningArchive};
pub use broker_state::publish_state;
pub use drop_file::DropFile;
pub use listeners::ListenerReport;
pub use nodes::Monitoring;
pub(crate) use report::Departure;
pub use report::{Load, NodeReport, Problem, SlowSubscriber};
pub use series::{Measure, TimeSeries};
