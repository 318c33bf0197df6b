//! `sluice check-config` finds the errors that would abort a start. Neither shows a secret.

use std::process::Command;

use sluice_harness::programs::text;
use sluice_harness::support::{Start, free_port};

/// Runs the command in a folder whose only file, `file`, has this content. Returns its output.
fn check(content: &str, arguments: &[&str], settings: &[(&str, &str)]) -> Result<String, String> {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("file"), content).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_sluice"));
    command.env_clear().envs(settings.to_vec()).current_dir(folder.path());
    let output = command.arg("check-config").args(arguments).output().unwrap();
    assert_eq!(folder.path().read_dir().unwrap().count(), 1, "the check creates no file");
    match output.status.code() {
        Some(0) => Ok(text(&output)),
        Some(2) => Err(text(&output)),
        _ => panic!("{output:?}"),
    }
}

pub(crate) fn check_file(credentials: &str) -> Result<String, String> {
    check(credentials, &[], &[("SECURITY_CREDENTIALS_FILE", "file")])
}

#[test]
fn check_config_reads_the_files_that_settings_name() {
    for (name, value, named) in [
        ("SECURITY_CREDENTIALS_FILE", "missing", "security.credentials-file: missing"),
        ("TBMQ_LICENSE_FILE", "file", "license.file"),
        ("STORAGE_EMBEDDED_PATH", "file/data", "file is not a folder"),
        ("LISTENER_UNIX_PATH", "file", "not a socket"),
        ("LISTENER_UNIX_PATH", "missing/socket", "does not exist"),
        ("RUST_LOG", "sluice=loud", "RUST_LOG"),
    ] {
        let error =
            check("x", &[], &[(name, value), ("LISTENER_UNIX_ENABLED", "true")]).expect_err(name);
        assert!(error.contains(named), "{error}");
    }
    check("", &[], &[("LISTENER_UNIX_PATH", "data/socket"), ("LISTENER_UNIX_ENABLED", "true")])
        .unwrap();
}

#[test]
fn check_config_checks_the_administrator() {
    for (name, value, named) in [
        ("SECURITY_ADMIN_USERNAME", "ad\tmin", "security.admin.username"),
        ("SECURITY_ADMIN_PASSWORD", &"s3cret".repeat(1000), "security.admin.password"),
    ] {
        let error = check("", &[], &[(name, value)]).expect_err(name);
        assert!(error.contains(named) && !error.contains("s3cret"), "{error}");
    }
}

#[test]
fn check_config_warns_of_open_access() {
    let output = check_file(
        "\u{feff}credentials:\n- clientId: 89490200001234567890\n  hasPassword: false\n",
    )
    .unwrap();
    assert!(output.contains(r#""89490200001234567890" can connect with any password"#), "{output}");
    let output = check("security.mqtt.jwt.audience: #mqtt", &["--config", "file"], &[]).unwrap();
    assert!(output.contains("warning: security.mqtt.jwt.audience has no value"), "{output}");
}

#[test]
fn deeply_nested_yaml_is_refused_with_the_limit() {
    for (open, close) in [("[", "]"), ("{a: ", "}"), ("- ", "")] {
        let yaml = format!("credentials:\n  {}x{}", open.repeat(100_000), close.repeat(100_000));
        for result in [check_file(&yaml), check(&yaml, &["--config", "file"], &[])] {
            let error = result.unwrap_err();
            assert!(
                error.contains("line 2: values are nested more than 128 levels deep"),
                "{error}"
            );
        }
    }
}

#[test]
fn a_secret_in_the_wrong_place_is_not_shown() {
    for yaml in [
        "redis: { password:s3cret }",
        "security.admin: { password: ab,s3cret }",
        "security.admin: { password: ab,s3cret.x }",
        "redis.password: !!int s3cret",
        "redis.standalone.host: user:s3cret@localhost",
        "security.credentials-file: |\n  credentials:\n  - { userName: u, password: s3cret }",
        "server.ssl: { enabled: true, credentials.pem.key_file: -----BEGIN KEY----- s3cret }",
    ] {
        let output = check(yaml, &["--config", "file"], &[]).unwrap_or_else(|error| error);
        assert!(!output.contains("s3cret"), "{output}");
    }
}

#[test]
#[cfg_attr(not(feature = "cluster"), ignore = "needs the feature cluster")]
fn the_settings_of_a_cluster_are_checked_without_showing_secrets() {
    const COMMON: &str = "TB_KAFKA_DEFAULT_PRODUCER_CONSUMER_CONFIG";
    let (kafka, redis) = (format!("127.0.0.1:{}", free_port()), free_port().to_string());
    let cluster =
        [("STORAGE_TYPE", "cluster"), ("TB_KAFKA_SERVERS", &kafka), ("REDIS_PORT", &redis)];
    for (name, value, named) in [
        (COMMON, "ssl.truststore.password:s3cret", "ssl.ca.location"),
        (COMMON, "sasl.password=s3cret:x", "sasl.password is unknown"),
        (COMMON, "security.protocol:plaintext,sasl.password:s3cret", "security.protocol"),
        (
            COMMON,
            "security.protocol:sasl_plaintext;sasl.mechanism:PLAIN,sasl.password:s3cret",
            "sasl.mechanism",
        ),
        ("TB_KAFKA_SETTINGS_ADDITIONAL_CONSUMER_CONFIG", "sasl.pasword:s3cret", "sasl.pasword"),
        ("TB_KAFKA_STATE_ADDITIONAL_PRODUCER_CONFIG", "sasl.pasword:s3cret", "sasl.pasword"),
    ] {
        let settings = [&cluster[..], &[(name, value)]].concat();
        let error = check("", &[], &settings).expect_err(value);
        let start =
            settings.iter().fold(Start::new(), |start, (name, value)| start.env(name, value));
        let (_, log) = start.allow_log("Kafka").try_start().err().expect("the start fails");
        for output in [error, log] {
            assert!(output.contains(named) && !output.contains("s3cret"), "{output}");
        }
    }
    let valid =
        "security.protocol:sasl_plaintext;sasl.mechanism:PLAIN;sasl.username:u;sasl.password:p";
    check("", &[], &[&cluster[..], &[(COMMON, valid)]].concat()).unwrap();
    let tls = [("REDIS_SSL_ENABLED", "true"), ("REDIS_SSL_CERT_FILE", "missing.pem")];
    assert!(check("", &[], &[&cluster[..], &tls].concat()).unwrap_err().contains("missing.pem"));
}
