//! The current state of an integration, and its counters since this node began to run it.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sluice_integrations::{CrossedValues, Lag, OldValues};
use sluice_mqtt::TopicFilter;
use sluice_session::IntegrationQueue;
use sluice_storage::{Incarnation, IntegrationProgress, IntegrationQueues, RetentionLimits};
use sluice_telemetry::{clock, running_time};

use super::handover::Handover;
use super::settings::IntegrationSettings;
use super::spared::SparedMessages;
use super::trend::{BacklogTrend, Sample};

/// A running integration *keeps up* if its lag is below `batch.maxWaitMs` plus this time, and its
/// backlog is below [`NORMAL_LIMIT_PERCENT`] of the retention limits. Such a short backlog
/// fluctuates, so its trend is meaningless.
const NORMAL_LAG_MS: u64 = 5000;
/// An integration that keeps up uses less than this share of its retention limits.
const NORMAL_LIMIT_PERCENT: u64 = 50;
/// After more rejections than this without an accepted message, the target counts as failing.
pub(super) const MAX_REJECTIONS_IN_A_ROW: usize = 10;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum IntegrationState {
    Running,
    Paused,
    /// Sending or receiving has failed, and will be retried. Unsent messages stay in the queue.
    Retrying {
        error: String,
        /// When the next attempt begins, as Unix time in milliseconds.
        next_ms: u64,
    },
    /// The integration cannot run, for example because of an invalid setting. It is restarted
    /// automatically.
    Failed {
        error: String,
    },
}

/// Why an integration receives no messages from its target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReceiveFailure {
    pub error: String,
    /// When the first of the consecutive failures happened, as Unix time in milliseconds.
    pub since_ms: u64,
    /// When the next attempt begins.
    pub next_ms: u64,
}

/// Shared by the tasks of one integration and the REST API.
#[derive(Debug, Default)]
pub(super) struct SharedStatus {
    /// `None` until the integration has started.
    state: Mutex<Option<IntegrationState>>,
    /// Separate from `state`, because sending can succeed while receiving fails.
    receive_failure: Mutex<Option<ReceiveFailure>>,
    /// Shown instead of `Running` while a bridge cannot connect, even if no message waits.
    connect_failure: Mutex<Option<IntegrationState>>,
    /// Lets the worker retry at once.
    pub(super) has_connected: tokio::sync::Notify,
    notices: Mutex<Vec<String>>,
    /// What has crossed a bridge with these settings.
    crossed_values: Mutex<(Value, Arc<CrossedValues>)>,
    pub(super) sent: AtomicU64,
    /// Messages that were deliberately not sent, for example because of the `condition` setting.
    pub(super) skipped: AtomicU64,
    pub(super) rejected: AtomicU64,
    /// Dead letters that the limits have removed.
    pub(super) discarded: AtomicU64,
    rejections_in_a_row: AtomicUsize,
    /// Messages that a bridge or a source has received and stored.
    pub(super) received: AtomicU64,
    /// Failed requests for which a retry was scheduled.
    pub(super) retries: AtomicU64,
    /// When the broker received the oldest unsent message, or 0 if there is none.
    oldest_ms: AtomicU64,
    lag_messages: AtomicU64,
    /// The records of a source that were lost, and that it has left behind.
    passed_records: AtomicU64,
    /// The worker's position, and the number of later messages that are completed.
    completed_early: Mutex<(u64, u64)>,
    /// The queue that `completed_early`, `handover` and `spared` refer to.
    incarnation: Mutex<Incarnation>,
    /// Empty while a worker runs.
    pub(super) handover: Mutex<Handover>,
    pub(super) spared: Mutex<SparedMessages>,
    /// The highest number of lost messages so far, because a metric's counter must never fall.
    peak_lost: AtomicU64,
    /// The state of the queue when its retention limits were last applied.
    progress: Mutex<IntegrationProgress>,
    trend: Mutex<BacklogTrend>,
    /// The topic filters that were in effect when the samples in `trend` were taken.
    trend_filters: Mutex<Vec<TopicFilter>>,
}

