//! Collects the entries of a packet trace from all nodes.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use sluice_telemetry::task;
use tokio::runtime::Handle;

use super::answers::Question;
use super::nodes::Nodes;
use super::trace_node::{TracePage, TraceRead};
use crate::trace::record::{TraceEntry, TraceEntryKind};
use crate::trace::traces::{Subject, TooManyTraces};

/// The newest connections, whose numbers the reader remembers.
const KNOWN_CONNECTIONS: usize = 256;

type Answer = Option<Result<TracePage, TooManyTraces>>;

/// A running trace. It ends when this is dropped, or is not read for some time.
pub struct TraceReader {
    nodes: Arc<Nodes>,
    request: TraceRead,
    /// The nodes of the last read, and whether each has answered with a page.
    has_answered: BTreeMap<String, bool>,
    /// The node and its number for each connection, and the number that the reader shows.
    connections: VecDeque<(String, u64, u64)>,
    numbered: u64,
    waiting: u64,
}

impl TraceReader {
    /// When this returns, all nodes that answer record the client. Also returns the first entries.
    pub(super) async fn start(
        nodes: &Arc<Nodes>,
        subject: Subject,
        with_payloads: bool,
    ) -> Result<(Self, Vec<TraceEntry>), TooManyTraces> {
        let id = RandomState::new().hash_one(&subject.client_id);
        let mut reader = Self {
            nodes: Arc::clone(nodes),
            request: TraceRead { id, subject, with_payloads, positions: BTreeMap::new() },
            has_answered: BTreeMap::new(),
            connections: VecDeque::new(),
            numbered: 0,
            waiting: 0,
        };
        let answers = reader.ask().await;
        if let Some(error) = answers.iter().find_map(|(_, answer)| answer.as_ref()?.as_ref().err())
        {
            return Err(*error);
        }
        let entries = reader.merge(answers);
        Ok((reader, entries))
    }

    /// Returns the next entries, the oldest first.
    pub async fn read(&mut self, with_payloads: bool) -> Vec<TraceEntry> {
        self.request.with_payloads = with_payloads;
        let answers = self.ask().await;
        self.merge(answers)
    }

    /// Reports the entries that the last read has left on the nodes.
    pub fn unread(&self) -> Option<TraceEntry> {
        (self.waiting > 0).then(|| TraceEntry::skipped(self.waiting))
    }

    async fn ask(&self) -> Vec<(String, Answer)> {
        self.nodes.ask_all(Question::ReadTrace(self.request.clone())).await
    }

    fn merge(&mut self, answers: Vec<(String, Answer)>) -> Vec<TraceEntry> {
        let mut before = std::mem::take(&mut self.has_answered);
        let is_first_read = before.is_empty();
        let (mut entries, mut notices) = (Vec::new(), Vec::new());
        self.waiting = 0;
        for (node, answer) in answers {
            let had_answered = before.remove(&node);
            self.has_answered.insert(node.clone(), matches!(answer, Some(Ok(_))));
            let notice = match answer {
                Some(Ok(page)) => {
                    let notice = match page.is_new && !is_first_read {
                        true => Some("records from now on; its earlier packets are missing"),
                        false => (had_answered == Some(false)).then_some("answers again"),
                    };
                    entries.extend(self.take_page(&node, page));
                    notice
                }
                _ if had_answered == Some(false) => None,
                Some(Err(_)) => Some("runs too many traces; its packets are missing"),
                None => Some("does not answer; its packets may be missing"),
            };
            notices.extend(notice.map(|text| (node, text)));
        }
        notices.extend(before.into_keys().map(|node| (node, "has left the cluster")));
        entries.sort_by_key(|entry| entry.time);
        entries.iter_mut().for_each(|entry| self.number_connection(entry));
        entries.extend(notices.into_iter().map(|(node, text)| {
            let mut entry = TraceEntry::new(TraceEntryKind::Notice, &format!("node {node} {text}"));
            entry.node = Some(node);
            entry
        }));
        entries
    }

    fn take_page(&mut self, node: &str, mut page: TracePage) -> Vec<TraceEntry> {
        if page.is_new {
            // A node that has restarted uses the same numbers again.
            self.connections.retain(|(known, ..)| known != node);
        }
        self.request.positions.insert(node.to_owned(), page.next);
        self.waiting += page.waiting;
        let mut latest = 0;
        for entry in &mut page.entries {
            // Sorting by time must keep the order of a node's entries.
            latest = entry.time.max(latest);
            (entry.time, entry.node) = (latest, Some(node.to_owned()));
        }
        page.entries
    }

    /// Numbers the connections of all nodes from 1.
    fn number_connection(&mut self, entry: &mut TraceEntry) {
        let Some((node, local)) = entry.node.as_ref().zip(entry.connection) else { return };
        let known = self.connections.iter().find(|known| (&known.0, known.1) == (node, local));
        let known = known.map(|known| known.2);
        entry.connection = Some(known.unwrap_or_else(|| {
            self.numbered += 1;
            self.connections.truncate(KNOWN_CONNECTIONS - 1);
            self.connections.push_front((node.clone(), local, self.numbered));
            self.numbered
        }));
    }
}

impl Drop for TraceReader {
    fn drop(&mut self) {
        let (nodes, id) = (Arc::clone(&self.nodes), self.request.id);
        if Handle::try_current().is_ok() {
            let stop = async move { drop(nodes.ask_all::<()>(Question::StopTrace { id }).await) };
            task::spawn("trace end", stop);
        }
    }
}
