//! Configuration files, as Windows saves them and as TBMQ's releases have them.

use std::process::Command;

use sluice_harness::programs::text;

fn check_config(files: &[(&str, &[u8])], variables: &[(&str, &str)]) -> String {
    let folder = tempfile::tempdir().unwrap();
    for (name, content) in files {
        std::fs::write(folder.path().join(name), content).unwrap();
    }
    let mut command = Command::new(env!("CARGO_BIN_EXE_sluice"));
    command.env_clear().envs(variables.to_vec()).current_dir(folder.path());
    let output = command.args(["check-config", "--config", files[0].0]).output().unwrap();
    assert!(output.status.success(), "{}", text(&output));
    text(&output)
}

#[test]
fn yaml_files_from_powershell_are_read() {
    let utf16 = |text: &str| -> Vec<u8> {
        let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        text.encode_utf16().flat_map(u16::to_le_bytes).collect()
    };
    let config = utf16("security:\n  credentials-file: users.yml\n");
    let users = utf16("credentials:\n- userName: Küche\n  password: pw\n");
    let output = check_config(&[("sluice.yml", &config), ("users.yml", &users)], &[]);
    assert!(output.contains("clients of \"Küche\" can publish"), "{output}");
}

#[test]
fn keys_of_older_tbmq_releases_cause_only_a_warning() {
    let keys = [
        "db.connection-check-rate-ms",
        "mqtt.persistent-session.device.persisted-messages.clean-up.cron",
        "mqtt.persistent-session.device.persisted-messages.sql.update-packet-queue.batch-size",
        "mqtt.retransmission.enabled",
        "mqtt.sessions-limit-correction",
        "mqtt.sessions-limit-correction-period-ms",
        "service.singleton-mode",
    ];
    let file = keys.map(|key| format!("{key}: 1\n")).concat();
    let output = check_config(&[("tbmq.yml", file.as_bytes())], &[]);
    assert!(keys.iter().all(|key| output.contains(key)), "{output}");
}

#[test]
fn kafka_and_redis_settings_on_a_single_node_cause_a_warning() {
    let warns = |file: &[u8], variables: &[(&str, &str)]| {
        check_config(&[("sluice.yml", file)], variables).contains("set STORAGE_TYPE=cluster")
    };
    assert!(warns(b"", &[("TB_KAFKA_SERVERS", "localhost:9092")]));
    assert!(warns(b"storage.type: embedded", &[("REDIS_HOST", "127.0.0.1")]));
    assert!(!warns(b"", &[]) && !warns(include_bytes!("../../config/sluice.yml"), &[]));
}
