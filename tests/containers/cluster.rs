//! The cluster of `docker-compose.yml`: its services, and what happens under load when one of them
//! fails, restarts or is added.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde_json::Value;

use crate::access::{self, LOGIN, PASSWORD};
use crate::commands::{documented_commands, run, run_in_terminal, run_until_it_succeeds};
use crate::kafka;
use crate::load::Load;

const COMPOSE: &str = "docker compose";
/// The number of idle clients that are connected in addition to the publishers and subscribers.
const IDLE_CLIENTS: usize = 5000;
pub(crate) const TIMEOUT: Duration = Duration::from_mins(2);
/// How long a killed container usually stays down.
const DOWNTIME: Duration = Duration::from_secs(5);
/// Deliveries must recover within this time when a Kafka broker is killed. The broker stays down
/// for as long, so that only a failover can meet the limit.
const LONGEST_RECOVERY: Duration = Duration::from_secs(15);
/// The desired limit for that pause, in seconds. It depends on the machine, so it is only reported.
const PAUSE_GOAL: f64 = 4.0;
/// The longest time that an idle client may be disconnected during a rolling restart, in seconds.
const LONGEST_TIME_OFFLINE: f64 = 5.0;

pub(crate) fn compose_file() {
    let commands = documented_commands("docs/cluster.md", "## Try it");
    assert_eq!(commands, ["docker compose up --build"]);
    nodes_wait_for_kafka_and_redis();
    run("docker compose up --build --detach --wait");
    administrator_can_log_in();
    containers_have_resource_limits(COMPOSE);
    kafka_health_checks_start_no_jvm();
    access::web_pages_need_a_password();
    prometheus_finds_new_nodes();
    messages_survive_down_and_up(COMPOSE);
    a_lost_password_can_be_replaced();
    four_nodes_share_the_partitions();
    clients_from_the_network_need_passwords();
    run("docker compose down --volumes");
}

pub(crate) fn faults_under_load() {
    start();
    let load = Load::start(balancer(COMPOSE), IDLE_CLIENTS);
    restart_all_nodes(&load);
    every_panel_has_data();
    change_the_number_of_nodes(&load);
    kill(&load, "a node", &container(COMPOSE, "sluice"), DOWNTIME);
    kill(&load, "Redis", &container(COMPOSE, "redis"), DOWNTIME);
    drop(load);
    run("docker compose down --volumes");
}

/// How long delivery is interrupted depends on the roles of the killed Kafka broker. The gap is
/// longest if the other brokers have to elect a controller, and the nodes then have to find the new
/// leaders of the partitions.
pub(crate) fn kafka_brokers_die() {
    start();
    let load = Load::start(balancer(COMPOSE), IDLE_CLIENTS);
    let cases = [
        ("the leader of the log", false, true),
        ("the controller", true, false),
        ("the controller and leader of the log", true, true),
    ];
    let interruptions = cases.map(|(name, is_controller, is_leader)| {
        kafka::wait_until_replicas_are_in_sync();
        let controller = kafka::active_controller();
        let broker = if is_controller { controller } else { kafka::next_broker(controller) };
        kafka::move_log_to(if is_leader { broker } else { kafka::next_broker(broker) });
        assert_eq!(kafka::active_controller(), controller, "the controller changed unexpectedly");
        kill(&load, name, &container(COMPOSE, &format!("kafka-{broker}")), LONGEST_RECOVERY)
    });
    eprintln!("deliveries paused for {interruptions:.1?} s (goal: {PAUSE_GOAL} s)");
    let limit = LONGEST_RECOVERY.as_secs_f64();
    assert!(interruptions.iter().all(|time| *time < limit), "no recovery within {limit} s");
    drop(load);
    run("docker compose down --volumes");
}

/// The services start in any order. A node says what it is waiting for.
fn nodes_wait_for_kafka_and_redis() {
    run("docker compose up --build --detach sluice");
    let log = "docker compose logs sluice | grep 'waiting for";
    run_until_it_succeeds(&format!("{log} Kafka'"), TIMEOUT);
    run("docker compose up --detach kafka-1 kafka-2 kafka-3");
    run_until_it_succeeds(&format!("{log} Redis'"), TIMEOUT);
}