/// A snapshot of the status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StatusView {
    pub state: IntegrationState,
    pub receive_failure: Option<ReceiveFailure>,
    /// What the operator should know, although no message is held up.
    #[serde(default)]
    pub notices: Vec<String>,
    pub sent: u64,
    pub skipped: u64,
    pub rejected: u64,
    /// Dead letters that the limits have removed. They count in both `rejected` and `lost`.
    #[serde(default)]
    pub discarded: u64,
    /// Whether messages are held because the target has rejected all recent ones.
    #[serde(default)]
    pub is_rejecting: bool,
    #[serde(default)]
    pub received: u64,
    pub retries: u64,
    /// Messages that were dropped unsent because of the limits of the queue or the dead letters.
    pub lost: u64,
    /// Messages that have not been sent yet.
    pub lag_messages: u64,
    /// The age of the oldest unsent message.
    pub lag_ms: u64,
    /// The size or the age of the unsent messages as a percentage of the queue's retention limit,
    /// whichever percentage is higher.
    pub limit_used_percent: u64,
    /// The estimated time until the retention limits drop unsent messages, or `None` if no loss is
    /// expected.
    pub time_until_loss_ms: Option<u64>,
}

impl SharedStatus {
    pub(super) fn set_state(&self, state: IntegrationState) {
        *self.state.lock() = Some(state);
    }

    /// Changes the state from `Retrying` back to `Running`.
    pub(super) fn clear_send_failure(&self) {
        let mut state = self.state.lock();
        if let Some(IntegrationState::Retrying { .. }) = *state {
            *state = Some(IntegrationState::Running);
        }
    }

    /// Returns the new value of [`Self::is_rejecting`].
    pub(super) fn add_rejections(&self, count: usize) -> bool {
        let before = self.rejections_in_a_row.fetch_add(count, Ordering::Relaxed);
        before.saturating_add(count) > MAX_REJECTIONS_IN_A_ROW
    }

    pub(super) fn reset_rejections(&self) {
        self.rejections_in_a_row.store(0, Ordering::Relaxed);
    }

    /// Whether the target seems to reject everything.
    pub(super) fn is_rejecting(&self) -> bool {
        self.rejections_in_a_row.load(Ordering::Relaxed) > MAX_REJECTIONS_IN_A_ROW
    }

    pub(super) fn set_completed_early(&self, position: u64, count: u64) {
        *self.completed_early.lock() = (position, count);
    }

    /// Call this before the position moves back.
    pub(super) fn forget_position(&self) {
        self.set_completed_early(0, 0);
        *self.handover.lock() = Handover::default();
        self.spared.lock().restart();
    }

    /// The queue of another incarnation uses the same sequence numbers for other messages.
    pub(super) fn set_incarnation(&self, incarnation: Incarnation) {
        let previous = std::mem::replace(&mut *self.incarnation.lock(), incarnation);
        if previous != incarnation {
            self.forget_position();
        }
    }

    pub(super) fn receiving_failed(&self, error: String, next_ms: u64) {
        let mut failure = self.receive_failure.lock();
        let since_ms = failure.as_ref().map_or_else(clock::wall_ms, |first| first.since_ms);
        *failure = Some(ReceiveFailure { error, since_ms, next_ms });
    }

    pub(super) fn set_connect_failure(&self, failure: Option<IntegrationState>) {
        *self.connect_failure.lock() = failure;
    }

    pub(super) fn clear_receive_failure(&self) {
        *self.receive_failure.lock() = None;
    }

    /// Records when the oldest waiting message was received, or `None` if no message is waiting.
    pub(super) fn set_oldest(&self, received_ms: Option<u64>) {
        self.oldest_ms.store(received_ms.unwrap_or(0), Ordering::Relaxed);
    }

