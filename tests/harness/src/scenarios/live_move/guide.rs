//! Moves a busy fleet from Mosquitto with the files and commands in docs/migration-live.md.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use tempfile::TempDir;

use super::apis;
use super::fleet::{Device, PASSWORD, USER, await_count};
use crate::mosquitto::Mosquitto;
use crate::operator::{self, Operator};
use crate::problem_watcher::ctl_command;
use crate::programs::text;
use crate::support::{AckKind, Broker, Client, Connect, Level, SetOnDrop, Start, wire};

const GUIDE: &str = include_str!("../../../../../docs/migration-live.md");

/// The content of the code block in this language in a step of the guide.
fn block(step: usize, language: &str) -> String {
    let (_, rest) = GUIDE.split_once(&format!("\n{step}. **")).unwrap();
    let (_, rest) = rest.split_once(&format!("```{language}\n")).unwrap();
    rest.lines().map(str::trim).take_while(|line| *line != "```").collect::<Vec<_>>().join("\n")
}

/// Both brokers, and the operator's shell.
struct Site {
    nodes: Vec<Broker>,
    mosquitto: Mosquitto,
    folder: PathBuf,
    /// The payload of the last `mosquitto_pub`.
    state: String,
}

impl Site {
    fn prepare(start: impl FnOnce(Start) -> Vec<Broker>) -> Self {
        let temporary = TempDir::new().unwrap();
        let folder = temporary.path().to_owned();
        fs::write(folder.join("passwd"), format!("{USER}:{PASSWORD}\nmove:{PASSWORD}\n")).unwrap();
        succeed(Command::new("mosquitto_passwd").arg("-U").arg(folder.join("passwd")));
        let (path, lines) = (folder.display(), block(1, "ini"));
        let settings = format!(
            "password_file {path}/passwd\npersistence_location {path}/\nset_tcp_nodelay true\n{lines}"
        );
        let mosquitto = Mosquitto::start(temporary, &settings);
        let bridge = block(2, "json").replace("1883", &mosquitto.port().to_string());
        fs::write(folder.join("move.json"), bridge).unwrap();
        let own_port = "listener.tcp.bind_port: ${LISTENER_TCP_BIND_PORT:1884}\n";
        fs::write(folder.join("sluice.yml"), own_port).unwrap();
        let nodes = start(operator::setup().config_file(folder.join("sluice.yml")));
        Self { nodes, mosquitto, folder, state: String::new() }
    }

    fn run(&mut self, line: &str) {
        let line = line.replace("1883", &self.mosquitto.port().to_string());
        let line = line.replace("sudo ", "").replace("/etc/sluice/", "");
        match &line.split(' ').collect::<Vec<_>>()[1..] {
            ["systemctl", "stop", "sluice"] => self.nodes.iter_mut().for_each(Broker::stop),
            ["systemctl", "start", "sluice"] => self.nodes.iter_mut().for_each(Broker::start_again),
            ["systemctl", "disable", "--now", "mosquitto"] => self.mosquitto.stop(),
            ["systemctl", "kill", "--signal", "USR1", "mosquitto"] => {
                self.mosquitto.save();
                self.nodes[0]
                    .eventually("a database", |_| self.folder.join("mosquitto.db").exists());
            }
            ["mosquitto_pub", arguments @ ..] => {
                succeed(Command::new("mosquitto_pub").args(["-h", "127.0.0.1"]).args(arguments));
                self.state = (*arguments.last().unwrap()).to_owned();
            }
            ["sluice", "import", arguments @ ..] => {
                let arguments = arguments.join(" ") + " mosquitto.conf";
                let output =
                    apis::import(&self.folder, self.nodes[0].storage_settings(), &arguments, "");
                assert!(output.status.success(), "{}", text(&output));
                assert!(!text(&output).contains("stop Mosquitto"), "{}", text(&output));
            }
            ["sluice", "ctl", arguments @ ..] => {
                let mut command = ctl_command(&Operator::login(&self.nodes[0]), arguments);
                if arguments.starts_with(&["retained", "get"]) {
                    let has_arrived =
                        |_: &Broker| text(&command.output().unwrap()).trim() == self.state;
                    self.nodes[0].eventually(&line, has_arrived);
                } else {
                    succeed(command.current_dir(&self.folder));
                }
            }
            _ => panic!("the guide has a new command: {line}"),
        }
    }
}

#[track_caller]
fn succeed(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", text(&output));
}