/// The generated password is logged once, and the REST API is available through the load balancer.
fn administrator_can_log_in() {
    let password = access::generated_password(&documented("The log has the password"));
    let token = log_in(&password);
    let first_message = documented_commands("docs/cluster.md", "Every client needs a credential.");
    run_in_terminal(&first_message[0], &[PASSWORD, &password]);
    run_until_it_succeeds(&first_message[1].replace("PASSWORD", PASSWORD), TIMEOUT);
    each_node_can_be_reached(&token);
}

/// Starts a new cluster with the credential that [`Load`] uses.
fn start() {
    run("docker compose up --build --detach --wait");
    access::create_credential(COMPOSE, &access::generated_password("docker compose logs sluice"));
}

/// Returns a token. Retries, because the balancer needs a moment to find new nodes.
pub(crate) fn log_in(password: &str) -> String {
    let request = format!(
        "curl --fail --silent --show-error localhost:8083/api/auth/login \
         --header 'Content-Type: application/json' \
         --data '{{\"username\":\"admin\",\"password\":\"{password}\"}}'"
    );
    let response: Value = serde_json::from_str(&run_until_it_succeeds(&request, TIMEOUT)).unwrap();
    response["token"].as_str().unwrap().to_owned()
}

/// The commands after `heading` in docs/cluster.md, as a script.
fn documented(heading: &str) -> String {
    documented_commands("docs/cluster.md", heading).join("\n")
}

fn each_node_can_be_reached(token: &str) {
    run_until_it_succeeds(
        &format!("mosquitto_sub {LOGIN} -i sensor-17 -c -t commands -E"),
        TIMEOUT,
    );
    let nodes = run(&documented("### Reach a single node"));
    assert_eq!(nodes.lines().count(), 3, "{nodes}");
    for (name, address) in nodes.lines().map(|line| line.split_once(' ').unwrap()) {
        run(&format!("curl --fail --silent --show-error http://{address}:8083/"));
        let show_client = documented("inside the container instead").replace("NAME", name);
        // In the output, the client ID appears only in the client's history, which reaches the
        // other nodes after a moment.
        run_until_it_succeeds(&format!("TOKEN={token}; {show_client} | grep sensor-17"), TIMEOUT);
    }
}

fn a_lost_password_can_be_replaced() {
    run("SECURITY_ADMIN_PASSWORD=another-password docker compose up -d --wait");
    log_in("another-password");
}

fn four_nodes_share_the_partitions() {
    run("SECURITY_ADMIN_PASSWORD=another-password docker compose up -d --wait --scale sluice=4");
    let token = log_in("another-password");
    let list = format!("curl -s localhost:8083/api/partitions -H 'Authorization: Bearer {token}'");
    let owners = format!("{list} | grep -o '\"nodeId\":\"[^\"]*' | sort --unique | wc --lines");
    run_until_it_succeeds(&format!("test $({owners}) = 4"), TIMEOUT);
}

fn clients_from_the_network_need_passwords() {
    run(&format!("{} --wait", documented("To accept clients from the network")));
    assert_eq!(run("docker compose port balancer 1883"), "0.0.0.0:1883\n");
    let publish = "(mosquitto_pub -t test -m hello 2>&1 || true)";
    run_until_it_succeeds(&format!("{publish} | grep 'not authorised'"), TIMEOUT);
}

/// Kafka's own tools are scripts that start a JVM, which takes seconds of processor time.
fn kafka_health_checks_start_no_jvm() {
    let checks = run("docker inspect $(docker compose ps -q kafka-1 kafka-2 kafka-3) \
         --format '{{.Config.Healthcheck.Test}}'");
    assert!(!checks.contains(".sh") && !checks.contains("java"), "{checks}");
}

pub(crate) fn containers_have_resource_limits(compose: &str) {
    let format =
        "{{.Name}} {{.HostConfig.Memory}} {{index .HostConfig.LogConfig.Config \"max-size\"}}";
    for line in run(&format!("docker inspect $({compose} ps -q) --format '{format}'")).lines() {
        let fields: Vec<&str> = line.split(' ').collect();
        assert!(fields.len() == 3 && fields[1] != "0" && !fields[2].is_empty(), "{line}");
    }
}

