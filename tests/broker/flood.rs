//! IN-8: a flood is slowed down, and does not hold up other clients. These tests count the messages
//! that a light client waits for. `benches/flood` measures the time.

use std::ops::Range;

use serde_json::json;
use sluice_harness::operator::{self, Operator};
use sluice_harness::problem_watcher::ctl;
use sluice_harness::scenarios::tenant_quotas::Site;
use sluice_harness::support::wire::{QOS_0, QOS_1};
use sluice_harness::support::{AckKind, Broker, Client, Connect, WallClock, wire};

const MESSAGES: usize = 1000;
/// More than the dispatcher routes at once. The tests do not wait for its end.
const LONG_FLOOD: Range<usize> = 0..5000;
/// Each message of a flood has so many recipients.
const FAN_OUT: usize = 100;

#[derive(Clone, Copy, Debug)]
enum Recipients {
    Queues,
    Groups,
}

impl Recipients {
    fn subscribe(self, mut connect: impl FnMut(Connect) -> Client) {
        let mut subscribe = |id: String, filters: &[String]| {
            let mut client = connect(Connect::v5(id).persistent());
            let filters = Vec::from_iter(filters.iter().map(|filter| (filter.as_bytes(), 1)));
            assert!(client.subscribe_with(&filters, &[]).iter().all(|code| *code == 1));
            client.disconnect();
        };
        let group = |number| format!("$share/{number}/flood");
        match self {
            Self::Queues => (0..FAN_OUT).for_each(|n| subscribe(n.to_string(), &["flood".into()])),
            Self::Groups => subscribe("member".into(), &Vec::from_iter((0..FAN_OUT).map(group))),
        }
    }
}

fn send_flood(publisher: &mut Client, topic: &str, flags: u8, numbers: Range<usize>) {
    let packet = |number: usize| {
        let id = if flags == QOS_0 { 0 } else { number as u16 + 1 };
        wire::publish(publisher.level, flags, topic, id, &[], number.to_string())
    };
    let packets = Vec::from_iter(numbers.flat_map(packet));
    publisher.send(&packets);
}

fn routed(broker: &Broker) -> usize {
    let name = r#"incomingPublishMsg_consumed_total{consumerId="0",statsName="totalMsgs"}"#;
    broker.metric(name).unwrap() as usize
}

/// Receives the flood and the light client's messages, in the order of the log.
fn witness(broker: &Broker) -> Client {
    let mut witness = Client::connect(broker, &Connect::v5("witness"));
    witness.subscribe_with(&[(b"flood", 0), (b"light", 0)], &[]);
    witness
}

#[test]
fn a_flood_that_closes_its_socket_is_slowed_and_listed_but_loses_nothing() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    Recipients::Queues.subscribe(|connect| Client::connect(&broker, &connect));
    let mut witness = witness(&broker);
    let mut publisher = Client::connect(&broker, &Connect::v5("fire hose"));
    send_flood(&mut publisher, "flood", QOS_1, 0..MESSAGES);
    broker.eventually("it is listed", |_| {
        operator.get("/api/slowed-publishers").ok()["data"][0]["clientId"] == "fire hose"
            && ctl(&operator, &["clients", "slowed"]).contains("fire hose")
    });
    publisher.expect_acks(AckKind::Puback, 1..=MESSAGES as u16);
    send_flood(&mut publisher, "flood", QOS_0, MESSAGES..4 * MESSAGES);
    drop(publisher);
    for number in 0..4 * MESSAGES {
        assert_eq!(witness.expect_publish().payload(), number.to_string());
    }
}

mod embedded {
    use super::*;

    /// Starts a flood with `begin`, and returns how many of its messages a light client waits for.
    /// A slow test only gets a lower number.
    fn wait_of_light_client(broker: &Broker, begin: impl FnOnce()) -> usize {
        let (mut witness, earlier) = (witness(broker), routed(broker));
        let mut light = Client::connect(broker, &Connect::v5("light"));
        begin();
        let mut flooded = 0_usize;
        let mut is_flood = || {
            let message = witness.expect_publish();
            let is_flood = message.topic() == "flood";
            if is_flood {
                assert_eq!(message.payload(), flooded.to_string());
                flooded += 1;
            }
            is_flood
        };
        assert!((0..MESSAGES / 10).all(|_| is_flood()));
        assert_eq!(light.publish("light", "", 1), 0);
        let already_routed = routed(broker) - earlier;
        while is_flood() {}
        flooded.saturating_sub(already_routed)
    }

