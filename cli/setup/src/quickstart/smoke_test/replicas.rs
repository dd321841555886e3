//! Byte-for-byte comparison of the replica files of a detached volume.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use crate::error::Failure;
use crate::quickstart::directory::io_failure;

const CHUNK: u64 = 1 << 20;

/// Returns the path of a replica's data file in a file pool.
pub(crate) fn data_file(pool: &Path, volume: &str, replica: u32) -> PathBuf {
    pool.join(volume).join(format!("r{replica}.data"))
}

/// The result of a successful comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Comparison {
    pub(crate) replicas: usize,
    /// Bytes in chunks that are not all zero.
    pub(crate) data: u64,
}

/// Compares all files chunk by chunk. A file shorter than `size` is treated as padded with zeros, like its
/// volume.
pub(crate) fn compare(files: &[(String, PathBuf)], size: u64) -> Result<Comparison, Failure> {
    let mut readers = Vec::new();
    for (node, path) in files {
        let file = File::open(path).map_err(|e| io_failure("open", path, &e))?;
        readers.push(ReplicaReader {
            node,
            path,
            file,
            bytes: vec![0; usize::try_from(CHUNK).unwrap_or(0)],
        });
    }
    // Slices are compared by memcmp; bytes one by one are slow in a debug build.
    let zeros = vec![0_u8; usize::try_from(CHUNK).unwrap_or(0)];
    let mut data = 0;
    let mut offset = 0;
    while offset < size {
        let length = CHUNK.min(size - offset);
        for reader in &mut readers {
            reader
                .read(length)
                .map_err(|e| io_failure("read", reader.path, &e))?;
        }
        if let Some((first, others)) = readers.split_first() {
            if let Some(other) = others.iter().find(|other| other.bytes != first.bytes) {
                return Err(first.differs_from(other, offset));
            }
            if first.bytes != zeros {
                data += length;
            }
        }
        offset += length;
    }
    Ok(Comparison {
        replicas: readers.len(),
        data,
    })
}

/// An open replica file and its current chunk.
struct ReplicaReader<'a> {
    node: &'a str,
    path: &'a Path,
    file: File,
    bytes: Vec<u8>,
}

impl ReplicaReader<'_> {
    fn differs_from(&self, other: &Self, offset: u64) -> Failure {
        let at = self
            .bytes
            .iter()
            .zip(&other.bytes)
            .position(|(a, b)| a != b)
            .unwrap_or(0);
        let at = offset + u64::try_from(at).unwrap_or(0);
        Failure::failed(format!("the replicas on {} and {} differ", self.node, other.node))
            .detail(format!("the first difference is at byte {at}"))
    }

    /// Reads the next `length` bytes. The rest of the chunk, including anything past the end of the file, is
    /// filled with zeros.
    fn read(&mut self, length: u64) -> std::io::Result<()> {
        let wanted = usize::try_from(length).unwrap_or(0).min(self.bytes.len());
        let mut filled = 0;
        while let Some(rest) = self.bytes.get_mut(filled..wanted).filter(|rest| !rest.is_empty()) {
            match self.file.read(rest) {
                Ok(0) => break,
                Ok(count) => filled += count,
                Err(e) if e.kind() == std::io::ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }
        if let Some(rest) = self.bytes.get_mut(filled..) {
            rest.fill(0);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_byte_mismatch_is_found_and_short_files_are_zero_padded() {
        let dir = tempfile::tempdir().unwrap();
        let size = 3 * CHUNK + 4096;
        let file = |name: &str, bytes: &[u8]| {
            let path = dir.path().join(name);
            std::fs::write(&path, bytes).unwrap();
            (name.to_owned(), path)
        };
        let mut bytes = vec![0_u8; usize::try_from(size).unwrap()];
        bytes[5] = 1;
        let (a, short) = (file("s1", &bytes), file("s2", &bytes[..4096]));
        let same = compare(&[a.clone(), short], size).unwrap();
        assert_eq!(
            same,
            Comparison {
                replicas: 2,
                data: CHUNK
            }
        );
        bytes[2_500_000] = 9;
        let failure = compare(&[a, file("s3", &bytes)], size).unwrap_err();
        assert!(
            failure.title.contains("s1 and s3") && failure.detail.contains("2500000"),
            "{failure:?}"
        );
    }
}
