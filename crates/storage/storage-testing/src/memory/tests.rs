//! Runs the contract tests on the in-memory engine, and tests the injected faults.

use std::time::Duration;

use sluice_storage::{AppendOutcome, BoxFuture, Durability, Stores, Window};

use super::{Faults, Memory, MemoryConfig};
use crate::contract::{AppendOutcomes, Backend, Factory, Options, batch_of};

struct MemoryFactory {
    faults: Faults,
}

struct MemoryBackend {
    memory: Option<Memory>,
}

impl MemoryBackend {
    fn replace_memory(&mut self, replace: impl FnOnce(Memory) -> Memory) {
        self.memory = self.memory.take().map(replace);
    }
}

impl Backend for MemoryBackend {
    fn stores(&self) -> Stores {
        self.memory.as_ref().expect("a backend under test is open").stores()
    }

    fn crash(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async { self.replace_memory(Memory::crash) })
    }

    fn restart(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async { self.replace_memory(Memory::restart) })
    }
}

impl Factory for MemoryFactory {
    fn make(&self, options: Options) -> BoxFuture<'_, Box<dyn Backend>> {
        let faults = self.faults;
        Box::pin(async move {
            let memory = Memory::new(MemoryConfig {
                seed: options.seed,
                queue_limit: options.queue_limit,
                queue_ttl: Duration::from_millis(options.queue_ttl_ms),
                quota_windows: vec![Window {
                    capacity: options.tokens,
                    period: Duration::from_hours(1),
                }],
            });
            memory.set_faults(faults);
            Box::new(MemoryBackend { memory: Some(memory) }) as Box<dyn Backend>
        })
    }
}

mod without_faults {
    use super::{Faults, MemoryFactory};

    crate::contract::suite!(MemoryFactory { faults: Faults::default() });
}

/// The same tests with delayed outcomes, and with crashes that restore older snapshots.
mod with_faults {
    use std::time::Duration;

    use super::{Faults, MemoryFactory};

    crate::contract::suite!(MemoryFactory {
        faults: Faults { delay: Duration::from_micros(300), rollback: true, ..Faults::default() }
    });
}

/// IN-2: with any faults, every append completes exactly once, and the consumer receives everything
/// that was reported as `Stored`, in order.
#[tokio::test(start_paused = true)]
async fn injected_faults_never_report_a_wrong_outcome() {
    let memory = Memory::new(MemoryConfig { seed: 7, ..MemoryConfig::default() });
    let delay = Duration::from_millis(5);
    memory.set_faults(Faults {
        delay,
        not_stored_per_mille: 200,
        in_doubt_per_mille: 200,
        ..Faults::default()
    });
    let (stores, outcomes) = (memory.stores(), std::sync::Arc::new(AppendOutcomes::default()));
    for append_id in 0..300 {
        let batch = batch_of("p", &[&append_id.to_string()], None);
        let callback = std::sync::Arc::<AppendOutcomes>::clone(&outcomes);
        stores.log.append(batch, Durability::Durable, callback, append_id);
    }
    outcomes.outcome(299).await;
    let completed = outcomes.all();
    assert_eq!(
        completed.iter().map(|(append_id, _)| *append_id).collect::<Vec<_>>(),
        (0..300).collect::<Vec<_>>()
    );
    let count =
        |wanted: AppendOutcome| completed.iter().filter(|(_, outcome)| *outcome == wanted).count();
    assert!(count(AppendOutcome::NotStored) > 20);
    assert!(count(AppendOutcome::InDoubt) > 20);
    let (_, mut consumer) = stores.local_log.as_ref().unwrap().consumer(0);
    let mut positions = Vec::new();
    while let Ok(batch) = tokio::time::timeout(delay, consumer.next()).await {
        positions.extend(batch.expect("reads").items.iter().map(|(position, _)| *position));
    }
    for (append_id, outcome) in completed {
        match outcome {
            AppendOutcome::Stored(position) => {
                assert!(positions.contains(&position), "{append_id} is lost")
            }
            AppendOutcome::NotStored | AppendOutcome::InDoubt => {}
        }
    }
    assert!(positions.array_windows().all(|[a, b]| a < b));
}
