//! The image, and a single node that stores its data in a volume.

use std::time::Duration;

use crate::access::{self, LOGIN, PASSWORD};
use crate::cluster;
use crate::commands::{documented_commands, run, run_in_terminal, run_until_it_succeeds};

const TIMEOUT: Duration = Duration::from_secs(30);
const MAX_IMAGE_MB: u64 = 100;
const REMOVE_NODE: &str = "docker rm --force $(docker ps -q); docker volume rm sluice";

/// The image is small and does not run as root. A rebuild after a source change reuses the compiled
/// dependencies.
pub(crate) fn image() {
    run("docker build --tag sluice .");
    let image = run(
        "docker inspect sluice --format '{{.Size}} {{.Config.User}} {{.Config.Healthcheck.Test}}'",
    );
    eprintln!("size, user and health check: {image}");
    let (size, rest) = image.split_once(' ').unwrap();
    assert!(size.parse::<u64>().unwrap() / 1_000_000 < MAX_IMAGE_MB);
    assert_eq!(rest.trim(), "10001:10001 [CMD sluice health]");
    let output = run("
        copy=$(mktemp -d)
        cp -r Cargo.toml Cargo.lock Dockerfile .dockerignore benches config crates src tests $copy
        echo // changed in $copy >>$copy/src/main.rs
        docker build --progress plain --tag changed $copy 2>&1
        docker image rm changed
        rm -r $copy");
    assert!(output.contains("reusing the compiled dependencies"), "{output}");
}

/// OpenShift assigns an arbitrary user, and often a root file system that is read-only.
pub(crate) fn any_user_can_write_to_the_volume() {
    for user in ["1000660000:0", "1000660000:1000660000"] {
        run(&format!(
            "docker run --detach --name arbitrary --user {user} --read-only --volume data:/data sluice"
        ));
        run_until_it_succeeds("docker exec arbitrary sluice health", TIMEOUT);
        run("docker stop arbitrary");
        assert_eq!(run("docker inspect arbitrary --format '{{.State.ExitCode}}'"), "0\n");
        run("docker rm --volumes arbitrary; docker volume rm data");
    }
}

/// The Docker commands in the README work, and publish the ports only on the loopback address.
pub(crate) fn readme_commands() {
    let commands = documented_commands("README.md", "**With Docker.**");
    run(&format!("({}) >/dev/null 2>&1 &", commands.join("\n")));
    let admin_password = access::generated_password("docker logs sluice");
    run_until_it_succeeds("docker exec sluice sluice health", TIMEOUT);
    let next = documented_commands("README.md", "In another terminal, create a credential");
    let [create, publish] = &next[..] else { panic!("the first message needs {next:?}") };
    run_in_terminal(create, &[PASSWORD, &admin_password]);
    run(&publish.replace("PASSWORD", PASSWORD));
    access::anonymous_clients_are_refused();
    let ports = run("docker port $(docker ps -q) | sort");
    assert_eq!(ports, "1883/tcp -> 127.0.0.1:1883\n8083/tcp -> 127.0.0.1:8083\n");
    a_backup_can_be_restored(commands.last().unwrap(), &admin_password);
    run(REMOVE_NODE);
}

/// `start` is the command with which the running node was started.
fn a_backup_can_be_restored(start: &str, admin_password: &str) {
    run(&format!("mosquitto_pub {LOGIN} -q 1 -r -t plant/state -m running"));
    let log_in = documented_commands("docs/console.md", "## Use the REST API")[0]
        .replace("change-me", admin_password);
    let back_up = documented_commands("docs/backup.md", "With Docker, run the command in the")[0]
        .replace("NAME", "$(docker ps -q)");
    let restore = &documented_commands("docs/backup.md", "With Docker, run the command in a")[0];
    run(&format!("cd $(mktemp -d); {log_in}; {back_up}; {REMOVE_NODE}; {restore}"));
    run(&format!("({start}) >/dev/null 2>&1 &"));
    let retained = run_until_it_succeeds(
        &format!("timeout 5 mosquitto_sub {LOGIN} -t plant/state -C 1"),
        TIMEOUT,
    );
    assert_eq!(retained, "running\n");
}

/// A message for a client that is offline survives `down` and `up`.
pub(crate) fn compose_file() {
    let commands = documented_commands("README.md", "**With Docker Compose.**");
    let up_command = commands.iter().find(|command| command.contains("single-node")).unwrap();
    let compose = up_command.split(" up").next().unwrap();
    // No variable can open the ports to clients without a password.
    let open =
        "PUBLISH_ADDRESS=0.0.0.0 SECURITY_ALLOW_ANONYMOUS=true SECURITY_MQTT_BASIC_ENABLED=false";
    run(&format!("{open} {up_command} --detach --wait"));
    access::create_credential(compose, &access::generated_password(&format!("{compose} logs")));
    access::anonymous_clients_are_refused();
    access::web_pages_need_a_password();
    cluster::messages_survive_down_and_up(compose);
    run(&format!("{compose} down --volumes"));
}
