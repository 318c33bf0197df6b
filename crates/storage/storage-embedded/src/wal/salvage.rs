//! Finds the readable frames of a damaged log, and writes segments from which it can be replayed.
//!
//! Queues point to frames, so every frame keeps its offset. A filler frame takes the place of
//! unreadable bytes between two frames. If the end of a segment or a whole segment is lost, the
//! next header says where the valid data ends, as it does after a crash.

use std::fs::File;
use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use sluice_storage::{LogIncarnation, LogOffset, StorageError};
use sluice_storage_io::Disk;

use super::format::{self, FRAME_HEADER, FrameHeader, HEADER_BLOCK, SegmentHeader};
use super::recover::{follows_seal, open_segments, predecessor_end, random_incarnation};
use super::segment_reader::{SegmentReader, Stop, StopReason};
use super::types::{FrameKind, ReplayCallback};

/// Everything that is readable in a log.
pub(crate) struct SalvagedLog {
    pub(crate) incarnation: LogIncarnation,
    pub(crate) losses: Vec<LogLoss>,
    segments: Vec<Segment>,
}

pub(crate) struct LogLoss {
    /// Empty if no frame is lost.
    pub(crate) offsets: Range<LogOffset>,
    /// Includes the path of the file.
    pub(crate) problem: String,
    /// The headers of the lost frames are readable, and show that they contained only messages.
    pub(crate) has_only_messages: bool,
}

struct Segment {
    reader: SegmentReader,
    header_problem: Option<String>,
    /// The runs of readable frames. The first begins at the segment's base, and may be empty.
    runs: Vec<Range<LogOffset>>,
    stop: Stop,
}

impl Segment {
    /// Reads the frames below `limit`.
    fn read(
        mut reader: SegmentReader,
        header_problem: Option<String>,
        limit: LogOffset,
    ) -> Result<Self, StorageError> {
        let (mut runs, mut from) = (Vec::new(), reader.header.base);
        let stop = loop {
            let stop = reader.check_range(from..limit)?;
            runs.push(from..stop.at);
            let Some(next) = reader.frame_after(stop, limit)? else { break stop };
            from = next;
        };
        reader.close();
        Ok(Self { reader, header_problem, runs, stop })
    }

    fn base(&self) -> LogOffset {
        self.reader.header.base
    }

    fn header(&self) -> Option<SegmentHeader> {
        self.header_problem.is_none().then_some(self.reader.header)
    }

    fn holes(&self) -> impl Iterator<Item = Range<LogOffset>> {
        self.runs.array_windows().map(|[run, next]| run.end..next.start)
    }

    /// The end of the offsets that the segment has reserved or used.
    fn reserved_end(&self) -> LogOffset {
        self.reader.header.capacity_end().max(self.stop.at + FRAME_HEADER as u64)
    }

    /// Whether the header of the next segment describes the end of this one.
    fn is_linked_from(&self, next: &SegmentHeader) -> bool {
        let is_sealed = self.stop.reason == StopReason::Sealed;
        next.previous == self.base()
            && (next.previous_end == self.stop.at
                || (next.previous_end == LogOffset::ZERO && is_sealed))
    }
}