    /// When the oldest waiting message was received, or 0 if that is not known yet.
    pub(super) fn oldest_unsent_ms(&self) -> Option<u64> {
        let has_backlog = self.lag_messages.load(Ordering::Relaxed) > 0;
        has_backlog.then(|| self.oldest_ms.load(Ordering::Relaxed))
    }

    /// A source that runs may have read a deleted record already, so that record still waits.
    pub(super) fn set_source_lag(&self, lag: &Lag, is_running: bool) {
        let (waiting, lost) = if is_running { (lag.deleted, 0) } else { (0, lag.deleted) };
        self.lag_messages.store(lag.waiting + waiting, Ordering::Relaxed);
        let passed = self.passed_records.fetch_add(lag.lost, Ordering::Relaxed) + lag.lost;
        let mut progress = self.progress.lock();
        progress.lost = progress.lost.max(passed + lost);
    }

    /// With other settings, a bridge can have missed messages, or must publish them differently.
    pub(super) fn set_target_settings(&self, settings: &Value, stored: OldValues) {
        let mut crossed = self.crossed_values.lock();
        if crossed.0 != *settings {
            *crossed = (settings.clone(), Arc::new(CrossedValues::new(stored)));
        }
    }

    pub(super) fn crossed_values(&self) -> Arc<CrossedValues> {
        Arc::clone(&self.crossed_values.lock().1)
    }

    pub(super) fn set_notices(&self, notices: Vec<String>) {
        *self.notices.lock() = notices;
    }

    pub(super) fn set_progress(&self, progress: IntegrationProgress) {
        *self.progress.lock() = progress;
    }

    /// The retention limits have removed the messages below this sequence number.
    pub(super) fn first_seq(&self) -> u64 {
        self.progress.lock().first_seq
    }

    pub(super) fn peak_lost(&self, lost: u64) -> u64 {
        self.peak_lost.fetch_max(lost, Ordering::Relaxed).max(lost)
    }

    /// Updates the numbers of unsent and lost messages. `seqs` runs from the integration's position
    /// to the end of its queue.
    pub(super) fn set_unsent(
        &self,
        queues: &dyn IntegrationQueues,
        queue: &IntegrationQueue,
        seqs: Range<u64>,
    ) {
        // A worker that cannot send stops reading. So `seqs` may omit new messages, and include old
        // ones that the retention limits have dropped.
        let progress = *self.progress.lock();
        let start = seqs.start.max(progress.position);
        let end = seqs.end.max(progress.next_seq);
        let count_from = |seq: u64| {
            let count = queues.count_from(&queue.key, queue.incarnation, seq);
            count.unwrap_or(end.saturating_sub(seq))
        };
        let (count, total) = (count_from(start), count_from(1));
        let (position, completed) = *self.completed_early.lock();
        let count = if start <= position { count.saturating_sub(completed) } else { count };
        self.lag_messages.store(count, Ordering::Relaxed);
        self.spared.lock().update(total.saturating_sub(count), progress.lost);
    }

    /// Adds the current backlog to the trend.
    pub(super) fn sample_backlog(&self, settings: &IntegrationSettings) {
        let IntegrationProgress { unsent_bytes: bytes, lost, .. } = *self.progress.lock();
        let (messages, age_ms) = self.lag();
        let is_sending = *self.state.lock() == Some(IntegrationState::Running);
        let keeps_up = messages == 0 || (is_sending && is_backlog_normal(settings, bytes, age_ms));
        let sample = Sample { at_ms: clock::steady_ms(), bytes, age_ms, lost, keeps_up };
        self.trend.lock().add(sample);
    }

    pub(super) fn reset_trend(&self) {
        *self.trend.lock() = BacklogTrend::default();
    }

