//! Records as text, for the traces of the simulation.

use sluice_storage::StorageError;

use crate::application::ApplicationOp;
use crate::codec::{self, take};
use crate::device::Request;
use crate::group::GroupOp;
use crate::partition::Upkeep;
use crate::record::{Content, Copies, Header, Part};

const PAYLOAD_BYTES: usize = 12;

/// Describes a record of the queue log in one line.
pub fn describe_record(record: &[u8]) -> String {
    describe(record).unwrap_or_else(|error| error.to_string())
}

fn describe(record: &[u8]) -> Result<String, StorageError> {
    let (header, mut body) = codec::decode::<Header>(record)?;
    let (body, mut items) = (&mut body, Vec::new());
    while !body.is_empty() {
        items.push(match header.content {
            Content::Copies => {
                let Copies { source, message, recipients, .. } = take(body)?;
                let view = message.0.view();
                let start = view.payload[..view.payload.len().min(PAYLOAD_BYTES)].escape_ascii();
                format!(
                    "{}@{} {} {start} to {recipients:?}",
                    source.log, source.position, view.topic
                )
            }
            Content::Requests { .. } => match take::<(Part, u64)>(body)?.0 {
                Part::Partition => format!("{:?}", take::<Upkeep>(body)?),
                Part::Devices => format!("{:?}", take::<Request>(body)?),
                Part::Groups => format!("{:?}", take::<GroupOp>(body)?),
                Part::Applications => format!("{:?}", take::<ApplicationOp>(body)?),
            },
        });
    }
    Ok(format!("run {} {:?}: {}", header.writer.run(), header.content, items.join("; ")))
}
