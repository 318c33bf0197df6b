//! The topics and payloads of the numbered messages.

/// The longest padding of a payload.
pub(super) const MAX_PADDING: usize = 1500;
const PADDING: [u8; MAX_PADDING] = [b'x'; MAX_PADDING];

/// The messages of one publisher with one QoS. They are numbered from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Series {
    pub publisher: usize,
    pub qos: u8,
}

impl Series {
    pub(super) fn topic(self) -> String {
        format!("load/{}/{}", self.publisher, self.qos)
    }

    /// Six bytes, and the padding.
    pub(super) fn payload(self, number: u32, padding: usize) -> Vec<u8> {
        [&[self.publisher as u8, self.qos][..], &number.to_be_bytes(), &PADDING[..padding]].concat()
    }

    /// The series and number of a payload, or `None` if it is damaged.
    pub fn read(payload: &[u8]) -> Option<(Series, u32)> {
        let (&[publisher, qos], rest) = payload.split_first_chunk()?;
        let (number, padding) = rest.split_first_chunk()?;
        let series = Series { publisher: publisher.into(), qos };
        PADDING.starts_with(padding).then_some((series, u32::from_be_bytes(*number)))
    }
}
