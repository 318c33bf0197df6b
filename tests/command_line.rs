//! The command line: arguments, configuration files and exit codes.

#![allow(clippy::unwrap_used, reason = "in a test, unwrap is an assertion")]

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

/// A command that runs `sluice` in `folder`, with its own ports and a clean environment.
fn sluice(folder: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sluice"));
    command
        .env_clear()
        .current_dir(folder)
        .env("HTTP_BIND_ADDRESS", "127.0.0.1")
        .env("HTTP_BIND_PORT", "0")
        .env("LISTENER_TCP_BIND_ADDRESS", "127.0.0.1")
        .env("LISTENER_TCP_BIND_PORT", "0")
        .env("LISTENER_WS_BIND_ADDRESS", "127.0.0.1")
        .env("LISTENER_WS_BIND_PORT", "0");
    command
}

fn config_file(folder: &Path, yaml: &str) -> PathBuf {
    let path = folder.join("own.yml");
    std::fs::write(&path, yaml).unwrap();
    path
}

fn run(command: &mut Command) -> (i32, String, String) {
    let Output { status, stdout, stderr } = command.output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (status.code().unwrap(), text(stdout), text(stderr))
}

#[test]
fn check_config_shows_changed_settings_and_their_source() {
    let folder = tempfile::tempdir().unwrap();
    let path = config_file(folder.path(), "mqtt:\n  max-in-flight-msgs: 77\n");
    let (code, out, _) = run(sluice(folder.path()).args(["check-config", "--config"]).arg(path));
    assert_eq!(code, 0);
    assert!(out.starts_with("OK\n"), "{out}");
    assert!(out.contains("mqtt.max-in-flight-msgs = 77 ("), "{out}");
    assert!(out.contains("server.port = 0 (environment variable HTTP_BIND_PORT)"), "{out}");
}

#[test]
fn check_config_needs_no_configuration_file_or_data_folder() {
    let (code, out, _) = run(sluice(Path::new("/")).arg("check-config"));
    assert_eq!((code, out.lines().next()), (0, Some("OK")));
}

/// `check-config` and `serve` report all errors at once.
#[test]
fn all_configuration_errors_are_reported_with_exit_code_2() {
    let folder = tempfile::tempdir().unwrap();
    let path =
        config_file(folder.path(), "mqtt:\n  max-in-fligt-msgs: 7\n  sessions-limit: some\n");
    for command in ["check-config", "serve"] {
        let (code, _, err) = run(sluice(folder.path()).arg(command).arg("--config").arg(&path));
        assert_eq!(code, 2, "{err}");
        assert!(err.contains("2 configuration errors"), "{err}");
        assert!(err.contains("did you mean mqtt.max-in-flight-msgs?"), "{err}");
        assert!(err.contains("mqtt.sessions-limit = \"some\""), "{err}");
    }
}

/// The failed start has already created the admin account, so this is the only chance to show its
/// password.
#[test]
fn a_first_start_that_fails_shows_the_generated_password() {
    let folder = tempfile::tempdir().unwrap();
    let (code, out, err) =
        run(sluice(folder.path()).env("SECURITY_CREDENTIALS_FILE", "missing.yml"));
    assert!(code == 1 && err.contains("missing.yml"), "{err}");
    assert!(out.contains("\n  password "), "{out}");
}

/// Without this check, a typo such as `LISTENER_TCP_BIND_PROT=1884` would be silently ignored.
#[test]
fn a_misspelled_environment_variable_is_an_error() {
    let mut command = sluice(Path::new("/"));
    let (code, _, err) = run(command.arg("check-config").env("LISTENER_TCP_BIND_PROT", "1884"));
    assert_eq!(code, 2, "{err}");
    assert!(err.contains("LISTENER_TCP_BIND_PROT: unknown environment variable"), "{err}");
    assert!(err.contains("LISTENER_TCP_BIND_PORT"), "{err}");
}

/// Kubernetes sets variables such as `NAME_SERVICE_HOST` and `NAME_PORT` for every service in the
/// namespace.
#[test]
fn environment_variables_of_kubernetes_services_are_ignored() {
    let mut command = sluice(Path::new("/"));
    command
        .env("LISTENER_SERVICE_HOST", "listener.test")
        .env("REDIS_PORT", "tcp://redis.test:6379");
    let (code, out, err) = run(command.arg("check-config"));
    assert_eq!(code, 0, "{err}");
    assert!(!out.contains("redis"), "{out}");
}