    /// Resets the trend if the filters have changed, because the backlog then grows at a new rate.
    pub(super) fn set_filters(&self, filters: &[TopicFilter]) {
        let previous = std::mem::replace(&mut *self.trend_filters.lock(), filters.to_vec());
        if previous != filters {
            self.reset_trend();
        }
    }

    /// The number of unsent messages, and for how many milliseconds of running time the oldest has waited.
    fn lag(&self) -> (u64, u64) {
        let messages = self.lag_messages.load(Ordering::Relaxed);
        match self.oldest_ms.load(Ordering::Relaxed) {
            oldest_ms if oldest_ms == 0 || messages == 0 => (messages, 0),
            oldest_ms => {
                let since_ms = running_time::counted_since_ms(oldest_ms);
                (messages, clock::steady_ms().saturating_sub(since_ms))
            }
        }
    }

    /// `None` until the integration has started.
    pub(super) fn view(&self, settings: &IntegrationSettings) -> Option<StatusView> {
        let mut state = self.state.lock().clone()?;
        let is_sending = state == IntegrationState::Running;
        let is_rejecting =
            matches!(state, IntegrationState::Retrying { .. }) && self.is_rejecting();
        let is_active = is_sending || matches!(state, IntegrationState::Retrying { .. });
        let receive_failure = match state {
            IntegrationState::Running | IntegrationState::Retrying { .. } => {
                self.receive_failure.lock().clone()
            }
            IntegrationState::Paused | IntegrationState::Failed { .. } => None,
        };
        if let (IntegrationState::Running, Some(failure)) = (&state, &receive_failure) {
            let error = format!("cannot receive messages: {}", failure.error);
            state = IntegrationState::Retrying { error, next_ms: failure.next_ms };
        }
        if state == IntegrationState::Running {
            state = self.connect_failure.lock().clone().unwrap_or(state);
        }
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let progress = *self.progress.lock();
        let discarded = read(&self.discarded);
        let lost = progress.lost.saturating_sub(self.spared.lock().count()) + discarded;
        let (lag_messages, lag_ms) = self.lag();
        let limits = settings.retention;
        // The retention limits do not apply to the records of a source.
        let queued = if settings.is_source { 0 } else { lag_messages };
        let limit_used_percent = match queued {
            0 => 0,
            _ => percent_of_limits(limits, progress.unsent_bytes, lag_ms),
        };
        let keeps_up = is_sending && is_backlog_normal(settings, progress.unsent_bytes, lag_ms);
        let time_until_loss_ms = if queued == 0 || keeps_up {
            None
        } else if is_sending {
            self.trend.lock().time_until_loss_if_sending(limits)
        } else {
            Some(self.trend.lock().time_until_loss_if_stopped(limits, lag_ms))
        };
        Some(StatusView {
            state,
            receive_failure,
            notices: if is_active { self.notices.lock().clone() } else { Vec::new() },
            sent: read(&self.sent),
            skipped: read(&self.skipped),
            rejected: read(&self.rejected),
            discarded,
            is_rejecting,
            received: read(&self.received),
            retries: read(&self.retries),
            lost,
            lag_messages,
            lag_ms,
            limit_used_percent,
            time_until_loss_ms,
        })
    }
}

/// Whether a running integration with a backlog of this size and age keeps up.
fn is_backlog_normal(settings: &IntegrationSettings, bytes: u64, age_ms: u64) -> bool {
    age_ms < settings.batch_wait.as_millis() as u64 + NORMAL_LAG_MS
        && percent_of_limits(settings.retention, bytes, age_ms) < NORMAL_LIMIT_PERCENT
}

fn percent_of_limits(limits: RetentionLimits, bytes: u64, age_ms: u64) -> u64 {
    percent(bytes, limits.max_bytes).max(percent(age_ms, limits.max_age.as_millis() as u64))
}

fn percent(part: u64, whole: u64) -> u64 {
    (u128::from(part) * 100 / u128::from(whole.max(1))) as u64
}
