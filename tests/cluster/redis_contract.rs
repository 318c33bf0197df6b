//! The contract tests of queues and the token bucket on a real Redis. The publish log is in memory.
//! To simulate a crash, they drop the Redis client without a clean shutdown, and kill Redis.

use std::time::Duration;

use sluice_storage::{BoxFuture, QueueHandles, Stores, Window};
use sluice_storage_cluster::{Redis, RedisSettings};
use sluice_storage_testing::contract::{Backend, Factory, Options, suite};
use sluice_storage_testing::{Memory, MemoryConfig};

use crate::redis_server::RedisServer;

struct OnRedis;

struct RedisBackend {
    server: RedisServer,
    settings: RedisSettings,
    memory: Option<Memory>,
    redis: Option<Redis>,
}

impl RedisBackend {
    async fn reconnect(&mut self) {
        let connected = Redis::connect(self.settings.clone()).await;
        self.redis = Some(connected.expect("connects"));
    }
}

impl Backend for RedisBackend {
    fn stores(&self) -> Stores {
        let stores = self.memory.as_ref().expect("the backend is open").stores();
        let redis = self.redis.as_ref().expect("the backend is open");
        let queues = QueueHandles {
            append: redis.queues(),
            session: redis.queues(),
            inspect: redis.queues(),
            // Redis does not store the queues of integrations.
            integration: stores.queues.integration,
        };
        Stores { queues, quota_bucket: redis.quota_bucket(), ..stores }
    }

    fn crash(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            drop(self.redis.take());
            self.server.kill();
            self.server.run();
            self.memory = self.memory.take().map(Memory::crash);
            self.reconnect().await;
        })
    }

    fn restart(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let redis = self.redis.take().expect("the backend is open");
            redis.stop(Duration::from_secs(15)).await.expect("the pending calls complete");
            self.memory = self.memory.take().map(Memory::restart);
            self.reconnect().await;
        })
    }
}

impl Factory for OnRedis {
    fn make(&self, options: Options) -> BoxFuture<'_, Box<dyn Backend>> {
        Box::pin(async move {
            let server = RedisServer::start();
            let settings = RedisSettings {
                queue_limit: options.queue_limit,
                queue_ttl: Duration::from_millis(options.queue_ttl_ms),
                quota_windows: vec![Window {
                    capacity: options.tokens,
                    period: Duration::from_secs(3600),
                }],
                prefix: "contract:".into(),
                ..server.settings()
            };
            let memory =
                Memory::new(MemoryConfig { seed: options.seed, ..MemoryConfig::default() });
            let mut backend = RedisBackend { server, settings, memory: Some(memory), redis: None };
            backend.reconnect().await;
            Box::new(backend) as Box<dyn Backend>
        })
    }

    fn seeds(&self) -> u64 {
        3
    }
}

suite! { OnRedis;
    messages_sent_before_a_crash_still_get_dup_after_a_second_restart
    a_new_incarnation_empties_the_queue
    the_replay_restores_a_queue_lost_in_a_crash
    each_message_is_added_once
    messages_can_be_acknowledged_in_any_order
    acknowledgements_survive_a_clean_restart
    unsent_messages_are_not_marked_as_duplicates
    calls_with_another_incarnation_have_no_effect
    entries_are_read_in_the_order_of_their_sequence_numbers
    messages_without_an_expiry_get_the_configured_one
    pubrecs_and_packet_ids_survive_a_crash
    opened_and_removed_queues_survive_crashes
    the_oldest_messages_are_dropped_above_the_limit
    the_summary_reports_size_and_age
    pages_respect_their_limits
    queues_survive_random_crashes
    messages_in_flight_at_disconnect_are_never_dropped
    messages_marked_as_sent_are_never_dropped
    messages_with_a_pubrec_are_never_dropped
    a_pubrec_marks_its_message_as_received
    a_removed_queue_is_empty
    packet_id_ranges_are_kept_until_acknowledged
    the_token_bucket_is_limited
}