impl SalvagedLog {
    /// `disk` is `None` if the log's folder is missing. Fails if a segment does not have the
    /// `expected` incarnation.
    pub(crate) fn read(
        disk: Option<&Arc<dyn Disk>>,
        expected: Option<LogIncarnation>,
    ) -> Result<Self, StorageError> {
        let mut incarnation = expected;
        let mut valid: Vec<(SegmentReader, Option<String>)> = Vec::new();
        for (reader, problem) in disk.map(open_segments).transpose()?.unwrap_or_default() {
            let header = reader.header;
            if problem.is_none() {
                if *incarnation.get_or_insert(header.incarnation) != header.incarnation {
                    let problem = "the segment belongs to another data folder; move it away";
                    return Err(reader.damaged(header.base, problem));
                }
                if !follows_seal(&header) {
                    valid.retain(|(earlier, _)| earlier.header.base <= header.previous);
                }
            }
            valid.push((reader, problem));
        }
        let incarnation = incarnation.unwrap_or_else(random_incarnation);
        let mut log = Self { incarnation, losses: Vec::new(), segments: Vec::new() };
        let mut valid = valid.into_iter().peekable();
        while let Some((mut reader, problem)) = valid.next() {
            reader.header.incarnation = incarnation;
            let limit =
                valid.peek().map_or(LogOffset::MAX, |(next, _)| predecessor_end(&next.header));
            log.segments.push(Segment::read(reader, problem, limit)?);
        }
        for index in 0..log.segments.len() {
            log.losses.extend(log.losses_of(index)?);
            log.segments[index].reader.close();
        }
        Ok(log)
    }

    fn losses_of(&self, index: usize) -> Result<Vec<LogLoss>, StorageError> {
        let (segment, previous) = (&self.segments[index], self.segments[..index].last());
        let reader = &segment.reader;
        let unknown = |offsets, problem| LogLoss { offsets, problem, has_only_messages: false };
        let mut losses = Vec::new();
        if let Some(problem) = &segment.header_problem {
            losses.push(unknown(segment.base()..segment.base(), problem.clone()));
        } else if reader.header.previous != previous.map_or(LogOffset::ZERO, Segment::base) {
            let start = previous.map_or(LogOffset::ZERO, |previous| previous.stop.at);
            let end = predecessor_end(&reader.header);
            losses.push(unknown(start..end, reader.missing_predecessor()));
        }
        for offsets in segment.holes() {
            let bytes = offsets.end - offsets.start;
            let problem = reader.describe(offsets.start, &format!("{bytes} bytes are unreadable"));
            let has_only_messages = reader.has_only_messages(offsets.clone())?;
            losses.push(LogLoss { offsets, problem, has_only_messages });
        }
        if self.has_lost_its_end(index)? {
            let next = self.segments.get(index + 1);
            let end = next.map_or(LogOffset::MAX, |next| predecessor_end(&next.reader.header));
            let problem = "the data that follows is damaged, incomplete or missing";
            losses.push(unknown(segment.stop.at..end, reader.describe(segment.stop.at, problem)));
        }
        Ok(losses)
    }

    fn has_lost_its_end(&self, index: usize) -> Result<bool, StorageError> {
        let (segment, later) = (&self.segments[index], &self.segments[index + 1..]);
        let (reader, end) = (&segment.reader, segment.stop.at);
        let next = later.first().and_then(Segment::header);
        let next = next.filter(|next| next.previous == segment.base());
        let has_later_frames = later.iter().any(|later| later.stop.at > later.base());
        Ok(match segment.stop.reason {
            StopReason::Limit | StopReason::Closed => false,
            StopReason::Sealed => later.is_empty(),
            StopReason::Broken => {
                next.is_some_and(|next| !follows_seal(&next) || has_later_frames)
                    || reader.has_remains(end, next.is_some())?
            }
        })
    }

    /// The end of the offsets that the remaining segments have reserved, or 0 if there are none.
    pub(crate) fn reserved_end(&self) -> LogOffset {
        self.segments.last().map_or(LogOffset::ZERO, Segment::reserved_end)
    }

    /// Visits all readable frames in order.
    pub(crate) fn visit(&mut self, visit: ReplayCallback<'_>) -> Result<(), StorageError> {
        for Segment { reader, runs, .. } in &mut self.segments {
            runs.iter().try_for_each(|run| reader.replay(run.clone(), visit))?;
            reader.close();
        }
        Ok(())
    }

    pub(crate) fn is_readable(&self, offset: LogOffset) -> bool {
        let count = self.segments.partition_point(|segment| segment.base() <= offset);
        let segment = self.segments[..count].last();
        segment.is_some_and(|segment| segment.runs.iter().any(|run| run.contains(&offset)))
    }

