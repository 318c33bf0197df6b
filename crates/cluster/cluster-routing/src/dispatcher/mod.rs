//! The worker of a publish partition, or of the retained log.
//!
//! ```text
//! task ─▶ rules ─▶ round ─▶ output ─▶ completion ─▶ forwards, reports, checkpoints
//! ```
//!
//! `task` reads the log. `rules` decides what each record means, and collects the copies in a
//! `round`. `output` writes them, as fast as the `window` allows. `completion` does everything that
//! must wait until they are stored, while the next round is being matched. The receipts in
//! `held` also wait until the copies are processed.

mod completion;
mod context;
mod held;
mod limits;
mod output;
mod reports;
mod round;
mod rules;
mod state;
mod task;
mod window;

pub(crate) use context::Context;
pub use state::DispatcherState;
pub(crate) use task::work;
