//! The stages that the output is made of.

use std::sync::Arc;

use super::addressed::AddressedReader;
use super::direct::DirectSender;
use super::limits::OutputLimits;
use super::picks::PickLog;
use super::store::QueueStore;
use crate::moves::returns::Returns;

/// The output decides which copies go through which stage.
pub(crate) struct Stages {
    pub(crate) limits: OutputLimits,
    pub(crate) addressed: AddressedReader,
    pub(crate) sender: Arc<DirectSender>,
    pub(crate) store: Arc<QueueStore>,
    pub(crate) pick_log: PickLog,
    pub(crate) returns: Arc<Returns>,
}
