//! The oracle: a record of each message, used to detect loss, reordering and duplicates.

/// Time since the start of the test, in units of 100 us.
pub type Ticks = u32;

pub const TICKS_PER_SECOND: u32 = 10_000;

#[derive(Clone, Copy, Debug)]
struct Message {
    sent: Ticks,
    acked: bool,
    /// Its publisher sent it again on another connection, so duplicates are allowed.
    resent: bool,
    /// How many times it was received, up to 255.
    received: u8,
}

/// The messages from one publisher to one subscriber, in order.
#[derive(Debug, Default)]
pub struct MessageHistory {
    /// The number of the first message of the current test case.
    first: u32,
    messages: Vec<Message>,
    /// The index after the latest message that was received.
    next: usize,
    counts: Counts,
}

/// The result for the messages of one case.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub sent: usize,
    pub acked: usize,
    /// Acknowledged to the publisher, and never received.
    pub lost: usize,
    /// Received for the first time after a later message.
    pub reordered: usize,
    /// Received again, with DUP or because the publisher sent it again.
    pub redelivered: usize,
    /// Received again for any other reason.
    pub duplicates: usize,
}

impl MessageHistory {
    /// Drops all messages of the previous case.
    pub fn begin(&mut self) {
        *self = MessageHistory {
            first: self.first + self.messages.len() as u32,
            ..MessageHistory::default()
        };
    }

    /// Records a new message, and returns its number.
    pub fn send(&mut self, now: Ticks) -> u32 {
        self.messages.push(Message { sent: now, acked: false, resent: false, received: 0 });
        self.first + self.messages.len() as u32 - 1
    }

    fn message(&mut self, number: u32) -> Option<&mut Message> {
        self.messages.get_mut(number.checked_sub(self.first)? as usize)
    }

    pub fn resend(&mut self, number: u32) {
        if let Some(message) = self.message(number) {
            message.resent = true;
        }
    }

    pub fn ack(&mut self, number: u32) {
        if let Some(message) = self.message(number) {
            message.acked = true;
        }
    }

    /// Records a received message. Returns its latency if it is the first copy.
    pub fn receive(&mut self, number: u32, dup: bool, now: Ticks) -> Option<Ticks> {
        let next = self.next;
        let message = self.message(number)?;
        message.received = message.received.saturating_add(1);
        let Message { sent, resent, received, .. } = *message;
        if received > 1 {
            let is_allowed = dup || resent;
            self.counts.redelivered += usize::from(is_allowed);
            self.counts.duplicates += usize::from(!is_allowed);
            return None;
        }
        let index = (number - self.first) as usize;
        if index < next {
            self.counts.reordered += 1;
        } else {
            self.next = index + 1;
        }
        Some(now.saturating_sub(sent))
    }

    /// When the next message for the subscriber was sent, and whether it is acknowledged.
    pub fn next(&self) -> Option<(Ticks, bool)> {
        self.messages.get(self.next).map(|message| (message.sent, message.acked))
    }

    pub fn sent_at(&self, number: u32) -> Option<Ticks> {
        let index = number.checked_sub(self.first)? as usize;
        self.messages.get(index).map(|message| message.sent)
    }

    /// Whether all messages are acknowledged and received.
    pub fn all_received(&self) -> bool {
        let mut latest_first = self.messages.iter().rev();
        latest_first.all(|message| message.acked && message.received > 0)
    }

    pub fn counts(&self) -> Counts {
        let count =
            |predicate: fn(&&Message) -> bool| self.messages.iter().filter(predicate).count();
        Counts {
            sent: self.messages.len(),
            acked: count(|message| message.acked),
            lost: count(|message| message.acked && message.received == 0),
            ..self.counts
        }
    }

    pub fn received(&self) -> usize {
        self.messages.iter().filter(|message| message.received > 0).count()
    }

    /// The number of lost messages, and when the first and the last of them was sent.
    pub fn losses(&self) -> Option<(usize, Ticks, Ticks)> {
        let is_lost = |message: &&Message| message.acked && message.received == 0;
        let mut lost = self.messages.iter().filter(is_lost).map(|message| message.sent);
        let first = lost.next()?;
        let (count, last) = lost.fold((1, first), |(count, _), sent| (count + 1, sent));
        Some((count, first, last))
    }
}

impl Counts {
    pub fn add(&mut self, other: Counts) {
        self.sent += other.sent;
        self.acked += other.acked;
        self.lost += other.lost;
        self.reordered += other.reordered;
        self.redelivered += other.redelivered;
        self.duplicates += other.duplicates;
    }
}

#[test]
fn lost_reordered_and_repeated_messages_are_counted() {
    let mut history = MessageHistory::default();
    (0..6).for_each(|now| _ = history.send(now));
    (0..5).for_each(|number| history.ack(number));
    history.resend(3);
    for (number, dup) in [(0, false), (2, false), (1, false), (0, true), (2, false), (3, false)] {
        history.receive(number, dup, 10);
    }
    assert_eq!(history.receive(3, false, 10), None);
    let found = history.counts();
    let expected =
        Counts { sent: 6, acked: 5, lost: 1, reordered: 1, redelivered: 2, duplicates: 1 };
    assert_eq!(found, expected);
    assert_eq!((history.next(), history.losses()), (Some((4, true)), Some((1, 4, 4))));
    assert!(!history.all_received());
}
