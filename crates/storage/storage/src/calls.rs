//! Questions from one node to another, for administrators. A question or its answer can be lost,
//! so every caller needs a time limit.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};

use crate::codec::{decode_row, encode_row};
use crate::ids::RunId;

/// The messages that can wait in each direction. Further ones are lost.
const MAX_WAITING: usize = 256;

/// A question that another node has sent.
#[derive(Debug, Serialize, Deserialize)]
pub struct Call {
    node: String,
    run: RunId,
    number: u64,
    question: Vec<u8>,
}

impl Call {
    pub fn question(&self) -> &[u8] {
        &self.question
    }
}

#[derive(Serialize, Deserialize)]
enum Message {
    Call(Call),
    Answer { run: RunId, number: u64, answer: Vec<u8> },
}

#[derive(Debug)]
struct Mailbox<T>(mpsc::Sender<T>, tokio::sync::Mutex<mpsc::Receiver<T>>);

impl<T> Mailbox<T> {
    fn new() -> Self {
        let (sender, receiver) = mpsc::channel(MAX_WAITING);
        Self(sender, receiver.into())
    }

    fn put(&self, item: T) {
        drop(self.0.try_send(item));
    }

    async fn take(&self) -> T {
        self.1.lock().await.recv().await.expect("the mailbox holds a sender")
    }
}

/// Matches answers with their questions. The cluster carries the messages.
#[derive(Debug)]
pub struct Calls {
    node: Arc<str>,
    run: RunId,
    next_number: AtomicU64,
    unanswered: Mutex<BTreeMap<u64, oneshot::Sender<Vec<u8>>>>,
    incoming: Mailbox<Call>,
    outgoing: Mailbox<(String, Bytes)>,
}

impl Calls {
    pub(crate) fn new(node: &str, run: RunId) -> Self {
        Self {
            node: Arc::from(node),
            run,
            next_number: AtomicU64::new(0),
            unanswered: Mutex::default(),
            incoming: Mailbox::new(),
            outgoing: Mailbox::new(),
        }
    }

    pub fn ask(&self, node: &str, question: Vec<u8>) -> oneshot::Receiver<Vec<u8>> {
        let (sender, answer) = oneshot::channel();
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let mut unanswered = self.unanswered.lock();
        unanswered.retain(|_, caller| !caller.is_closed());
        unanswered.insert(number, sender);
        let call = Call { node: self.node.to_string(), run: self.run, number, question };
        self.outgoing.put((node.to_owned(), encode_row(&Message::Call(call))));
        answer
    }

    /// Waits for a question. Cancel safe: yes.
    pub async fn next_call(&self) -> Call {
        self.incoming.take().await
    }

    pub fn answer(&self, Call { node, run, number, .. }: Call, answer: Vec<u8>) {
        self.outgoing.put((node, encode_row(&Message::Answer { run, number, answer })));
    }

    // === called by the cluster ===

    /// Waits for a message to send, and returns it with the name of its receiver.
    pub async fn next_outgoing(&self) -> (String, Bytes) {
        self.outgoing.take().await
    }

    pub fn receive(&self, message: &[u8]) {
        match decode_row(message, "call") {
            Ok(Message::Call(call)) => self.incoming.put(call),
            Ok(Message::Answer { run, number, answer }) => {
                if run == self.run
                    && let Some(caller) = self.unanswered.lock().remove(&number)
                {
                    drop(caller.send(answer));
                }
            }
            Err(error) => tracing::debug!(%error, "skipping a message from another node"),
        }
    }
}
