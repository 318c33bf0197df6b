//! The clients, topics and addresses of a benchmark run, derived from the arguments.

use std::ops::Range;

use super::args::{BenchArgs, Pattern};
use super::target::Target;

/// The role of a connection, and its index among the connections with that role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClientRole {
    Publisher(u32),
    Subscriber(u32),
    Idle(u32),
    Churn(u32),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Version {
    /// MQTT 3.1.1, whose protocol level is 4.
    V4,
    V5,
}

#[derive(Debug)]
pub(super) struct LoadPlan {
    pub(super) args: BenchArgs,
    pub(super) targets: Vec<Target>,
    pub(super) version: Version,
    /// Identifies the run. Every payload contains it, so that subscribers can recognize messages
    /// left over from earlier runs.
    pub(super) run_tag: u32,
    pub(super) pubs: u32,
    pub(super) subs: u32,
}

impl LoadPlan {
    pub(super) fn new(args: BenchArgs, run_tag: u32) -> Result<LoadPlan, String> {
        if let Some(error) = args.error() {
            return Err(error);
        }
        let targets = args.connection.targets()?;
        let (pubs, subs) = args.client_counts();
        let version = if args.version == 5 { Version::V5 } else { Version::V4 };
        Ok(LoadPlan { args, targets, version, run_tag, pubs, subs })
    }

    /// The node of a client that has moved on to the next one `moves` times. At first, the pairs use
    /// every combination of nodes equally often.
    pub(super) fn target(&self, role: ClientRole, moves: usize) -> &Target {
        let nodes = self.targets.len() as u32;
        let first = match role {
            role if self.args.connection.subs_port.is_some() => {
                u32::from(matches!(role, ClientRole::Subscriber(_)))
            }
            ClientRole::Subscriber(n) => n % nodes + n / nodes,
            ClientRole::Publisher(n) | ClientRole::Idle(n) | ClientRole::Churn(n) => n,
        };
        &self.targets[(first as usize + moves) % self.targets.len()]
    }

    /// The connections of one thread, subscribers first. Publishers and subscribers are distributed
    /// evenly over all threads.
    pub(super) fn roles(&self, thread: u32) -> Vec<ClientRole> {
        let threads = usize::from(self.args.threads);
        let own_ids = |count: u32| (thread..count).step_by(threads);
        match self.args.pattern {
            Pattern::P2p | Pattern::Fleet | Pattern::FanIn | Pattern::FanOut => own_ids(self.subs)
                .map(ClientRole::Subscriber)
                .chain(own_ids(self.pubs).map(ClientRole::Publisher))
                .collect(),
            Pattern::Idle => own_ids(self.args.clients).map(ClientRole::Idle).collect(),
            Pattern::Churn => own_ids(self.args.clients).map(ClientRole::Churn).collect(),
        }
    }

    /// The number of connections that must be established before the run starts.
    pub(super) fn connections(&self) -> u64 {
        match self.args.pattern {
            Pattern::P2p | Pattern::Fleet | Pattern::FanIn | Pattern::FanOut => {
                u64::from(self.pubs) + u64::from(self.subs)
            }
            Pattern::Idle => u64::from(self.args.clients),
            Pattern::Churn => 0,
        }
    }

    /// The number of subscribers that receive each message.
    pub(super) fn subscribers_per_message(&self) -> u64 {
        match self.args.pattern {
            Pattern::P2p | Pattern::Fleet => 1,
            Pattern::FanIn | Pattern::FanOut => u64::from(self.subs),
            Pattern::Idle | Pattern::Churn => 0,
        }
    }

    pub(super) fn topic(&self, publisher: u32) -> String {
        let prefix = &self.args.topic_prefix;
        let tag = self.run_tag;
        match self.args.pattern {
            Pattern::FanOut => format!("{prefix}/{tag:08x}/all"),
            Pattern::P2p | Pattern::Fleet | Pattern::FanIn | Pattern::Idle | Pattern::Churn => {
                format!("{prefix}/{tag:08x}/{publisher}")
            }
        }
    }

    pub(super) fn filter(&self, subscriber: u32) -> String {
        match self.args.pattern {
            Pattern::FanIn => format!("{}/{:08x}/+", self.args.topic_prefix, self.run_tag),
            Pattern::P2p | Pattern::Fleet | Pattern::FanOut | Pattern::Idle | Pattern::Churn => {
                self.topic(subscriber)
            }
        }
    }

    /// The numbers of the publishers whose messages a subscriber receives.
    pub(super) fn sources(&self, subscriber: u32) -> Range<u32> {
        match self.args.pattern {
            Pattern::P2p | Pattern::Fleet => subscriber..subscriber + 1,
            Pattern::FanIn | Pattern::FanOut => 0..self.pubs,
            Pattern::Idle | Pattern::Churn => 0..0,
        }
    }

    pub(super) fn client_id(&self, role: ClientRole) -> String {
        let prefix = &self.args.topic_prefix;
        let tag = self.run_tag;
        match role {
            ClientRole::Publisher(n) => format!("{prefix}-{tag:08x}-p{n}"),
            ClientRole::Subscriber(n) => format!("{prefix}-{tag:08x}-s{n}"),
            ClientRole::Idle(n) => format!("{prefix}-{tag:08x}-i{n}"),
            ClientRole::Churn(n) => format!("{prefix}-{tag:08x}-c{n}"),
        }
    }

    /// Replaces `%i` in a user name or password with the number of the client.
    pub(super) fn insert_client_number(&self, role: ClientRole, text: &str) -> String {
        let (ClientRole::Publisher(n)
        | ClientRole::Subscriber(n)
        | ClientRole::Idle(n)
        | ClientRole::Churn(n)) = role;
        text.replace("%i", &n.to_string())
    }

    /// The topic filter of a connection, if it subscribes.
    pub(super) fn subscription(&self, role: ClientRole) -> Option<String> {
        match role {
            ClientRole::Subscriber(n) => Some(self.filter(n)),
            ClientRole::Idle(n) if self.args.subscribe => Some(self.filter(n)),
            ClientRole::Publisher(_) | ClientRole::Idle(_) | ClientRole::Churn(_) => None,
        }
    }

    /// Publishers have persistent sessions only in a fleet.
    pub(super) fn keeps_session(&self, role: ClientRole) -> bool {
        self.args.pattern == Pattern::Fleet
            || self.args.persistent
                && matches!(role, ClientRole::Subscriber(_) | ClientRole::Idle(_))
    }

    /// In a fleet, the window also limits the messages to a client.
    pub(super) fn receive_maximum(&self) -> Option<u16> {
        (self.args.pattern == Pattern::Fleet).then_some(self.args.window)
    }
}
