//! A reader's place in a log, without I/O. It detects that Kafka has lost the log's tail.
//!
//! The last record that a reader has passed is its *anchor*. Kafka can only lose records when it
//! elects a leader, which begins a new term. So the cursor fetches its anchor again when it starts,
//! when it meets a new term, and when librdkafka reports a truncation. If the anchor is gone or has
//! another term, the tail was lost.
//!
//! librdkafka's own detection is not enough. It needs the term of the last fetched batch, which it
//! does not have when it starts to fetch a log.

use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use sluice_cluster_services::{Bounds, Read, ReadFrom, Record, RecordNumber};
use sluice_storage::{LogOffset, StorageError};

use super::consumer::Fetched;
use crate::kafka::scan::{is_out_of_range, is_permanent, is_unsupported, may_have_skipped};

/// A record counts as damaged once this many fetches of it have returned invalid data.
const MAX_INVALID_FETCHES: u32 = 10;

/// What the reader must do next.
#[derive(Debug)]
pub(super) enum Step {
    Continue,
    Deliver(Record),
    /// Discard what was fetched, and fetch from [`Cursor::fetch_from`].
    Refetch,
    /// Ask Kafka for the bounds, and pass them to [`Cursor::locate`].
    Locate,
    /// Like `Refetch`, but first return this to the caller.
    Report(Read),
    Fail(StorageError),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The next fetched record should be the anchor.
    Checking,
    Reading,
    /// The anchor is lost, and the start of the log is not known yet.
    Lost,
    /// Skips the records that have survived a loss.
    Searching,
}

pub(super) struct Cursor {
    is_compacted: bool,
    phase: Phase,
    next: RecordNumber,
    anchor: Option<LogOffset>,
    /// The highest position that was passed, even if its record is lost.
    highest: LogOffset,
    /// The anchor was fetched after this term had begun.
    checked_term: u32,
    invalid_fetches: u32,
}

impl Cursor {
    pub(super) fn new(from: ReadFrom, is_compacted: bool) -> Self {
        let (highest, next) = match from {
            ReadFrom::After(position) => (position, RecordNumber::at(position).next()),
            ReadFrom::Number(number) => (LogOffset::ZERO, number.max(RecordNumber::FIRST)),
        };
        let anchor = (highest != LogOffset::ZERO).then_some(highest);
        let phase = if anchor.is_some() { Phase::Checking } else { Phase::Reading };
        Self { is_compacted, phase, next, anchor, highest, checked_term: 0, invalid_fetches: 0 }
    }

    /// `None` while it is uncertain where reading continues.
    pub(super) fn next_number(&self) -> Option<RecordNumber> {
        matches!(self.phase, Phase::Checking | Phase::Reading).then_some(self.next)
    }

    pub(super) fn fetch_from(&self) -> RecordNumber {
        self.anchor.filter(|_| self.phase == Phase::Checking).map_or(self.next, RecordNumber::at)
    }

    pub(super) fn advance(&mut self, item: Fetched) -> Step {
        match (item, self.phase) {
            (Fetched::Record { number, term, content }, _) => {
                let Some(position) = number.in_term(term) else {
                    return damaged("its offsets or leader epochs are too high");
                };
                self.examine(position, term).unwrap_or_else(|| {
                    content.map_or(Step::Continue, |new| {
                        Step::Deliver(Record { position, key: new.key, value: new.value })
                    })
                })
            }
            // A new leader may not show all its records yet, but then it tells no bounds either.
            (Fetched::End(end), Phase::Checking) if end == self.fetch_from() => Step::Locate,
            (Fetched::End(_), Phase::Searching) => self.end_search(),
            (Fetched::End(end), _) => {
                self.next = self.next.max(end);
                Step::Continue
            }
            (Fetched::Error(code), _) => self.handle_error(code),
        }
    }

    /// Returns `None` if the record is the next one for the caller.
    fn examine(&mut self, position: LogOffset, term: u32) -> Option<Step> {
        match self.phase {
            Phase::Checking if self.anchor == Some(position) => {
                self.phase = Phase::Reading;
                return Some(Step::Continue);
            }
            Phase::Checking if RecordNumber::at(position) == self.fetch_from() => {
                self.phase = Phase::Lost;
                return Some(Step::Locate);
            }
            // Compaction has removed the anchor.
            Phase::Checking => self.phase = Phase::Reading,
            Phase::Lost => return Some(Step::Locate),
            Phase::Searching if position > self.highest => return Some(self.end_search()),
            Phase::Searching => {
                self.pass(position);
                return Some(Step::Continue);
            }
            Phase::Reading => {}
        }
        let is_earlier = |anchor| RecordNumber::at(anchor).in_term(term) != Some(anchor);
        if term > self.checked_term && self.anchor.is_some_and(is_earlier) {
            (self.checked_term, self.phase) = (term, Phase::Checking);
            return Some(Step::Refetch);
        }
        if position <= self.highest {
            return Some(damaged("a position repeats, so the topic was probably recreated"));
        }
        self.pass(position);
        None
    }