    #[test]
    fn a_light_client_does_not_wait_for_the_flood_of_a_client() {
        for recipients in [Recipients::Queues, Recipients::Groups] {
            let broker = Broker::start();
            recipients.subscribe(|connect| Client::connect(&broker, &connect));
            let mut publisher = Client::connect(&broker, &Connect::v311("publisher"));
            // A cheap beginning must not make the gate underrate the rest.
            publisher.publish("unheard", "", 1);
            let begin = || send_flood(&mut publisher, "flood", QOS_1, LONG_FLOOD);
            let waited = wait_of_light_client(&broker, begin);
            assert!(waited < MESSAGES / 4, "{recipients:?}: {waited}");
        }
    }

    #[test]
    fn a_light_client_does_not_wait_for_many_moderate_clients() {
        let broker = Broker::start();
        Recipients::Groups.subscribe(|connect| Client::connect(&broker, &connect));
        let connect = |number| Client::connect(&broker, &Connect::v5(format!("p{number}")));
        let (mut publishers, mut witness) =
            (Vec::from_iter((0..200).map(connect)), witness(&broker));
        let mut light = connect(200);
        publishers.iter_mut().for_each(|it| send_flood(it, "flood", QOS_1, 0..MESSAGES / 200));
        witness.expect_publish();
        assert_eq!(light.publish("light", "", 1), 0);
        let already_routed = routed(&broker);
        let before = (1..).find(|_| witness.expect_publish().topic() == "light").unwrap();
        assert!(before < already_routed + MESSAGES / 4, "{before} after {already_routed}");
    }

    #[test]
    fn a_light_client_does_not_wait_for_republished_messages() {
        let broker = operator::setup().start();
        let operator = Operator::login(&broker);
        Recipients::Groups.subscribe(|connect| Client::connect(&broker, &connect));
        let configuration =
            json!({ "topicFilters": ["in"], "clientConfiguration": { "topicName": "flood" } });
        let body = json!({ "name": "in", "type": "REPUBLISH", "configuration": configuration });
        let id = operator.post("/api/integration", &body).ok()["id"].clone();
        let path = format!("/api/integration/{}", id.as_str().unwrap());
        operator.post(&format!("{path}/pause"), &json!({})).ok();
        let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
        send_flood(&mut publisher, "in", QOS_1, 0..MESSAGES);
        broker.eventually("they are queued", |broker| routed(broker) >= MESSAGES);
        let begin = || drop(operator.post(&format!("{path}/resume"), &json!({})).ok());
        let waited = wait_of_light_client(&broker, begin);
        assert!(waited < MESSAGES / 4, "{waited}");
    }

    #[test]
    fn a_light_client_does_not_wait_for_delayed_messages() {
        let broker = Broker::start();
        Recipients::Groups.subscribe(|connect| Client::connect(&broker, &connect));
        let mut publisher = Client::connect(&broker, &Connect::v311("publisher"));
        let begin = || send_flood(&mut publisher, "$delayed/1/flood", QOS_1, LONG_FLOOD);
        let waited = wait_of_light_client(&broker, begin);
        assert!(waited < MESSAGES / 4, "{waited}");
    }

    /// The clock makes all messages due at once.
    #[test]
    fn the_delayed_messages_of_one_tenant_do_not_wait_for_those_of_another() {
        let clock = WallClock::new();
        let nodes = [clock.add_to(operator::setup()).start()];
        let [noisy, quiet] = ["noisy", "quiet"].map(|name| Site::create(&nodes, name, &json!({})));
        let mut witness = Client::connect(&nodes[0], &Connect::v5("witness"));
        witness.subscribe_with(&[(b"noisy/flood", 0), (b"quiet/light", 0)], &[]);
        Recipients::Groups.subscribe(|connect| Client::connect(&nodes[0], &connect.user("noisy")));
        let mut publisher = noisy.connect(0, "publisher");
        send_flood(&mut publisher, "$delayed/600/flood", QOS_1, 0..MESSAGES);
        publisher.expect_acks(AckKind::Puback, 1..=MESSAGES as u16);
        assert_eq!(quiet.connect(0, "publisher").publish("$delayed/601/light", "", 1), 0);
        clock.set(700);
        let before = (0..).find(|_| witness.expect_publish().topic() == "quiet/light").unwrap();
        assert!(before < MESSAGES / 2, "{before}");
    }

    #[test]
    fn a_burst_is_absorbed_if_the_operator_allows_more_lag() {
        let broker = operator::setup().env("QUEUE_DISPATCH_LAG_ALLOWED_SECONDS", 60).start();
        Recipients::Groups.subscribe(|connect| Client::connect(&broker, &connect));
        let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
        send_flood(&mut publisher, "flood", QOS_1, 0..MESSAGES);
        publisher.expect_acks(AckKind::Puback, 1..=MESSAGES as u16);
        assert_eq!(Operator::login(&broker).get("/api/slowed-publishers").ok()["data"], json!([]));
    }
}
