//! A temporary file that only this process can read, because its key is never stored. The age format
//! cannot be read while it is being written.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};

use chacha20::ChaCha20;
use chacha20::cipher::{KeyIvInit, StreamCipher, StreamCipherSeek};
use ring::rand::{SecureRandom, SystemRandom};

/// Holds up to 256 GiB. Each write must either append, or be at offset 0, which discards the contents.
pub struct ScratchFile {
    file: File,
    key: [u8; 32],
    /// The number of writes at offset 0. It is the nonce, so that no key stream is used twice.
    generation: AtomicU64,
}

impl ScratchFile {
    pub fn new(file: File) -> io::Result<Self> {
        let mut key = [0; 32];
        SystemRandom::new()
            .fill(&mut key)
            .map_err(|_| io::Error::other("cannot generate a key"))?;
        Ok(Self { file, key, generation: AtomicU64::new(0) })
    }

    fn apply_key_stream(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let mut nonce = [0_u8; 12];
        nonce[..8].copy_from_slice(&self.generation.load(Ordering::Relaxed).to_le_bytes());
        let mut cipher = ChaCha20::new(&self.key.into(), &nonce.into());
        let applied = cipher.try_seek(offset).and_then(|()| cipher.try_apply_keystream(bytes));
        applied.map_err(|_| io::ErrorKind::FileTooLarge.into())
    }
}

impl FileExt for ScratchFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let count = self.file.read_at(buffer, offset)?;
        self.apply_key_stream(&mut buffer[..count], offset).map(|()| count)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        if offset == 0 {
            self.generation.fetch_add(1, Ordering::Relaxed);
        }
        let mut encrypted = bytes.to_vec();
        self.apply_key_stream(&mut encrypted, offset)?;
        self.file.write_at(&encrypted, offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_disk_sees_neither_the_text_nor_a_repetition() {
        let scratch = ScratchFile::new(tempfile::tempfile().unwrap()).unwrap();
        let read = |file: &dyn FileExt| {
            let mut bytes = [0; 12];
            file.read_exact_at(&mut bytes, 2).map(|()| bytes).unwrap()
        };
        let [first, second] = [(); 2].map(|()| {
            scratch.write_all_at(b"a secret", 0).unwrap();
            scratch.write_all_at(b" value", 8).unwrap();
            assert_eq!(&read(&scratch), b"secret value");
            read(&scratch.file)
        });
        assert!(&first != b"secret value" && first != second);
    }
}
