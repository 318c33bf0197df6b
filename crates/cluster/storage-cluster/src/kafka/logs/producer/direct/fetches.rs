//! Sends fetch requests for a repair, which needs the undecoded batches.

use std::collections::BTreeMap;
use std::sync::mpsc::{SyncSender, sync_channel};

use kafka_protocol::messages::{FetchRequest, FetchResponse};
use sluice_storage::StorageError;

use super::config::{Address, Config, Unsupported};
use super::connection::{Connection, Failure};
use crate::kafka::settings::KafkaSettings;
use crate::kafka::threads::spawn_thread;

/// Above a batch with the largest MQTT packet.
const MAX_ANSWER_BYTES: usize = 1 << 30;

type Call = (Address, FetchRequest, SyncSender<Result<FetchResponse, Failure>>);

/// The handle of a thread, which sends one request at a time and ends with the handle.
pub(in crate::kafka) struct DirectFetches(SyncSender<Call>);

impl DirectFetches {
    pub(in crate::kafka) fn start(settings: &KafkaSettings) -> Result<Self, StorageError> {
        let config = Config::new(settings, &[]).map_err(|Unsupported(text)| unsupported(&text))?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| StorageError::Unavailable(error.to_string()))?;
        let (sender, calls) = sync_channel::<Call>(0);
        spawn_thread("kafka fetches", move || {
            let mut idle = BTreeMap::<Address, Connection<'_>>::new();
            for (broker, request, reply) in calls {
                let answer = runtime.block_on(async {
                    let mut connection = match idle.remove(&broker) {
                        Some(connection) if !connection.has_expired() => connection,
                        Some(_) | None => Connection::open(&broker, &config).await?,
                    };
                    connection.max_answer_bytes = MAX_ANSWER_BYTES;
                    // Later versions name topics by ID.
                    let answer = connection.call(&request, 4..=12).await?;
                    idle.insert(broker, connection);
                    Ok(answer)
                });
                reply.send(answer).ok();
            }
        })?;
        Ok(Self(sender))
    }

    /// Blocks.
    pub(in crate::kafka) fn call(
        &self,
        host: &str,
        port: u16,
        request: FetchRequest,
    ) -> Result<FetchResponse, StorageError> {
        let (reply, answer) = sync_channel(1);
        // After a failure, `recv` fails too.
        self.0.send((Address::new(host, port), request, reply)).ok();
        answer.recv().map_err(Failure::broken).flatten().map_err(|failure| match failure {
            Failure::Broken(text) => StorageError::Unavailable(text),
            Failure::Rejected(text) => StorageError::Rejected(text),
            Failure::Unsupported(text) => unsupported(&text),
        })
    }
}

fn unsupported(reason: &str) -> StorageError {
    StorageError::Rejected(format!(
        "a repair supports only the Kafka client settings that docs/cluster.md lists: {reason}"
    ))
}
