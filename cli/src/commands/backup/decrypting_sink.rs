//! Decryption of an encrypted volume's backup while it is exported.

use std::io;

use stor_backup::{FileSink, Sink};
use stor_encryption::Cipher;

/// A file that receives the plaintext of the sectors written to it.
#[derive(Debug)]
pub(super) struct DecryptingSink {
    pub(super) file: FileSink,
    pub(super) cipher: Cipher,
}

impl Sink for DecryptingSink {
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        if !(data.len() as u64).is_multiple_of(stor_api::size::BLOCK) {
            return Err(io::Error::other("the backup ends within a block"));
        }
        let mut plaintext = data.to_vec();
        self.cipher.decrypt(offset, &mut plaintext);
        self.file.write_at(offset, &plaintext)
    }

    fn existing(&self, _offset: u64, _len: usize) -> io::Result<Option<Vec<u8>>> {
        Ok(None)
    }
}
