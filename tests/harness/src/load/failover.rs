//! Connects one client, and chooses the next node after a failure.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::connection::{Connection, ConnectionEnd, Failure};
use super::shared::{NODES, Shared};
use crate::support::{Connect, Random};

pub struct Failover {
    shared: Arc<Shared>,
    connect: Connect,
    first_node: usize,
    pub(super) node: usize,
    /// How many calls of [`Shared::reconnect_all`] this client has seen.
    reconnects: u32,
    random: Random,
}

impl Failover {
    pub fn new(shared: &Arc<Shared>, connect: Connect, node: usize, seed: usize) -> Failover {
        let (node, reconnects) = (node % NODES, shared.reconnects());
        let random = Random::seeded(seed as u64 + 1);
        Failover { shared: Arc::clone(shared), connect, first_node: node, node, reconnects, random }
    }

    /// Tries one node after another. Returns `None` if the test is over.
    pub async fn connect(&mut self, buffer: usize) -> Option<Connection> {
        while !self.shared.is_over() {
            if self.reconnects != self.shared.reconnects() {
                self.reconnects = self.shared.reconnects();
                self.node = (self.first_node + self.shared.node_offset()) % NODES;
            }
            let end = match self.shared.open(self.node, &self.connect, buffer).await {
                Ok(connection) => return Some(connection),
                Err(failure) => {
                    self.shared.connect_failed(self.node, failure);
                    match failure {
                        Failure::Refused(3 | 0x88 | 0x9C) => self.unavailable().await,
                        Failure::Refused(code) => self.refused("CONNACK", code),
                        Failure::Unreachable | Failure::TimedOut => ConnectionEnd::Closed,
                    }
                }
            };
            self.next_node(end).await;
        }
        None
    }

    /// Ends the run if the connection must not end this way. Otherwise, waits and moves on to the
    /// next node. In a steady run, a client waits for 100 ms to 1 s, like a device.
    pub async fn next_node(&mut self, end: ConnectionEnd) {
        let end = match end {
            // A node's storage is unavailable, or it is shutting down or draining. 0x8E (Session
            // taken over) can occur, too: the broker may process an earlier, abandoned CONNECT
            // late, and that CONNECT then takes over from this connection.
            ConnectionEnd::Disconnected(0x80 | 0x8B | 0x8E | 0x9C) => self.unavailable().await,
            ConnectionEnd::Disconnected(code) => self.refused("DISCONNECT", code),
            end => end,
        };
        if let ConnectionEnd::Violation(violation) = end {
            return self.shared.report_error(format!("{}: {violation}", self.connect.client_id()));
        }
        let delay_ms = if self.shared.is_strict { 3 } else { 100 + self.random.below(900) };
        sleep(Duration::from_millis(delay_ms as u64)).await;
        self.node = (self.node + 1) % NODES;
    }

    /// A strict run accepts an unavailable node only if there is another one.
    async fn unavailable(&self) -> ConnectionEnd {
        if self.shared.is_strict {
            if self.shared.node_count() <= 1 {
                return ConnectionEnd::Violation("the broker is unavailable".to_owned());
            }
            sleep(Duration::from_millis(100)).await;
        }
        ConnectionEnd::Closed
    }

    fn refused(&self, packet: &str, code: u8) -> ConnectionEnd {
        match self.shared.is_strict {
            true => ConnectionEnd::Violation(format!("{packet} with the code {code:#x}")),
            false => ConnectionEnd::Closed,
        }
    }

    /// Whether this client has to reconnect, or the test is over.
    pub fn must_reconnect(&self) -> bool {
        self.reconnects != self.shared.reconnects() || self.shared.is_over()
    }
}