/// Each of `count` devices publishes up to `burst` messages during each command and each move.
/// `start` returns one node, or those of a cluster.
pub fn a_fleet_moves_without_loss(
    start: impl FnOnce(Start) -> Vec<Broker>,
    count: usize,
    burst: usize,
) {
    let mut site = Site::prepare(start);
    let fleet: Vec<Device> =
        (0..count).map(|number| Device { number, ..Device::default() }).collect();
    let sender_of = |device: &Device| &fleet[(device.number + 1) % count];
    let subscribe = |login: &Connect, filter: &str| {
        let mut client = site.mosquitto.connect(login);
        assert_eq!(client.subscribe(filter, 1), 1);
        client
    };
    let clients: Vec<Client> =
        fleet.iter().map(|device| subscribe(&device.login(), &sender_of(device).topic())).collect();
    let [sleeper, slow] = [count, 2 * count].map(|number| Device { number, ..Device::default() });
    subscribe(&sleeper.login(), &fleet[0].topic()).disconnect();
    let early = Device { number: 3 * count, ..Device::default() };
    let mut early_client = subscribe(&early.login(), "early");
    // This publisher is in the middle of a QoS 2 exchange when Mosquitto saves its database.
    let mut slow_client = subscribe(&slow.login(), "slow");
    slow_client.send(&wire::publish(Level::V5, wire::QOS_2, "unread", 1, &[], "early"));
    slow_client.wait_for_ack(AckKind::Pubrec, 1);

    let keep_busy = || {
        let counts: Vec<usize> = fleet.iter().map(|device| device.published.load(SeqCst)).collect();
        fleet.iter().zip(&counts).for_each(|(it, count)| it.limit.store(count + burst, SeqCst));
        fleet
            .iter()
            .zip(&counts)
            .for_each(|(it, count)| await_count("sent", &it.published, count + 2));
    };
    let follow = |site: &mut Site, step| {
        for line in block(step, "text").lines() {
            keep_busy();
            site.run(line);
        }
    };
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = SetOnDrop(&stop);
        for (device, client) in fleet.iter().zip(clients) {
            scope.spawn(|| device.run(client, &stop));
        }
        follow(&mut site, 2);
        Client::connect(&site.nodes[0], &Connect::v5("first")).publish("early", "1", 1);
        early_client.recv_and_ack();
        follow(&mut site, 3);
        slow_client.send(&wire::ack(6, 1));
        slow_client.wait_for_ack(AckKind::Pubcomp, 1);
        for first in 0..3 {
            let group = || fleet.iter().skip(first).step_by(3);
            keep_busy();
            for device in group().step_by(2) {
                site.run(&block(4, "text").replace("pump-3", &device.client_id()));
            }
            group().for_each(|it| it.await_messages(sender_of(it).published.load(SeqCst)));
            keep_busy();
            for (device, node) in group().zip(site.nodes.iter().cycle()) {
                *device.destination.lock() = Some(node.address());
            }
            let has_moved = |device: &Device| device.destination.lock().is_none();
            site.nodes[0].eventually("the group has moved", |_| group().all(has_moved));
        }
        follow(&mut site, 5);
        fleet.iter().for_each(|device| device.await_messages(sender_of(device).limit.load(SeqCst)));
    });
    check_late_clients(&site.nodes[0], &sleeper, &slow, fleet[0].published.load(SeqCst));
    check_explanation(&site.nodes[0], &early.client_id());
}

/// The client got a message from the old broker, before Sluice had its session.
fn check_explanation(node: &Broker, client_id: &str) {
    let arguments = ["explain", "--client", client_id, "--since", "1h"];
    let mut command = ctl_command(&Operator::login(node), &arguments);
    node.eventually("explain names the import", |_| {
        text(&command.output().unwrap()).contains("its session was imported")
    });
}

fn check_late_clients(node: &Broker, sleeper: &Device, slow: &Device, published: usize) {
    let operator = Operator::login(node);
    operator.get("/api/client-session?clientId=sluice-move-receiver").refused(404);
    node.eventually("the session outlasts the move", |_| {
        let session = operator.get(&format!("/api/client-session?clientId={}", slow.client_id()));
        session.body["sessionExpiryInterval"] == 30 * 24 * 3600
    });
    let mut client = Client::connect(node, &slow.login());
    client.send(&wire::publish(Level::V5, wire::QOS_2, "slow", 1, &[], "same packet ID"));
    assert_eq!(client.recv_and_ack().payload(), "same packet ID");

    let mut client = Client::connect(node, &sleeper.login());
    let mut missing: BTreeSet<usize> = (0..published).collect();
    while !missing.is_empty() {
        missing.remove(&client.recv_and_ack().payload().parse().unwrap());
    }
}