/// The first container of a service. `compose` is the command that selects the Compose file.
pub(crate) fn container(compose: &str, service: &str) -> String {
    run(&format!("{compose} ps -q {service}")).lines().next().unwrap().to_owned()
}

pub(crate) fn address(compose: &str, service: &str) -> IpAddr {
    let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
    let container = container(compose, service);
    run(&format!("docker inspect {container} --format '{format}'")).trim().parse().unwrap()
}

pub(crate) fn balancer(compose: &str) -> SocketAddr {
    SocketAddr::new(address(compose, "balancer"), 1883)
}

fn nodes() -> Vec<String> {
    run("docker compose ps -q sluice").lines().map(str::to_owned).collect()
}

fn wait_until_healthy(container: &str) {
    let health = format!("docker inspect {container} --format '{{{{.State.Health.Status}}}}'");
    run_until_it_succeeds(&format!("test $({health}) = healthy"), TIMEOUT);
}

/// Restarts one node after another. A stopping node disconnects its clients in steps, so that the
/// other nodes are not overloaded.
fn restart_all_nodes(load: &Load) {
    let (_, offline) = load.check_fault("rolling restart", || {
        for node in nodes() {
            run(&format!("docker restart {node}"));
            wait_until_healthy(&node);
        }
    });
    assert!(offline < LONGEST_TIME_OFFLINE, "a client had no connection for {offline} s");
}

fn scale(count: usize) {
    run(&format!("docker compose up --detach --wait --scale sluice={count}"));
    assert_eq!(nodes().len(), count);
}

fn prometheus_finds_new_nodes() {
    run(&documented("To change the number of nodes"));
    let query = "curl -s 'localhost:9090/api/v1/query?query=sum(up)'";
    run_until_it_succeeds(&format!("{query} | grep '\"4\"'"), TIMEOUT);
    scale(2);
    run_until_it_succeeds(&format!("{query} | grep '\"2\"'"), TIMEOUT);
}

fn change_the_number_of_nodes(load: &Load) {
    for (name, count) in [("from 3 to 4 nodes", 4), ("to 2 nodes", 2), ("to 3 nodes", 3)] {
        load.check_fault(name, || scale(count));
    }
}

/// Kills a container, and starts it again. Returns the length of the delivery gap in seconds.
pub(crate) fn kill(load: &Load, name: &str, container: &str, downtime: Duration) -> f64 {
    let (interruption, _) = load.check_fault(&format!("{name} killed"), || {
        run(&format!("docker kill {container}"));
        std::thread::sleep(downtime);
        run(&format!("docker start {container}"));
        wait_until_healthy(container);
    });
    interruption
}

/// Every query of the Grafana dashboard returns data.
fn every_panel_has_data() {
    let path =
        concat!(env!("CARGO_MANIFEST_DIR"), "/config/compose/grafana/dashboards/sluice.json");
    let dashboard: Value = serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap();
    for panel in dashboard["panels"].as_array().unwrap() {
        for target in panel["targets"].as_array().unwrap() {
            let query = target["expr"].as_str().unwrap();
            let url = "localhost:9090/api/v1/query";
            let response = run(&format!("curl -s --data-urlencode 'query={query}' {url}"));
            let response: Value = serde_json::from_str(&response).unwrap();
            let series = response["data"]["result"].as_array().map_or(0, Vec::len);
            assert!(series > 0, "{}: no data for {query}", panel["title"]);
        }
    }
}

/// `down` and `up` recreate the containers, so the nodes get new names.
pub(crate) fn messages_survive_down_and_up(compose: &str) {
    run(&format!("mosquitto_sub {LOGIN} -i screen -c -q 1 -t 'plant/#' -E"));
    run(&format!("mosquitto_pub {LOGIN} -q 1 -t plant/temperature -m 21.5"));
    run(&format!("{compose} down && {compose} up --detach --wait"));
    let received =
        run(&format!("timeout 10 mosquitto_sub {LOGIN} -i screen -c -q 1 -t 'plant/#' -C 1 -v"));
    assert_eq!(received, "plant/temperature 21.5\n");
}
