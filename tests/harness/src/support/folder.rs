//! The temporary folder of a broker.

use tempfile::TempDir;

const MEMORY: &str = "/dev/shm";
/// Containers often have only 64 MiB there.
const MIN_FREE_BYTES: u64 = 4 << 30;
/// The tests in `tests/broker` whose names begin like this are about neither storage nor delivery.
/// All others need a disk: they examine it, or their races depend on the time that a sync takes.
const IN_MEMORY: &str = "access acl administration authentication bench_command browse check_config \
    client_certificates client_events client_origin client_page connect console csv_import ctl_ \
    database_ deployment fast_login http_authentication import_ jwt keepalive listener malformed \
    migration mosquitto_import named_listeners open_access openapi payloads refusals secrets \
    server_packets settings system_topics tbmq_api third_party_clients tls topics user_files websocket";

/// Creates the folder in memory if the test allows that, because a first start spends most of its
/// time waiting for syncs.
pub(super) fn broker_folder() -> TempDir {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or_default();
    let is_listed = IN_MEMORY.split(' ').any(|start| test.starts_with(start));
    let space = rustix::fs::statvfs(MEMORY).map_or(0, |it| it.f_bavail * it.f_frsize);
    let in_memory = (is_listed && space >= MIN_FREE_BYTES).then(|| TempDir::new_in(MEMORY).ok());
    in_memory.flatten().unwrap_or_else(|| TempDir::new().unwrap())
}
