//! The load test cases. To add one, list its steps. The publishers and subscribers of `clients.rs`
//! produce a steady load during all steps.

use Action::{Cont, Kill, Start, StartOther, Stop, Term};
use Step::{
    AwaitListening, Do, EmptyRedis, IdleClients, Load, ReconnectAll, ResumeAndKill,
    TruncateRedisAof, Wait, WildcardOffline,
};
use Target::{Kafka, Node, Redis};

use crate::cluster::{Action, Target};
use crate::extra::AdditionalLoad;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    /// Signals or starts a process. `Stop` and `Cont` pause and resume it.
    Do(Action, Target),
    /// In milliseconds.
    Wait(u64),
    AwaitListening(Target),
    /// Lets a paused node run for three seconds, in which it may exit, and then kills it.
    ResumeAndKill(usize),
    /// Deletes the data of a killed Redis.
    EmptyRedis,
    /// Removes the last one to two seconds from the append-only file of a killed Redis.
    TruncateRedisAof,
    /// All publishers and subscribers reconnect this many times, once per second, and each time to
    /// another node.
    ReconnectAll(usize),
    /// Additional load, and its duration in seconds.
    Load(AdditionalLoad, u64),
    /// Before the load begins, this many idle persistent clients connect to the first node.
    IdleClients(u32),
    /// A persistent subscriber to all topics is offline for this many seconds.
    WildcardOffline(u64),
}

#[derive(Debug)]
pub(crate) struct Case {
    pub(crate) name: &'static str,
    pub(crate) description: &'static str,
    /// Whether it is part of the short suite, which `tests/run load` runs.
    pub(crate) short: bool,
    pub(crate) steps: &'static [Step],
    /// Settings of the nodes. A case with settings runs on its own cluster.
    pub(crate) settings: &'static [(&'static str, &'static str)],
}

const fn case(name: &'static str, description: &'static str, steps: &'static [Step]) -> Case {
    Case { name, description, short: false, steps, settings: &[] }
}

const fn short(name: &'static str, description: &'static str, steps: &'static [Step]) -> Case {
    Case { name, description, short: true, steps, settings: &[] }
}

/// Some subscribers are offline for a whole upgrade, so their queues would exceed the default limit.
/// The first release allows no higher one.
const LONG_QUEUES: &[(&str, &str)] =
    &[("MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT", "65535")];

/// These cases run only if they are selected by name, because they need another binary.
pub(crate) const UPGRADES: &[Case] = &[
    ROLLING_UPGRADE,
    conversion(
        "convert_stopped",
        "a new node waits until the old ones have stopped, and converts their data",
        &[
            Do(Term, Node(0)),
            Do(StartOther, Node(0)),
            Wait(10_000),
            ReconnectAll(1),
            Do(Term, Node(1)),
            Do(Term, Node(2)),
            Do(StartOther, Node(1)),
            Do(StartOther, Node(2)),
            AwaitListening(Node(0)),
        ],
    ),
    conversion(
        "convert_killed",
        "all old nodes are killed while Redis is paused, and three new ones start at once",
        &[
            Do(Stop, Redis),
            Wait(1000),
            Do(Kill, Node(0)),
            Do(Kill, Node(1)),
            Do(Kill, Node(2)),
            Do(Cont, Redis),
            Do(StartOther, Node(0)),
            Do(StartOther, Node(1)),
            Do(StartOther, Node(2)),
            AwaitListening(Node(0)),
        ],
    ),
    conversion(
        "convert_suspended",
        "an old node is paused during the conversion, and continues after it",
        &[
            Do(Stop, Node(0)),
            Do(Kill, Node(1)),
            Do(Kill, Node(2)),
            Do(StartOther, Node(1)),
            Do(StartOther, Node(2)),
            AwaitListening(Node(1)),
            ResumeAndKill(0),
            Do(StartOther, Node(0)),
            AwaitListening(Node(0)),
        ],
    ),
];

/// An upgrade from data format 1, for which all nodes must stop.
const fn conversion(name: &'static str, description: &'static str, steps: &'static [Step]) -> Case {
    Case { settings: LONG_QUEUES, ..case(name, description, steps) }
}

