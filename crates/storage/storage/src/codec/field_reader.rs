//! Reads and writes the fields of stored records.

use crate::operation::StorageError;

/// Reads the fields of a record in order. Numbers are little-endian.
#[derive(Debug)]
pub struct FieldReader<'a> {
    /// The name of the record type, for error messages.
    record: &'static str,
    rest: &'a [u8],
}

impl<'a> FieldReader<'a> {
    pub fn new(record: &'static str, bytes: &'a [u8]) -> Self {
        Self { record, rest: bytes }
    }

    /// Creates a reader after checking the version, which is the first byte of the record.
    pub fn open(record: &'static str, bytes: &'a [u8], version: u8) -> Result<Self, StorageError> {
        let mut reader = Self::new(record, bytes);
        match reader.u8()? {
            found if found == version => Ok(reader),
            found => {
                Err(reader.damaged(&format!("unsupported version {found} (expected {version})")))
            }
        }
    }

    pub fn damaged(&self, text: &str) -> StorageError {
        StorageError::Damaged(format!("{}: {text}", self.record))
    }

    /// The number of unread bytes.
    pub fn len(&self) -> usize {
        self.rest.len()
    }

    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    pub fn take(&mut self, len: usize) -> Result<&'a [u8], StorageError> {
        let Some((taken, rest)) = self.rest.split_at_checked(len) else {
            return Err(self.damaged("the record is too short"));
        };
        self.rest = rest;
        Ok(taken)
    }

    /// Takes all remaining bytes.
    pub fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.rest)
    }

    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], StorageError> {
        let mut array = [0; N];
        array.copy_from_slice(self.take(N)?);
        Ok(array)
    }

    pub fn u8(&mut self) -> Result<u8, StorageError> {
        Ok(self.array::<1>()?[0])
    }

    pub fn u16(&mut self) -> Result<u16, StorageError> {
        Ok(u16::from_le_bytes(self.array()?))
    }

    pub fn u32(&mut self) -> Result<u32, StorageError> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    pub fn u64(&mut self) -> Result<u64, StorageError> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    /// Reads a number written by [`put_varint`].
    pub fn varint(&mut self) -> Result<u64, StorageError> {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.u8()?;
            value |= u64::from(byte & 0x7F) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(self.damaged("a number is too long"))
    }
}

/// Writes a number with seven bits per byte, least significant first.
#[inline]
pub fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}