    fn pass(&mut self, position: LogOffset) {
        self.next = RecordNumber::at(position).next();
        self.anchor = Some(position);
        self.highest = self.highest.max(position);
        self.invalid_fetches = 0;
    }

    fn end_search(&mut self) -> Step {
        self.phase = Phase::Reading;
        Step::Report(Read::TailLost)
    }

    fn handle_error(&mut self, code: RDKafkaErrorCode) -> Step {
        let error = KafkaError::MessageConsumption(code);
        if is_out_of_range(&error) {
            Step::Locate
        } else if is_permanent(&error) {
            Step::Fail(StorageError::Rejected(format!("no permission to read ({code})")))
        } else if is_unsupported(&error) {
            damaged("the next record is damaged, or has an unsupported format or compression")
        } else if may_have_skipped(&error) {
            self.invalid_fetches += 1;
            if self.invalid_fetches < MAX_INVALID_FETCHES {
                return Step::Refetch;
            }
            damaged("the next record has a wrong checksum, or Kafka sends malformed responses")
        } else {
            // librdkafka retries.
            Step::Continue
        }
    }

    pub(super) fn locate(&mut self, Bounds { first, end }: Bounds) -> Step {
        if self.next > end || matches!(self.phase, Phase::Lost | Phase::Searching) {
            // A reader that has passed no record cannot tell the survivors from newer records.
            self.next = if self.highest == LogOffset::ZERO { end } else { first };
            (self.anchor, self.phase) = (None, Phase::Searching);
        } else if self.next < first && !self.is_compacted {
            return Step::Report(Read::Trimmed);
        } else {
            self.next = self.next.max(first);
            self.anchor = self.anchor.filter(|anchor| RecordNumber::at(*anchor) >= first);
            self.phase = if self.anchor.is_some() { Phase::Checking } else { Phase::Reading };
        }
        Step::Refetch
    }
}

fn damaged(text: &str) -> Step {
    Step::Fail(sluice_cluster_services::damaged(text))
}

#[cfg(test)]
mod tests {
    use sluice_cluster_services::NewRecord;

    use super::*;

    fn after(number: u64, term: u32) -> Cursor {
        Cursor::new(ReadFrom::After(RecordNumber::new(number).in_term(term).unwrap()), false)
    }

    /// Reads to the end of a log whose records, from number `first` on, have these terms.
    fn read(cursor: &mut Cursor, first: u64, terms: &[u32]) -> String {
        let end = RecordNumber::new(first + terms.len() as u64);
        let bounds = Bounds { first: RecordNumber::new(first), end };
        let mut seen = Vec::new();
        loop {
            let number = cursor.fetch_from();
            let term = number.get().checked_sub(first).and_then(|at| terms.get(at as usize));
            let mut step = cursor.advance(match term {
                Some(&term) => Fetched::Record { number, term, content: Some(NewRecord::new("")) },
                None if number == end => Fetched::End(end),
                None => Fetched::Error(RDKafkaErrorCode::AutoOffsetReset),
            });
            if matches!(step, Step::Locate) {
                step = cursor.locate(bounds);
            }
            match step {
                Step::Continue if number == end => return seen.join(" "),
                Step::Deliver(_) => seen.push(number.get().to_string()),
                Step::Report(Read::Trimmed) => return "trimmed".into(),
                Step::Report(_) => seen.push("lost".into()),
                Step::Fail(_) => return "failed".into(),
                Step::Continue | Step::Refetch | Step::Locate => {}
            }
        }
    }

    #[test]
    fn starting_and_running_readers_tell_a_lost_tail_from_an_election_and_from_trimming() {
        for (first, terms, expected) in [
            (1, &[1, 1, 1, 1, 2, 5][..], "4 5 6"),
            (1, &[1, 1, 1, 2], "4"),
            (1, &[1, 1], "lost"),
            (1, &[], "lost"),
            (1, &[1, 2], "lost 2"),
            (1, &[1, 2, 2, 2, 3], "lost 2 3 4 5"),
            (2, &[2, 2, 2], "lost 2 3 4"),
            (4, &[2], "4"),
            (5, &[1], "trimmed"),
        ] {
            assert_eq!(read(&mut after(3, 1), first, terms), expected, "{terms:?}");
            let mut running = after(0, 0);
            assert_eq!(read(&mut running, 1, &[1, 1, 1]), "1 2 3");
            assert_eq!(read(&mut running, first, terms), expected, "{terms:?}");
        }
    }

    #[test]
    fn a_record_at_a_used_position_is_an_error() {
        let mut cursor = after(3, 1);
        assert_eq!(read(&mut cursor, 1, &[]), "lost");
        assert_eq!(read(&mut cursor, 1, &[0]), "failed");
    }
}
