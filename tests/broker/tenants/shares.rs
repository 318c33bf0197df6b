//! The last part of each shared limit is a reserve for the tenants that use little (QTA-8).

use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator};
use sluice_harness::problem_watcher::listed;
use sluice_harness::scenarios::message_rules::set;
use sluice_harness::scenarios::tenant_quotas::Site;
use sluice_harness::services::on_cluster;
use sluice_harness::support::{Broker, Client, Connect, Level, Packet, Start};
use sluice_limits::SharedResource;

const QUOTA_EXCEEDED: u8 = 0x97;

fn start(settings: &[(&str, u64)]) -> [Broker; 1] {
    let start = settings.iter().fold(operator::setup_basic(), |it, (name, to)| it.env(name, to));
    let allowed = ["tenant-quota", "session-limit", "sessions-max-bytes", "retain", "delayed"];
    [allowed.into_iter().fold(start, Start::allow_log).start()]
}

/// The clients of one tenant, or those outside tenants.
struct User<'a> {
    broker: &'a Broker,
    name: &'a str,
    clients: Vec<Client>,
    /// How many requests were granted.
    items: usize,
}

impl<'a> User<'a> {
    /// The user `outside` has no tenant.
    fn create(broker: &'a Broker, name: &'a str, resource: SharedResource) -> Self {
        let operator = Operator::login(broker);
        let mut credential =
            json!({ "name": name, "hasPassword": false, "credentialsValue": { "userName": name } });
        if name != "outside" {
            operator.tenant(name);
            credential["tenant"] = name.into();
        }
        if resource == SharedResource::Applications {
            credential["clientType"] = "APPLICATION".into();
        }
        operator.post("/api/mqtt/client/credentials", &credential).ok();
        Self { broker, name, clients: Vec::new(), items: 0 }
    }

    fn connect(&mut self, connect: Connect) -> u8 {
        let mut client = Client::open(self.broker, Level::V5);
        client.send(&connect.user(self.name).bytes());
        let Packet::Connack { code, .. } = client.recv() else { panic!("expected CONNACK") };
        self.clients.extend((code == 0).then_some(client));
        code
    }

    /// Requests item number `item` of a resource. It has `size` bytes, if its size matters.
    fn request(&mut self, resource: SharedResource, item: usize, size: usize) -> u8 {
        let text = "x".repeat(size);
        let needs_client = match resource {
            SharedResource::Sessions | SharedResource::Applications | SharedResource::Replays => {
                true
            }
            // One client may have only half of the space for groups.
            SharedResource::Groups => item.is_multiple_of(20) || self.clients.is_empty(),
            _ => self.clients.is_empty(),
        };
        let code = match needs_client {
            true => self.connect(Connect::v5(item.to_string()).persistent()),
            false => 0,
        };
        let Some(client) = self.clients.last_mut().filter(|_| code == 0) else { return code };
        match resource {
            SharedResource::Sessions | SharedResource::Applications => 0,
            SharedResource::SessionMemory => client.subscribe(format!("{item}/{text}"), 0),
            SharedResource::Groups => client.subscribe(format!("$share/{item}{text}/t"), 0),
            SharedResource::Replays => client.subscribe("$stream/s", 0),
            SharedResource::RetainedMessages | SharedResource::RetainedBytes => {
                client.retain(item.to_string(), text)
            }
            SharedResource::DelayedBytes => client.publish("$delayed/900/t", text, 1),
            other => panic!("{other:?} has no reserve"),
        }
    }

    /// Requests ever smaller items, until the smallest is refused.
    fn take_all(&mut self, resource: SharedResource, largest: usize) {
        for size in
            std::iter::successors(Some(largest), |size| (*size > 1).then_some(size.div_ceil(8)))
        {
            loop {
                match self.request(resource, self.items, size) {
                    0 => self.items += 1,
                    QUOTA_EXCEEDED => break,
                    code => panic!("{resource:?}: {} got {code:#x}", self.name),
                }
            }
        }
    }
}

