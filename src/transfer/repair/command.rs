//! The steps of a cluster's repair. They run on the main thread, which may block.

use std::convert::Infallible;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use sluice_cluster::Cluster;
use sluice_cluster_control::salvage::state_to_replay;
use sluice_cluster_queues::Salvage;
use sluice_cluster_services::{Layout, LogId, Services, Topic};
use sluice_encryption::{Encryption, ScratchFile};
use sluice_storage::StorageError;
use sluice_storage_cluster::kafka::DamagedKafka;
use sluice_storage_cluster::{ApplicationLogs, Redis};
use sluice_storage_embedded::ClusterBackupWriter;
use tokio::runtime::{Handle, Runtime};

use super::checks::CHECKS;
use super::logs::{PrivateLogs, Scratch};
use super::read_only::{ReadOnlyCache, ReadOnlyTables};
use super::report::Report;
use crate::broker::{ClusterServices, cluster_settings, kafka_settings, new_run, open_cluster};
use crate::config::Config;
use crate::error::BoxError;
use crate::transfer::backup_file::{STDIO, file_error, other_error, write_whole};
use crate::transfer::cluster_format::{encode_message, encode_queue};
use crate::transfer::cluster_tables::write_tables;

const NODE_NAME: &str = "sluice-repair";
/// How often the command looks for the heartbeats of a node.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);
const NEXT_STEP: &str = "The backup is complete, and Kafka is unchanged. Run `sluice restore` with \
                         a new TB_KAFKA_PREFIX and CACHE_PREFIX, and start the nodes with these.";

/// Without a `file`, this only reports. Returns whether the report lists a loss.
pub(crate) fn run(
    config: &Config,
    file: Option<&Path>,
    encryption: &Encryption,
    out: &mut dyn Write,
) -> Result<bool, BoxError> {
    let temp_dir = std::env::temp_dir();
    let repair_into = |folder: &Path, out: &mut dyn Write| {
        let files = [scratch(folder, encryption)?, scratch(folder, encryption)?];
        encryption.write(out, |out| repair(config, files, out))
    };
    let report = match file {
        None => {
            let report = repair_into(&temp_dir, &mut io::sink())?;
            writeln!(out, "{report}Nothing was written. To save this, use --output FILE.")?;
            report
        }
        Some(file) if file == Path::new(STDIO) => {
            let report = repair_into(&temp_dir, out)?;
            writeln!(io::stderr(), "{report}{NEXT_STEP}")?;
            report
        }
        // It may be the last backup from before the damage.
        Some(file) if file.symlink_metadata().is_ok() => {
            return Err(format!("{} exists already; name a new file", file.display()).into());
        }
        Some(file) => {
            let folder = std::path::absolute(file)?.with_file_name("");
            let report = write_whole(file, |mut backup| {
                let report = repair_into(&folder, &mut backup).map_err(other_error)?;
                // No backup without its report.
                write!(out, "{report}").map_err(other_error)?;
                Ok(report)
            })?;
            writeln!(out, "{NEXT_STEP}")?;
            report
        }
    };
    out.flush()?;
    Ok(report.has_losses())
}

fn scratch(folder: &Path, encryption: &Encryption) -> Result<Scratch, BoxError> {
    let file = tempfile::tempfile_in(folder).map_err(file_error(folder))?;
    Ok(if encryption.is_enabled() { Box::new(ScratchFile::new(file)?) } else { Box::new(file) })
}

fn repair(
    config: &Config,
    [log_file, payload_file]: [Scratch; 2],
    out: &mut dyn Write,
) -> Result<Report, BoxError> {
    let kafka = Arc::new(DamagedKafka::open(kafka_settings(config), CHECKS)?);
    let mut backup = ClusterBackupWriter::start(out)?;
    let report = Runtime::new()?.block_on(async {
        let logs = PrivateLogs::open(&kafka, log_file)?;
        let saved = tokio::select! {
            biased;
            reason = logs.failed() => Err(reason.into()),
            Err(error) = watch_for_nodes(&logs) => Err(error),
            saved = Box::pin(save(config, &kafka, &logs, &payload_file, &mut backup)) => saved,
        };
        // A running node also explains any other error.
        ensure_stopped(&logs).and(saved)
    })?;
    backup.finish(Ok(()))?;
    Ok(Report { skipped: kafka.skipped(), may_lack_rows: kafka.may_lack_rows(), ..report })
}

