//! Test cases for the guarantees in `sluice_storage::traits`.
//!
//! An engine implements [`Factory`], and `contract::suite!(factory)` generates a test for each
//! case. An engine must pass all cases unchanged. The cases do not know how an engine works.

mod application_cases;
mod harness;
mod log_cases;
mod queue_cases;
mod random;
mod recovery_cases;
mod table_cases;

use sluice_storage::{BoxFuture, Stores};

pub use application_cases::{
    application_queues_are_read_in_order, application_queues_end_with_their_session,
    application_queues_keep_their_send_position, application_queues_survive_restarts,
};
pub use harness::{
    AppendOutcomes, FIRST, Harness, RecordedRows, SECOND, batch_of, device_queue, text,
};
pub use log_cases::{
    a_consumer_continues_after_its_last_commit, a_second_consumer_of_a_partition_panics,
    addressed_copies_are_returned_unchanged, appends_complete_and_are_consumed_in_order,
    cancelling_next_loses_nothing, durable_records_survive_a_crash,
    group_members_chosen_since_the_commit_are_restored, lag_includes_unprocessed_records,
    positions_increase_across_crashes, the_consumer_reaches_the_end_of_the_log,
    uncommitted_messages_are_replayed_with_the_same_identity, unsynced_appends_keep_their_order,
};
pub use queue_cases::{
    a_new_incarnation_empties_the_queue, a_pubrec_marks_its_message_as_received,
    a_removed_queue_is_empty, calls_with_another_incarnation_have_no_effect,
    each_message_is_added_once, entries_are_read_in_the_order_of_their_sequence_numbers,
    messages_can_be_acknowledged_in_any_order, messages_in_flight_at_disconnect_are_never_dropped,
    messages_marked_as_sent_are_never_dropped, messages_with_a_pubrec_are_never_dropped,
    messages_without_an_expiry_get_the_configured_one, moved_messages_leave_their_queue,
    packet_id_ranges_are_kept_until_acknowledged, pages_respect_their_limits,
    the_oldest_messages_are_dropped_above_the_limit, the_summary_reports_size_and_age,
    the_token_bucket_is_limited, unsent_messages_are_not_marked_as_duplicates,
};
pub use random::queues_survive_random_crashes;
pub use recovery_cases::{
    acknowledgements_survive_a_clean_restart, commit_and_state_match_after_a_crash,
    messages_sent_before_a_crash_still_get_dup_after_a_second_restart,
    opened_and_removed_queues_survive_crashes, pubrecs_and_packet_ids_survive_a_crash,
    the_replay_restores_a_queue_lost_in_a_crash,
};
pub use table_cases::{
    a_put_is_applied_before_it_completes, load_returns_the_newest_row_of_each_key,
    retained_rows_wait_for_the_consumer, row_positions_increase_across_restarts,
    rows_of_one_put_are_applied_together, subscriptions_are_loaded_as_of_the_last_commit,
    unsynced_and_durable_rows_of_a_key_keep_their_order,
};

/// An engine under test. Dropping it closes it.
pub trait Backend: Send {
    fn stores(&self) -> Stores;

    /// Simulates a power failure, and opens the engine again.
    fn crash(&mut self) -> BoxFuture<'_, ()>;

    /// Shuts the engine down cleanly, and opens it again.
    fn restart(&mut self) -> BoxFuture<'_, ()>;
}

/// Settings for one test case.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Maximum number of unsent messages in a DEVICE queue (DEV-5).
    pub queue_limit: u64,
    /// Time to live of queued messages (DEV-6).
    pub queue_ttl_ms: u64,
    /// Capacity of the token bucket, which is refilled over an hour.
    pub tokens: u64,
    /// Seed for the random decisions of an engine.
    pub seed: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self { queue_limit: 10_000, queue_ttl_ms: 7 * 24 * 60 * 60 * 1000, tokens: 100, seed: 1 }
    }
}

/// Creates the engines on which the cases run.
pub trait Factory: Send + Sync {
    /// Creates a new, empty engine.
    fn make(&self, options: Options) -> BoxFuture<'_, Box<dyn Backend>>;

    /// The number of seeds for the random test case. Use fewer if opening the engine is slow.
    fn seeds(&self) -> u64 {
        8
    }
}

/// Generates one Tokio test for each case. The argument is an expression that creates a `Factory`.
#[macro_export]
macro_rules! storage_contract {
    ($factory:expr) => {
        $crate::contract::suite! { $factory;
            cancelling_next_loses_nothing
            a_consumer_continues_after_its_last_commit
            messages_sent_before_a_crash_still_get_dup_after_a_second_restart
            a_new_incarnation_empties_the_queue
            a_put_is_applied_before_it_completes
            the_replay_restores_a_queue_lost_in_a_crash
            a_second_consumer_of_a_partition_panics
            each_message_is_added_once
            messages_can_be_acknowledged_in_any_order
            acknowledgements_survive_a_clean_restart
            unsent_messages_are_not_marked_as_duplicates
            appends_complete_and_are_consumed_in_order
            calls_with_another_incarnation_have_no_effect
            commit_and_state_match_after_a_crash
            group_members_chosen_since_the_commit_are_restored
            addressed_copies_are_returned_unchanged
            durable_records_survive_a_crash
            entries_are_read_in_the_order_of_their_sequence_numbers
            messages_without_an_expiry_get_the_configured_one
            lag_includes_unprocessed_records
            load_returns_the_newest_row_of_each_key
            application_queues_end_with_their_session
            application_queues_keep_their_send_position
            application_queues_survive_restarts
            application_queues_are_read_in_order
            pubrecs_and_packet_ids_survive_a_crash
            opened_and_removed_queues_survive_crashes
            the_oldest_messages_are_dropped_above_the_limit
            the_summary_reports_size_and_age
            pages_respect_their_limits
            positions_increase_across_crashes
            queues_survive_random_crashes
            messages_in_flight_at_disconnect_are_never_dropped
            messages_marked_as_sent_are_never_dropped
            messages_with_a_pubrec_are_never_dropped
            a_pubrec_marks_its_message_as_received
            unsynced_and_durable_rows_of_a_key_keep_their_order
            unsynced_appends_keep_their_order
            a_removed_queue_is_empty
            packet_id_ranges_are_kept_until_acknowledged
            retained_rows_wait_for_the_consumer
            row_positions_increase_across_restarts
            rows_of_one_put_are_applied_together
            subscriptions_are_loaded_as_of_the_last_commit
            the_token_bucket_is_limited
            the_consumer_reaches_the_end_of_the_log
            moved_messages_leave_their_queue
            uncommitted_messages_are_replayed_with_the_same_identity
        }
    };
    ($factory:expr; $($case:ident)*) => {$(
        #[tokio::test]
        async fn $case() {
            let factory = $factory;
            $crate::contract::$case(&factory).await;
        }
    )*};
}

pub use storage_contract as suite;
