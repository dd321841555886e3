//! Incremental writes to a large state file. Changes are appended to its content as records, until they are as
//! large as the content. The file is then replaced, so the average cost of a change does not depend on its size.
//!
//! ```text
//!  0  magic "\0JNL"
//!  4  length of the payload, u32 LE
//!  8  first 16 bytes of the payload's BLAKE3
//! 24  payload
//! ```
//!
//! Each record is flushed before the next is written, so only the last can be incomplete. It was never
//! acknowledged and is ignored. The first write after a start or an error replaces the file.
//!
//! A file that may get records has format version 2, and any other has version 1.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use stor_satellite_control::state_file::{self, ReplaceError};

const MAGIC: &[u8; 4] = b"\0JNL";

/// The format version of a file that has only its content.
pub(crate) const PLAIN_VERSION: u32 = 1;
/// The format version of a file that may have records.
pub(crate) const JOURNAL_VERSION: u32 = 2;

/// A smaller file is cheap to replace and never has records.
const MIN_CONTENT_BYTES: usize = 16 << 10;

/// The writer of a state file.
#[derive(Debug)]
pub(crate) struct Journal {
    path: PathBuf,
    /// The number of bytes that may still be appended.
    room: usize,
}

impl Journal {
    pub(crate) fn new(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            room: 0,
        }
    }

    /// Atomically replaces the content and the records. `encode` returns the content for a format version.
    pub(crate) fn replace<E: From<ReplaceError>>(
        &mut self,
        encode: impl Fn(u32) -> Result<Vec<u8>, E>,
    ) -> Result<(), E> {
        let content = encode(JOURNAL_VERSION)?;
        // After an error, the file may have either content, so nothing may be appended.
        self.room = 0;
        if content.len() < MIN_CONTENT_BYTES {
            return Ok(state_file::replace(&self.path, &encode(PLAIN_VERSION)?)?);
        }
        state_file::replace(&self.path, &content)?;
        self.room = content.len();
        Ok(())
    }

    /// Appends a record durably. Returns `false` if the caller must replace the file instead.
    pub(crate) fn append(&mut self, payload: &[u8]) -> bool {
        let room = std::mem::take(&mut self.room);
        let Ok(length) = u32::try_from(payload.len()) else {
            return false;
        };
        let record = [
            MAGIC.as_slice(),
            &length.to_le_bytes(),
            &checksum(payload),
            payload,
        ]
        .concat();
        let Some(room) = room.checked_sub(record.len()) else {
            return false;
        };
        let written = OpenOptions::new()
            .append(true)
            .open(&self.path)
            .and_then(|mut file| {
                file.write_all(&record)?;
                file.sync_data()
            });
        match &written {
            Ok(()) => self.room = room,
            Err(error) => {
                tracing::debug!(path = %self.path.display(), %error, "cannot append to a state file");
            }
        }
        written.is_ok()
    }
}

/// Returns the payloads of the records in `tail`, which follows `content`, or `None` if the file is corrupt.
pub(crate) fn records<'a>(content: &[u8], mut tail: &'a [u8]) -> Option<Vec<&'a [u8]>> {
    if content.len() < MIN_CONTENT_BYTES && !tail.is_empty() {
        return None;
    }
    let mut payloads = Vec::new();
    while let Some((payload, rest)) = first_record(tail) {
        payloads.push(payload);
        tail = rest;
    }
    let has_later_record = (1..tail.len()).any(|offset| tail.get(offset..).and_then(first_record).is_some());
    (!has_later_record).then_some(payloads)
}

fn first_record(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.strip_prefix(MAGIC)?.split_first_chunk()?;
    let (sum, rest) = rest.split_first_chunk()?;
    let (payload, rest) = rest.split_at_checked(usize::try_from(u32::from_le_bytes(*length)).ok()?)?;
    (checksum(payload) == *sum).then_some((payload, rest))
}

fn checksum(payload: &[u8]) -> [u8; 16] {
    let mut sum = [0; 16];
    blake3::Hasher::new()
        .update(payload)
        .finalize_xof()
        .fill(&mut sum);
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn torn_last_record_is_ignored_and_earlier_damage_is_corruption() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state");
        let mut journal = Journal::new(&path);
        let content =
            |length| move |version| Ok::<_, ReplaceError>(vec![u8::try_from(version).unwrap(); length]);
        journal.replace(content(5)).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), [1; 5]);
        assert!(!journal.append(b"one"));
        journal.replace(content(MIN_CONTENT_BYTES)).unwrap();
        assert!(journal.append(b"one") && journal.append(b"two"));
        assert!(!journal.append(&vec![0; MIN_CONTENT_BYTES]) && !journal.append(b"three"));

        let file = std::fs::read(&path).unwrap();
        let (content, tail) = file.split_at(MIN_CONTENT_BYTES);
        assert_eq!(content, [2; MIN_CONTENT_BYTES]);
        assert_eq!(records(content, tail).unwrap(), [b"one", b"two"]);
        let first = tail.len() / 2;
        for at in 0..first {
            assert_eq!(records(content, &tail[..first + at]).unwrap(), [b"one"]);
            let mut damaged = tail.to_vec();
            damaged[at] ^= 1;
            assert_eq!(records(content, &damaged), None);
        }
    }
}
