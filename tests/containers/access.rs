//! Who can connect to the containers.

use std::net::TcpStream;
use std::time::Duration;

use sluice_harness::support::Connect;
use tungstenite::{ClientRequestBuilder, Message};

use crate::commands::{attempt, documented_commands, run, run_in_terminal, run_until_it_succeeds};

const TIMEOUT: Duration = Duration::from_mins(2);
pub(crate) const USER: &str = "pump";
pub(crate) const PASSWORD: &str = "pump-password";
/// The same as options of `mosquitto_pub` and `mosquitto_sub`.
pub(crate) const LOGIN: &str = "-u pump -P pump-password";

/// The admin password in the output of `logs`.
pub(crate) fn generated_password(logs: &str) -> String {
    let line = run_until_it_succeeds(&format!("{logs} 2>&1 | grep '  password '"), TIMEOUT);
    assert_eq!(line.lines().count(), 1, "{line}");
    line.split_whitespace().last().unwrap().to_owned()
}

/// Runs the README's command. `compose` is the command that selects the Compose file.
pub(crate) fn create_credential(compose: &str, admin_password: &str) {
    let create = &documented_commands("README.md", "These need a credential too.")[0];
    run_in_terminal(&create.replace("docker compose", compose), &[PASSWORD, admin_password]);
    // A balancer needs a moment to find the nodes.
    run_until_it_succeeds(&format!("mosquitto_sub {LOGIN} -t ready -E"), TIMEOUT);
}

pub(crate) fn anonymous_clients_are_refused() {
    let (succeeded, output) = attempt("mosquitto_pub -t test -m hello");
    assert!(!succeeded && output.contains("not authorised"), "{output}");
}

pub(crate) fn web_pages_need_a_password() {
    let anonymous = Connect::v5("browser");
    for (connect, code) in [(anonymous.clone(), 0x87), (anonymous.user(USER).password(PASSWORD), 0)]
    {
        let request = ClientRequestBuilder::new("ws://127.0.0.1:8084/mqtt".parse().unwrap());
        let request =
            request.with_sub_protocol("mqtt").with_header("Origin", "https://example.com");
        let stream = TcpStream::connect("127.0.0.1:8084").unwrap();
        let (mut socket, _) = tungstenite::client(request, stream).unwrap();
        socket.send(Message::binary(connect.bytes())).unwrap();
        let connack = socket.read().unwrap().into_data();
        assert_eq!((connack[0], connack[3]), (0x20, code));
    }
}

/// The other person logs in from the container of Redis.
pub(crate) fn wrong_passwords_lock_out_nobody_else(compose: &str, admin_password: &str) {
    let log_in = |host: &str, password: &str| {
        format!(
            "curl --silent --output /dev/null --write-out '%{{http_code}} ' {host}:8083/api/auth/login \
             --json '{{\"username\":\"admin\",\"password\":\"{password}\"}}'"
        )
    };
    // Each of the three nodes counts ten failures.
    let guess = log_in("balancer", "wrong").replace('\'', r"'\''");
    let statuses =
        run(&format!("{compose} exec -T redis bash -c 'for _ in {{1..40}}; do {guess}; done'"));
    assert!(statuses.ends_with("429 429 429 "), "{statuses}");
    for _ in 0..3 {
        assert_eq!(run(&log_in("localhost", admin_password)), "200 ");
    }
}

/// Not even the machine that runs the containers can claim an address at a node.
pub(crate) fn only_the_balancer_is_trusted(compose: &str, node: &str) {
    run(&format!("printf 'PROXY TCP4 192.0.2.1 192.0.2.2 1 1883\\r\\n' >/dev/tcp/{node}/1883"));
    let log = format!("{compose} logs sluice | grep proxy_trusted_networks");
    run_until_it_succeeds(&log, TIMEOUT);
}