/// After each replacement, all sessions move between the two releases.
const ROLLING_UPGRADE: Case = Case {
    settings: LONG_QUEUES,
    ..case(
        "upgrade",
        "one node after another is replaced with SLUICE_OTHER_BIN",
        &[
            Do(Term, Node(0)),
            Do(StartOther, Node(0)),
            AwaitListening(Node(0)),
            ReconnectAll(3),
            Do(Term, Node(1)),
            Do(StartOther, Node(1)),
            AwaitListening(Node(1)),
            ReconnectAll(3),
            Do(Term, Node(2)),
            Do(StartOther, Node(2)),
            AwaitListening(Node(2)),
            ReconnectAll(3),
        ],
    )
};

/// Each subscriber is the only member of its own shared group. With that many groups, every queue
/// partition has some. The killed node stays down until the others have taken over its sessions.
///
/// This case runs on its own cluster, at a third of the rate.
pub(crate) const SHARED_GROUPS: Case = case(
    "shared_groups",
    "all subscriptions are shared; a node is killed, and restarted after 10 s",
    &[Do(Kill, Node(0)), Wait(10_000), Do(Start, Node(0))],
);

pub(crate) const CASES: &[Case] = &[
    short(
        "node_kill",
        "a node is killed, and restarted after 2 s",
        &[Do(Kill, Node(0)), Wait(2000), Do(Start, Node(0))],
    ),
    short(
        "redis_empty",
        "Redis is killed, and restarted without its data, when some queues are 8 s old",
        &[Wait(8000), Do(Kill, Redis), Wait(1000), EmptyRedis, Do(Start, Redis)],
    ),
    short(
        "redis_older",
        "Redis is killed, and restarted without its last 1 to 2 s of writes",
        &[Do(Kill, Redis), Wait(1000), TruncateRedisAof, Do(Start, Redis)],
    ),
    short(
        "redis_pause_5",
        "Redis is paused for 5 s",
        &[Do(Stop, Redis), Wait(5000), Do(Cont, Redis)],
    ),
    short(
        "resume_300",
        "300 persistent sessions per second are resumed, each on another node",
        &[Load(AdditionalLoad::Resume(300), 15)],
    ),
    case("node_term", "a node is restarted", &[Do(Term, Node(1)), Do(Start, Node(1))]),
    case(
        "node_pause_3",
        "a node is paused for 3 s",
        &[Do(Stop, Node(0)), Wait(3000), Do(Cont, Node(0))],
    ),
    case(
        "node_pause_10",
        "a node is paused for 10 s: it restarts itself",
        &[Do(Stop, Node(2)), Wait(10_000), Do(Cont, Node(2))],
    ),
    case(
        "rolling_restart",
        "one node after another is restarted",
        &[
            Do(Term, Node(0)),
            Do(Start, Node(0)),
            AwaitListening(Node(0)),
            Do(Term, Node(1)),
            Do(Start, Node(1)),
            AwaitListening(Node(1)),
            Do(Term, Node(2)),
            Do(Start, Node(2)),
        ],
    ),
    case(
        "two_nodes",
        "two of three nodes are killed, and restarted after 3 s",
        &[Do(Kill, Node(0)), Do(Kill, Node(1)), Wait(3000), Do(Start, Node(0)), Do(Start, Node(1))],
    ),
    case(
        "all_nodes",
        "all nodes are killed, and restarted after 1 s",
        &[
            Do(Kill, Node(0)),
            Do(Kill, Node(1)),
            Do(Kill, Node(2)),
            Wait(1000),
            Do(Start, Node(0)),
            Do(Start, Node(1)),
            Do(Start, Node(2)),
        ],
    ),
    case(
        "redis_kill",
        "Redis is killed, and restarted with its append-only file",
        &[Do(Kill, Redis), Wait(2000), Do(Start, Redis)],
    ),
    case("redis_term", "Redis is restarted", &[Do(Term, Redis), Wait(1000), Do(Start, Redis)]),
    case(
        "redis_pause_1",
        "Redis is paused for 1 s",
        &[Do(Stop, Redis), Wait(1000), Do(Cont, Redis)],
    ),
    case(
        "redis_pause_10",
        "Redis is paused for 10 s",
        &[Do(Stop, Redis), Wait(10_000), Do(Cont, Redis)],
    ),
    case(
        "redis_older_twice",
        "Redis is restarted without its latest data, and again 2 s later",
        &[
            Do(Kill, Redis),
            TruncateRedisAof,
            Do(Start, Redis),
            Wait(2000),
            Do(Kill, Redis),
            TruncateRedisAof,
            Do(Start, Redis),
        ],
    ),
    case(
        "redis_older_late_node",
        "Redis loses its latest data while a node catches up after a pause of 3 s",
        &[
            Do(Stop, Node(0)),
            Wait(3000),
            Do(Cont, Node(0)),
            Wait(700),
            Do(Kill, Redis),
            TruncateRedisAof,
            Do(Start, Redis),
        ],
    ),
    case(
        "redis_empty_reconnect",
        "all clients reconnect after Redis has lost its data",
        &[Do(Kill, Redis), EmptyRedis, Do(Start, Redis), Wait(8000), ReconnectAll(2)],
    ),
    case(
        "redis_empty_moves",
        "Redis loses its data after all clients have moved to other nodes",
        &[ReconnectAll(2), Do(Kill, Redis), EmptyRedis, Do(Start, Redis)],
    ),
    case(
        "redis_older_moves",
        "Redis loses its last 1 to 2 s of writes after all clients have moved to other nodes",
        &[ReconnectAll(2), Do(Kill, Redis), TruncateRedisAof, Do(Start, Redis)],
    ),
    case(
        "redis_older_and_node",
        "a node is killed together with Redis, which loses its last 1 to 2 s of writes",
        &[
            Do(Kill, Redis),
            Do(Kill, Node(1)),
            Wait(1000),
            TruncateRedisAof,
            Do(Start, Redis),
            Do(Start, Node(1)),
        ],
    ),
    case(
        "redis_empty_then_node",
        "a node is killed while it refills an empty Redis",
        &[
            Do(Kill, Redis),
            EmptyRedis,
            Do(Start, Redis),
            Wait(500),
            Do(Kill, Node(1)),
            Wait(1000),
            Do(Start, Node(1)),
        ],
    ),
    case(
        "kafka_kill",
        "Kafka is killed, and restarted",
        &[Do(Kill, Kafka), Wait(1000), Do(Start, Kafka)],
    ),
    case(
        "kafka_pause_5",
        "Kafka is paused for 5 s",
        &[Do(Stop, Kafka), Wait(5000), Do(Cont, Kafka)],
    ),
    case(
        "kafka_and_node",
        "a node is killed together with Kafka",
        &[Do(Kill, Kafka), Do(Kill, Node(2)), Wait(1000), Do(Start, Kafka), Do(Start, Node(2))],
    ),
    case(
        "power_cut",
        "everything is killed, and Redis loses its last 1 to 2 s of writes",
        &[
            Do(Kill, Node(0)),
            Do(Kill, Node(1)),
            Do(Kill, Node(2)),
            Do(Kill, Redis),
            Do(Kill, Kafka),
            TruncateRedisAof,
            Do(Start, Kafka),
            Do(Start, Redis),
            Do(Start, Node(0)),
            Do(Start, Node(1)),
            Do(Start, Node(2)),
        ],
    ),
    case(
        "reconnect_all",
        "all publishers and subscribers move to another node, once per second",
        &[ReconnectAll(15)],
    ),
    case(
        "resume_60",
        "60 persistent sessions per second are resumed",
        &[Load(AdditionalLoad::Resume(60), 15)],
    ),
    case(
        "resume_120",
        "120 persistent sessions per second are resumed",
        &[Load(AdditionalLoad::Resume(120), 15)],
    ),
    case(
        "resume_500",
        "500 persistent sessions per second are resumed",
        &[Load(AdditionalLoad::Resume(500), 15)],
    ),
    case(
        "connect_500",
        "500 clients per second connect with a new session",
        &[Load(AdditionalLoad::Connect(500), 15)],
    ),
    case(
        "flood",
        "three clients publish at QoS 0 as fast as they can",
        &[Load(AdditionalLoad::Flood, 15)],
    ),
    case(
        "idle_clients",
        "a node with 10 000 idle persistent clients is killed, and restarted after 20 s",
        &[IdleClients(10_000), Do(Kill, Node(0)), Wait(20_000), Do(Start, Node(0))],
    ),
    Case {
        settings: &[("MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT", "1000000")],
        ..case(
            "wildcard",
            "a subscriber to all topics is offline for 10 s, and then receives a large backlog",
            &[WildcardOffline(10)],
        )
    },
    SHARED_GROUPS,
];
