//! Past messages of a cluster, and what became of them.
//!
//! The history is no second copy: the cluster only deletes its logs later. Any node answers alone,
//! from Kafka, so a crash loses nothing but the last page of a journal. The history topic has what
//! the other logs cannot show:
//!
//! | partition | writer | contents |
//! |---|---|---|
//! | bookmarks | every node | a time, a size, and a place in every log |
//! | row changes | the table writer | each change of a session or subscription, with the old row |
//! | journal | every node | what connections have dropped; snapshots of the messages that were spared for tenants |
//! | rulings, one per publish partition | its dispatcher | Wills, duplicates and late messages |
//!
//! Each module uses only those above it:
//!
//! | module | contents |
//! |---|---|
//! | `meter`, `scan` | count new records, and read old ones |
//! | `blob`, `snapshot` | the stored form of spared messages |
//! | `bookmark`, `index` | the places at which reading can start |
//! | `frontier` | how far the publish log is routed |
//! | `pages` | the accepted messages of one partition |
//! | `selection`, `sparing` | keep each tenant's share when the size limit deletes records |
//! | `retention` | applies the limits for age and size |
//! | `messages` | the accepted messages of all partitions |
//! | `journal` | stores and reads the pages of the journal |
//! | `origin`, `rows` | where a message was matched, and the tables at that moment |
//! | `fates` | follows its copies through the queue log |
//! | `handle` | [`ClusterHistory`] |
//!
//! | task | per node | job |
//! |---|---|---|
//! | bookmarks, journal | 1 each | write these |
//! | history follower | 1 | reads all publish partitions while a replay waits for messages |
//! | history keeper | 1 per deletion, on one node | decides what to keep |
//! | history | 1 per request | answers it |

mod blob;
mod bookmark;
mod fates;
mod frontier;
mod handle;
mod index;
mod journal;
mod messages;
mod meter;
mod origin;
mod pages;
mod retention;
mod rows;
mod scan;
mod selection;
mod snapshot;
mod sparing;

pub use handle::ClusterHistory;
pub use meter::MeteredLogs;
