//! What the dispatchers of one node share.

use std::sync::Arc;

use sluice_cluster_control::Control;
use sluice_cluster_queues::Queues;
use sluice_routing::{RateLimits, Subscriptions};

use crate::milestones::Milestones;
use crate::publish::Requests;
use crate::retained::RetainedLog;
use crate::shortage::Shortage;
use crate::tables::Tables;

pub(crate) struct Context {
    pub(crate) control: Control,
    pub(crate) queues: Queues,
    pub(crate) tables: Arc<Tables>,
    pub(crate) retained: Arc<RetainedLog>,
    pub(crate) milestones: Arc<Milestones>,
    pub(crate) shortage: Shortage,
    pub(crate) requests: Requests,
    pub(crate) limits: Arc<RateLimits>,
    /// Not versioned, so only for the policies of groups and the cost of Wills.
    pub(crate) subscriptions: Arc<Subscriptions>,
}