#[test]
fn unknown_arguments_end_with_exit_code_2() {
    let (code, _, err) = run(sluice(Path::new("/")).arg("--nonsense"));
    assert_eq!(code, 2);
    assert!(err.contains("--nonsense"), "{err}");
}

#[test]
fn help_and_version_are_printed() {
    let (code, out, _) = run(sluice(Path::new("/")).arg("--version"));
    let commit = option_env!("SLUICE_COMMIT").unwrap_or("unknown");
    assert_eq!((code, out), (0, format!("sluice {} ({commit})\n", env!("CARGO_PKG_VERSION"))));
    let (code, out, _) = run(sluice(Path::new("/")).arg("--help"));
    assert_eq!(code, 0);
    assert!(out.contains("check-config") && out.contains("--config <FILE>"), "{out}");
}

/// Bash completes commands, options and their values with the script that `sluice completion bash`
/// prints.
#[test]
fn bash_completes_commands_and_options() {
    let (code, script, _) = run(sluice(Path::new("/")).args(["completion", "bash"]));
    assert_eq!(code, 0);
    let complete = |words: &str| {
        let last = words.rsplit(' ').next().unwrap();
        let mut bash = Command::new("bash");
        bash.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut bash = bash.spawn().unwrap();
        let mut input = bash.stdin.take().unwrap();
        writeln!(input, "{script}\nCOMP_WORDS=({words}); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1))")
            .unwrap();
        writeln!(input, "_sluice sluice {last}; echo ${{COMPREPLY[@]}}").unwrap();
        drop(input);
        let output = bash.wait_with_output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    assert_eq!(complete("sluice comp"), "completion\n");
    assert_eq!(complete("sluice ctl credentials cre"), "create\n");
    assert_eq!(complete("sluice ctl publish --ret"), "--retain\n");
}

#[test]
fn a_port_in_use_is_reported_with_exit_code_1() {
    let folder = tempfile::tempdir().unwrap();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    let (code, _, err) = run(sluice(folder.path()).env("HTTP_BIND_PORT", &port));
    assert_eq!(code, 1, "{err}");
    assert!(err.contains(&format!("HTTP server cannot listen on 127.0.0.1:{port}")), "{err}");
}

#[test]
fn an_invalid_log_filter_is_a_configuration_error() {
    let folder = tempfile::tempdir().unwrap();
    let (code, _, err) = run(sluice(folder.path()).env("RUST_LOG", "sluice=loud"));
    assert_eq!(code, 2, "{err}");
    assert!(err.contains("RUST_LOG"), "{err}");
}

/// Ends the process when the test ends.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _result = self.0.kill();
        let _reaped = self.0.wait();
    }
}

#[test]
fn signals_stop_the_broker_with_exit_code_0() {
    for signal in [Signal::TERM, Signal::INT] {
        let folder = tempfile::tempdir().unwrap();
        let child = sluice(folder.path()).stderr(Stdio::piped()).spawn().unwrap();
        let mut running = KillOnDrop(child);
        let mut lines = BufReader::new(running.0.stderr.take().unwrap()).lines();
        lines
            .find(|line| line.as_ref().unwrap().contains("listening for HTTP requests"))
            .unwrap()
            .unwrap();
        kill_process(Pid::from_child(&running.0), signal).unwrap();
        assert!(lines.any(|line| line.unwrap().contains("shutting down")));
        assert_eq!(running.0.wait().unwrap().code(), Some(0));
    }
}

#[test]
fn systemd_is_notified_of_readiness_liveness_and_shutdown() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(Duration::from_mins(1))).unwrap();
    let mut command = sluice(folder.path());
    command.env("NOTIFY_SOCKET", &path).env("WATCHDOG_USEC", "200000");
    let running = KillOnDrop(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    let receive = || {
        let mut buffer = [0; 64];
        let length = socket.recv(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    };
    let mut states = std::iter::repeat_with(receive).take(1000);
    for expected in ["READY=1", "WATCHDOG=1", "WATCHDOG=1"] {
        assert!(states.any(|state| state == expected), "{expected}");
    }
    kill_process(Pid::from_child(&running.0), Signal::TERM).unwrap();
    assert!(states.any(|state| state == "STOPPING=1"));
}

#[test]
fn the_manual_page_lists_the_commands() {
    let folder = tempfile::tempdir().unwrap();
    assert_eq!(run(sluice(folder.path()).args(["manual", "."])).0, 0);
    let page = std::fs::read_to_string(folder.path().join("sluice.1")).unwrap();
    assert!(
        [".TH", "backup", "restore", "import"].iter().all(|word| page.contains(word)),
        "{page}"
    );
}