/// The setting that makes a resource scarce, and the size of the largest request.
fn scarce(resource: SharedResource) -> (Option<(&'static str, u64)>, usize) {
    match resource {
        SharedResource::Sessions => (Some(("MQTT_SESSIONS_LIMIT", 32)), 1),
        SharedResource::Applications => (Some(("MQTT_APPLICATION_CLIENTS_LIMIT", 16)), 1),
        SharedResource::SessionMemory => (Some(("MQTT_SESSIONS_MAX_BYTES", 1 << 20)), 50_000),
        SharedResource::Groups => (None, 60_000),
        SharedResource::Replays => (None, 1),
        SharedResource::RetainedMessages => (Some(("MQTT_RETAIN_MSG_MAX_COUNT", 32)), 1),
        SharedResource::RetainedBytes => (Some(("MQTT_RETAIN_MSG_MAX_BYTES", 200_000)), 20_000),
        SharedResource::DelayedBytes => (Some(("MQTT_DELAYED_PUBLISH_MAX_BYTES", 200_000)), 20_000),
        other => panic!("{other:?} has no reserve"),
    }
}

fn start_with_scarce(resource: SharedResource) -> [Broker; 1] {
    let mut settings = Vec::from_iter(scarce(resource).0);
    settings.push(("MQTT_DELAYED_PUBLISH_MAX_BYTES_PER_CLIENT", 200_000));
    let nodes = start(&settings);
    set(&nodes[0], &nodes[0], "streams", &json!([{ "name": "s", "topic_filter": "t" }]));
    nodes
}

/// Only a cluster has a limit on groups.
fn resources() -> impl Iterator<Item = SharedResource> {
    SharedResource::with_reserve().filter(|it| *it != SharedResource::Groups || on_cluster())
}

/// The quiet tenant exists, but has nothing yet when the others take all that they can get.
#[test]
fn two_tenants_and_the_outside_cannot_lock_out_a_third() {
    let is_locked_out = |resource: &SharedResource| {
        let (resource, nodes) = (*resource, start_with_scarce(*resource));
        let [mut quiet, mut others @ ..] = ["quiet", "acme", "globex", "outside"]
            .map(|name| User::create(&nodes[0], name, resource));
        let largest = scarce(resource).1;
        others.iter_mut().for_each(|user| user.take_all(resource, largest));
        if quiet.request(resource, 0, 100) != 0 {
            return true;
        }
        // What a tenant has stays usable. A delayed message cannot be repeated.
        let [acme, ..] = &mut others;
        if resource != SharedResource::DelayedBytes {
            acme.clients.clear();
            assert_eq!(acme.request(resource, 0, largest), 0, "{resource:?}");
        }
        false
    };
    assert_eq!(Vec::from_iter(resources().filter(is_locked_out)), []);
}

#[test]
fn a_device_returns_without_its_session_while_others_use_the_reserve() {
    let resource = SharedResource::SessionMemory;
    let nodes = start_with_scarce(resource);
    let [mut acme, mut globex] =
        ["acme", "globex"].map(|name| User::create(&nodes[0], name, resource));
    acme.connect(Connect::v5("device"));
    let granted = (0..).take_while(|item| acme.request(resource, *item, 50_000) == 0).count();
    globex.take_all(resource, 50_000);
    acme.clients.remove(0).disconnect();
    Site::existing(&nodes, "acme").expect("current", &json!({ "sessions": 0, "subscriptions": 0 }));
    globex.take_all(resource, 50_000);
    assert!(granted > 0 && (0..granted).all(|item| acme.request(resource, item, 50_000) == 0));

    let operator = Operator::login(&nodes[0]);
    nodes[0].eventually("a problem names the tenant and the limit", |_| {
        let problem = listed(&operator, "tenant-quota:globex:share:SessionMemory");
        problem.is_some_and(|it| it.to_string().contains("mqtt.sessions-max-bytes"))
    });
}

#[test]
fn a_retained_message_can_grow_when_new_ones_are_refused() {
    let resource = SharedResource::RetainedBytes;
    let nodes = start_with_scarce(resource);
    let [mut acme, mut globex] =
        ["acme", "globex"].map(|name| User::create(&nodes[0], name, resource));
    assert_eq!([acme.request(resource, 0, 75_000), globex.request(resource, 0, 74_950)], [0, 0]);
    assert_eq!(acme.request(resource, 1, 100), QUOTA_EXCEEDED);
    assert_eq!(acme.request(resource, 0, 75_100), 0);
}

#[test]
fn without_tenants_nothing_is_reserved() {
    for resource in [SharedResource::Sessions, SharedResource::RetainedMessages] {
        let nodes = start_with_scarce(resource);
        let mut user = User::create(&nodes[0], "outside", resource);
        user.take_all(resource, 1);
        assert_eq!(user.items, 32, "{resource:?}");
    }
}

/// Otherwise, repeated subscriptions would push the messages of others out of the history.
#[test]
fn copies_of_retained_messages_wait_for_the_rates_of_their_tenant() {
    let nodes = start(&[]);
    for (name, quota, qos) in [("acme", "messagesPerSecond", 1), ("globex", "bytesPerSecond", 0)] {
        let site = Site::create(&nodes, name, &json!({}));
        let mut client = site.connect(0, "c");
        let topics = Vec::from_iter((100..200).map(|number| format!("r/{number}")));
        assert!(topics.iter().all(|topic| client.retain(topic, "state") == 0));
        site.set_quotas(&json!({ quota: 1 }));
        client.subscribe("r/#", qos);
        site.expect_named("c", quota);
        site.set_quotas(&json!({ quota: Value::Null }));
        let mut received = Vec::from_iter(topics.iter().map(|_| client.recv_and_ack().topic()));
        received.sort();
        assert_eq!(received, topics);
    }
}
