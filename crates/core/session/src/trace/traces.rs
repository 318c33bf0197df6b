//! All traces on this node. Each ends when its reader stops to renew its lease.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sluice_mqtt::ProtocolVersion;
use sluice_telemetry::task;
use tokio::time::{Instant, sleep_until};

use super::buffer::TraceBuffer;
use super::tap::Tap;

/// Several times as long as a reader waits for a silent node.
const LEASE: Duration = Duration::from_secs(30);

/// Every trace runs on all nodes, so these limits apply to a whole cluster.
const MAX_TRACES: usize = 24;
const MAX_OF_ALL_TENANTS: usize = 16;
const MAX_OF_ONE_TENANT: usize = 4;

/// What a trace is about.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Subject {
    /// The global ID.
    pub(crate) client_id: String,
    /// The tenant of the reader.
    pub(crate) tenant: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TooManyTraces {
    #[error("this tenant already runs {MAX_OF_ONE_TENANT} traces; stop one of them")]
    OfTenant,
    #[error("the broker runs too many traces; try again when one of them has ended")]
    InTotal,
}

struct Trace {
    subject: Subject,
    buffer: Arc<TraceBuffer>,
    lease_end: Instant,
}

pub(crate) struct Traces {
    node: Arc<str>,
    traces: Mutex<BTreeMap<u64, Trace>>,
    /// Whether `traces` has any, so that a handshake needs no lock.
    is_active: AtomicBool,
    taps: AtomicU64,
}

impl Traces {
    pub(crate) fn new(node: &Arc<str>) -> Arc<Self> {
        Arc::new(Self {
            node: Arc::clone(node),
            traces: Mutex::default(),
            is_active: AtomicBool::new(false),
            taps: AtomicU64::new(0),
        })
    }

    pub(crate) fn node(&self) -> &str {
        &self.node
    }

    pub(crate) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Acquire)
    }

    /// `version` is `None` before CONNECT. Such a tap holds its records until [`Self::identify`].
    pub(crate) fn tap(&self, peer: &impl Display, version: Option<ProtocolVersion>) -> Arc<Tap> {
        let origin = format!("from {peer} to node {}", self.node);
        Arc::new(Tap::new(self.taps.fetch_add(1, Ordering::Relaxed), origin, version))
    }

    /// Connects the tap of a handshake to the traces whose global client ID `is_client` accepts.
    /// Returns whether there are any.
    pub(crate) fn identify(&self, tap: &Tap, is_client: impl Fn(&str) -> bool) -> bool {
        let of_client =
            |trace: &Trace| is_client(&trace.subject.client_id).then(|| Arc::clone(&trace.buffer));
        let buffers: Vec<_> = self.traces.lock().values().filter_map(of_client).collect();
        tap.release(&buffers)
    }

    /// Renews the lease of a trace, or starts it at `position`. Also returns whether it is new.
    pub(crate) fn renew(
        self: &Arc<Self>,
        id: u64,
        subject: &Subject,
        position: u64,
    ) -> Result<(Arc<TraceBuffer>, bool), TooManyTraces> {
        let lease_end = Instant::now() + LEASE;
        let mut traces = self.traces.lock();
        if let Some(trace) = traces.get_mut(&id) {
            trace.lease_end = lease_end;
            return Ok((Arc::clone(&trace.buffer), false));
        }
        let tenants = || traces.values().filter_map(|trace| trace.subject.tenant.as_ref());
        if tenants().filter(|it| Some(*it) == subject.tenant.as_ref()).count() >= MAX_OF_ONE_TENANT
        {
            return Err(TooManyTraces::OfTenant);
        }
        let tenants_are_full = subject.tenant.is_some() && tenants().count() >= MAX_OF_ALL_TENANTS;
        if tenants_are_full || traces.len() >= MAX_TRACES {
            return Err(TooManyTraces::InTotal);
        }
        let buffer = Arc::new(TraceBuffer::starting_at(position));
        let trace = Trace { subject: subject.clone(), buffer: Arc::clone(&buffer), lease_end };
        traces.insert(id, trace);
        self.is_active.store(true, Ordering::Release);
        task::spawn("trace lease", Arc::clone(self).expire(id));
        Ok((buffer, true))
    }

    async fn expire(self: Arc<Self>, id: u64) {
        let lease_end = || self.traces.lock().get(&id).map(|trace| trace.lease_end);
        while let Some(end) = lease_end().filter(|end| *end > Instant::now()) {
            sleep_until(end).await;
        }
        self.stop(id);
    }

    pub(crate) fn stop(&self, id: u64) {
        let mut traces = self.traces.lock();
        traces.remove(&id);
        self.is_active.store(!traces.is_empty(), Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_trace_ends_when_its_reader_is_gone() {
        let traces = Traces::new(&Arc::from("a"));
        let subject = Subject { client_id: "pump".into(), tenant: None };
        for is_first in [true, false, false] {
            assert_eq!(traces.renew(1, &subject, 0).map(|(_, is_new)| is_new), Ok(is_first));
            tokio::time::sleep(LEASE * 2 / 3).await;
        }
        tokio::time::sleep(LEASE).await;
        assert!(!traces.is_active());
    }
}