fn ensure_stopped(logs: &PrivateLogs) -> Result<(), BoxError> {
    if logs.is_outdated()? { Err("a node is running; stop all nodes first".into()) } else { Ok(()) }
}

async fn watch_for_nodes(logs: &PrivateLogs) -> Result<Infallible, BoxError> {
    loop {
        ensure_stopped(logs)?;
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

async fn save(
    config: &Config,
    kafka: &DamagedKafka,
    logs: &PrivateLogs,
    scratch: &Scratch,
    backup: &mut ClusterBackupWriter<'_>,
) -> Result<Report, BoxError> {
    let mut config = config.clone();
    config.service.id = NODE_NAME.into();
    // No rate limit may cost a message, or take tokens from Redis.
    (config.session.total_rate.windows, config.routing.device_persisted_rate) = (None, None);
    let layout = Layout {
        publish: kafka.partitions(Topic::Publish)?,
        queue: kafka.partitions(Topic::Queue)?,
    };
    let mut settings = cluster_settings(&config, new_run(), layout);
    settings.control.is_repair = true;

    let mut tables = kafka.read_tables()?;
    let has_tables = tables.is_torn || !tables.rows.is_empty();
    tables.state = Some(state_to_replay(logs, tables.state, layout, has_tables).await?);
    let redis = Redis::start(config.storage.redis.clone());
    // Redis only adds payloads that are damaged in Kafka.
    redis.connect_to_masters().await.ok();
    // Only queue owners and connections would use these.
    let applications = ApplicationLogs::open(kafka_settings(&config), Handle::current())?;
    let services = ClusterServices {
        services: Services {
            logs: Arc::new(logs.clone()),
            tables: Arc::new(ReadOnlyTables(tables.into())),
            cache: Arc::new(ReadOnlyCache(redis.cache())),
        },
        topics: applications.topics(),
        quota_bucket: redis.quota_bucket(),
        device_bucket: redis.device_bucket(),
    };
    let (cluster, _) = open_cluster(&config, settings, services).await?;
    let route_and_export = async {
        route(&cluster).await?;
        export(&cluster, kafka, scratch, backup).await
    };
    tokio::select! {
        biased;
        reason = cluster.control().peers().fenced() => Err(reason.into()),
        report = route_and_export => report,
    }
}

/// Routes the messages that are left into the private queue logs.
async fn route(cluster: &Cluster) -> Result<(), BoxError> {
    let (control, router) = (cluster.control().clone(), cluster.router().clone());
    control.start().await?;
    // A node that has not left may still be running. Its heartbeats would end this wait.
    control.peers().watch().wait_for(|members| members.alive().count() == 1).await.map(drop)?;
    let working = cluster.control().work(move |assignment| {
        if assignment.log().topic == Topic::Queue {
            return Box::pin(std::future::pending());
        }
        let (control, dispatcher) = (control.clone(), router.work(assignment));
        Box::pin(async move {
            dispatcher.await.inspect_err(|error| {
                // A restart would meet the same error.
                if matches!(error, StorageError::Damaged(_)) {
                    control.fence(&error.to_string());
                }
            })
        })
    });
    let router = cluster.router();
    // The start waits for the last record of the retained log, which must be a readable one.
    tokio::try_join!(biased; working, router.route_marker(LogId::RETAINED), router.start())?;
    Ok(router.wait_until_routed().await?)
}

async fn export(
    cluster: &Cluster,
    kafka: &DamagedKafka,
    scratch: &Scratch,
    backup: &mut ClusterBackupWriter<'_>,
) -> Result<Report, BoxError> {
    let sessions = write_tables(&*cluster.tables(), backup)?;
    let mut report = Report { sessions: sessions.len(), ..Report::default() };
    let salvage = Salvage {
        control: cluster.control(),
        sessions: &sessions,
        read_topic: &|topic, visit| kafka.read_application_log(topic, visit),
        visit: &mut |queue, message, packet_id| {
            report.messages += 1;
            let written = backup.message(&encode_queue(queue), &encode_message(message, packet_id));
            written.map_err(|error| StorageError::Unavailable(error.to_string()))
        },
        findings: &mut report.queues,
    };
    salvage.run(&**scratch).await?;
    Ok(report)
}
