//! Reports connections that are closed before their session starts.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_session::{PeerInfo, Sessions};
use sluice_telemetry::{RejectReason, Throttle, metrics};

use crate::tls;

const LOG_PERIOD: Duration = Duration::from_secs(10);

/// One for each of the few causes, so that a port scanner does not hide a device's failure.
static THROTTLES: Mutex<BTreeMap<String, Throttle>> = Mutex::new(BTreeMap::new());

pub(crate) struct Rejected {
    reason: RejectReason,
    error: Option<io::Error>,
}

impl From<RejectReason> for Rejected {
    fn from(reason: RejectReason) -> Self {
        Self { reason, error: None }
    }
}

impl Rejected {
    /// Replaces `reason` with [`RejectReason::Closed`] if the error means that the client has
    /// closed the connection.
    pub(crate) fn new(reason: RejectReason, error: io::Error) -> Self {
        let reason = match error.kind() {
            io::ErrorKind::UnexpectedEof
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::BrokenPipe => RejectReason::Closed,
            _ => reason,
        };
        Self { reason, error: Some(error) }
    }

    pub(crate) fn report(&self, peer: &PeerInfo, sessions: &Sessions) {
        metrics::CONNECTION_REFUSED.inc();
        peer.listener.kind().connection_rejected(self.reason);
        let cause = self.error.as_ref().and_then(tls::failure_cause);
        if let Some(cause) = &cause {
            sessions.record_tls_failure(peer.address.map(|address| address.ip()), cause);
        }
        let reason = self.reason.text();
        // The error of the library adds details, such as the name of an alert.
        let error = self.error.as_ref().map(|error| match (&cause, error.to_string()) {
            (Some(cause), detail) if *cause != detail => format!("{cause} ({detail})"),
            (_, detail) => detail,
        });
        let error = error.as_ref().map(tracing::field::display);
        tracing::debug!(%peer, reason, error, "connection rejected before CONNECT");
        // These usually mean that the configuration of the broker, a proxy or a client is wrong.
        // A web page cannot read the status of a refused upgrade, so only the log can tell.
        let is_too_large =
            self.error.as_ref().is_some_and(|error| error.kind() == io::ErrorKind::FileTooLarge);
        let is_setup_error = cause.is_some() || is_too_large || self.reason == RejectReason::Proxy;
        if is_setup_error && let Some(suppressed) = may_log(cause.unwrap_or_else(|| reason.into()))
        {
            tracing::info!(%peer, reason, error, suppressed, "connection rejected before CONNECT");
        }
    }
}

fn may_log(cause: String) -> Option<u64> {
    THROTTLES.lock().entry(cause).or_insert(Throttle::every(LOG_PERIOD)).ready()
}
