//! The cases of the storage contract that concern DEVICE queues. They need the log of a single node
//! only as a source of messages.

use sluice_storage::{BoxFuture, Stores};
use sluice_storage_testing::contract::{self, Backend, Factory, Options};
use sluice_storage_testing::{Memory, MemoryConfig};

use super::harness::{Cluster, Node};

struct InMemory;

struct Running {
    cluster: Cluster,
    node: Node,
    messages: Option<Memory>,
}

impl Factory for InMemory {
    fn make(&self, options: Options) -> BoxFuture<'_, Box<dyn Backend>> {
        Box::pin(async move {
            let mut cluster = Cluster::new(options.seed);
            cluster.settings.limits.messages = options.queue_limit;
            if options.queue_ttl_ms != Options::default().queue_ttl_ms {
                cluster.settings.limits.ttl_ms = options.queue_ttl_ms;
            }
            let node = cluster.owner(&[]).await;
            node.put_session("c", Some("")).await;
            let messages = Some(Memory::new(MemoryConfig::default()));
            Box::new(Running { cluster, node, messages }) as Box<dyn Backend>
        })
    }
}

impl Backend for Running {
    fn stores(&self) -> Stores {
        Stores { queues: self.node.handles.clone(), ..self.messages.as_ref().unwrap().stores() }
    }

    fn crash(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.node.control.abort();
            self.messages = self.messages.take().map(Memory::restart);
            self.node = self.cluster.owner(&[]).await;
        })
    }

    fn restart(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.node.queues.flush().await;
            self.crash().await;
        })
    }
}

macro_rules! cases {
    ($($case:ident)*) => {$(
        #[tokio::test(start_paused = true)]
        async fn $case() {
            contract::$case(&InMemory).await;
        }
    )*};
}

cases! {
    a_new_incarnation_empties_the_queue
    a_pubrec_marks_its_message_as_received
    a_removed_queue_is_empty
    acknowledgements_survive_a_clean_restart
    calls_with_another_incarnation_have_no_effect
    each_message_is_added_once
    messages_can_be_acknowledged_in_any_order
    messages_in_flight_at_disconnect_are_never_dropped
    messages_marked_as_sent_are_never_dropped
    messages_sent_before_a_crash_still_get_dup_after_a_second_restart
    messages_with_a_pubrec_are_never_dropped
    messages_without_an_expiry_get_the_configured_one
    packet_id_ranges_are_kept_until_acknowledged
    pages_respect_their_limits
    pubrecs_and_packet_ids_survive_a_crash
    the_oldest_messages_are_dropped_above_the_limit
    the_summary_reports_size_and_age
    unsent_messages_are_not_marked_as_duplicates
}