    /// Writes new versions of the segments in `source` that need one, and an empty last segment.
    pub(crate) fn write(&self, source: &Path, target: &Path, plan: &LogPlan) -> io::Result<()> {
        let mut link = SegmentHeader {
            base: self.reserved_end().max(plan.unused_from).max(format::FIRST_BASE),
            capacity: FRAME_HEADER as u64,
            incarnation: self.incarnation,
            previous: LogOffset::ZERO,
            previous_end: LogOffset::ZERO,
            synced: LogOffset::ZERO,
        };
        for (index, segment) in self.segments.iter().enumerate() {
            let (base, previous) = (segment.base(), self.segments[..index].last());
            let capacity = segment.reserved_end() - base;
            let has_usable_header = segment.header().is_some_and(|header| {
                let is_linked = previous.map_or(header.previous == LogOffset::ZERO, |previous| {
                    previous.is_linked_from(&header)
                });
                header.capacity == capacity
                    && (is_linked || predecessor_end(&header) <= plan.replay_from)
            });
            let fillers: Vec<_> = segment.holes().flat_map(|hole| plan.fillers(hole)).collect();
            if !has_usable_header || !fillers.is_empty() {
                let name = format::file_name(base);
                let len = HEADER_BLOCK + (segment.stop.end_with_seal() - base);
                let mut file = File::create_new(target.join(&name))?;
                io::copy(&mut File::open(source.join(&name))?.take(len), &mut file)?;
                for filler in fillers {
                    let frame = plan.filler_frame(&filler, self.incarnation);
                    file.write_all_at(&frame, filler.start - base + HEADER_BLOCK)?;
                }
                write_header(&file, &SegmentHeader { base, capacity, ..link })?;
            }
            (link.previous, link.previous_end) = (base, segment.stop.at);
        }
        write_header(&File::create_new(target.join(format::file_name(link.base)))?, &link)
    }
}

/// What the engine needs from a repaired log.
pub(crate) struct LogPlan {
    pub(crate) replay_from: LogOffset,
    /// A second offset at which reading begins. No filler may span it.
    pub(crate) consume_from: LogOffset,
    /// The state refers to offsets below this one, so new frames must not use them.
    pub(crate) unused_from: LogOffset,
    /// The kind and the metadata of a frame that has no effect, even if zeros follow the metadata.
    pub(crate) filler: (FrameKind, Vec<u8>),
}

impl LogPlan {
    fn fillers(&self, hole: Range<LogOffset>) -> impl Iterator<Item = Range<LogOffset>> {
        let start = self.replay_from.clamp(hole.start, hole.end);
        let middle = self.consume_from.clamp(start, hole.end);
        [start..middle, middle..hole.end].into_iter().filter(|part| !part.is_empty())
    }

    /// A filler always fits, because it replaces whole frames, and each frame has some data.
    fn filler_frame(&self, offsets: &Range<LogOffset>, incarnation: LogIncarnation) -> Vec<u8> {
        let (kind, mut metadata) = self.filler.clone();
        metadata.resize((offsets.end - offsets.start) as usize - FRAME_HEADER, 0);
        let header = FrameHeader {
            data_crc: format::data_crc(&metadata, &[]),
            synced: LogOffset::ZERO,
            metadata_len: metadata.len() as u32,
            body_len: 0,
            kind: kind as u8,
        };
        [&header.encode(offsets.start, incarnation)[..], &metadata].concat()
    }
}

/// Replaces the whole header block, and syncs the file.
fn write_header(file: &File, header: &SegmentHeader) -> io::Result<()> {
    let mut block = header.encode().to_vec();
    block.resize(HEADER_BLOCK as usize, 0);
    file.write_all_at(&block, 0)?;
    file.sync_all()
}
