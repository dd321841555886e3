//! Imports and exports: their API objects, and the checksums on which clients and nodes agree.
//!
//! A transfer moves its data in chunks, each in one request. It ends unless its client renews it regularly.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::objects::VolumeSpec;

/// The unit of the content checksum, and of the search for zeroes.
pub const BLOCK_BYTES: usize = 64 << 10;
/// Maximum length of the data in one request or response.
pub const MAX_CHUNK_BYTES: usize = 1 << 20;
/// The volume property that holds the length of an imported image, if the volume's size had to be rounded up.
pub const IMAGE_BYTES_PROPERTY: &str = "stor/image-bytes";
/// The volume property that accompanies [`IMAGE_BYTES_PROPERTY`]: the checksum of the data as it was imported.
pub const IMAGE_CHECKSUM_PROPERTY: &str = "stor/image-checksum";
/// The problem code for an import whose name is held by an earlier import, or by a volume being deleted.
pub const NAME_BUSY: &str = "name-busy";

static ZEROES: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// Request to create a volume from data that the client sends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportRequest {
    /// A new UUID, chosen by the client. Repeating the request with it returns the same transfer.
    pub id: String,
    /// The volume to create.
    pub volume: VolumeSpec,
}

impl ImportRequest {
    /// The import `id` into a new volume.
    pub fn new(id: String, volume: VolumeSpec) -> Self {
        Self { id, volume }
    }
}

/// Request to read a snapshot, or the current contents of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ExportRequest {
    /// A new UUID, chosen by the client. Repeating the request with it returns the same transfer.
    pub id: String,
    /// Volume name.
    pub volume: String,
    /// Snapshot name. If absent, a snapshot is taken, and deleted when the transfer ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
}

impl ExportRequest {
    /// The export `id` of a volume or of one of its snapshots.
    pub fn new(id: String, volume: String, snapshot: Option<String>) -> Self {
        Self { id, volume, snapshot }
    }
}

/// The client's statement that it has sent all data of an import.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportSummary {
    /// The content checksum of the data that was sent, as 64 hexadecimal digits.
    pub checksum: String,
    /// Length of the image in bytes.
    pub image_bytes: u64,
}

impl ImportSummary {
    /// The summary of an image of `image_bytes`.
    pub fn new(checksum: String, image_bytes: u64) -> Self {
        Self {
            checksum,
            image_bytes,
        }
    }
}

/// The state of a transfer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum TransferState {
    /// The snapshot of an export is being taken.
    #[default]
    Preparing,
    /// Data can be written or read.
    Open,
    /// The nodes compare the data of an import with its checksum.
    Verifying,
    /// The volume of an import is ready.
    Complete,
    /// The transfer cannot continue.
    Failed,
}

/// An import or an export.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Transfer {
    /// Transfer ID.
    pub id: String,
    /// Current state.
    pub state: TransferState,
    /// Why the transfer has failed or waits; otherwise empty.
    pub reason: String,
    /// Volume name.
    pub volume: String,
    /// Name of the snapshot that an export reads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    /// Size of the volume or snapshot in bytes.
    pub size_bytes: u64,
    /// Logical sector size of the volume in bytes.
    pub sector_size: u32,
    /// The wrapped data key, if the volume is encrypted. The transferred data is then ciphertext.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wrapped_key: Option<String>,
    /// Length of the image that the volume was imported from, if the size is that length rounded up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_bytes: Option<u64>,
    /// Checksum of the stored data after that import. `image_bytes` applies only while the data has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_checksum: Option<String>,
    /// While verifying: the offset that the slowest node has reached.
    pub verified_bytes: u64,
    /// The export has read data that no replica of the snapshot can verify, although the volume has checksums.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unverified: bool,
}

/// Whether an image of `image_bytes` needs padding, and no more, to fill a volume of `size` bytes.
pub fn is_padded(image_bytes: u64, size: u64) -> bool {
    image_bytes < size && volume_size(image_bytes) == Some(size)
}

/// The size of the smallest volume that holds an image, if there is one.
pub fn volume_size(image_bytes: u64) -> Option<u64> {
    crate::size::check_volume(image_bytes.max(crate::size::MIN_VOLUME)).ok()
}

/// The checksum of one chunk: its BLAKE3 hash.
pub fn chunk_checksum(data: &[u8]) -> [u8; 32] {
    blake3::hash(data).into()
}

fn is_zero(block: &[u8]) -> bool {
    ZEROES.starts_with(block)
}

/// The runs of blocks in `data` that are not all zeroes.
pub fn data_runs(data: &[u8]) -> Vec<Range<usize>> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    for (start, block) in (0..).step_by(BLOCK_BYTES).zip(data.chunks(BLOCK_BYTES)) {
        match runs.last_mut() {
            _ if is_zero(block) => {}
            Some(last) if last.end == start => last.end += block.len(),
            _ => runs.push(start..start + block.len()),
        }
    }
    runs
}

/// The checksum of a whole image or volume. Its cost follows the amount of data, not the size.
///
/// It is the BLAKE3 hash of one record for each block that is not all zeroes: the block's offset as 8 bytes,
/// little-endian, and the block's BLAKE3 hash. A short last block is padded with zeroes, so an image has the same
/// checksum as a larger volume that holds it.
#[derive(Clone, Debug, Default)]
pub struct ContentChecksum(blake3::Hasher);

impl ContentChecksum {
    /// Adds data. Offsets must ascend and be multiples of [`BLOCK_BYTES`]. Omitted blocks count as zeroes.
    pub fn update(&mut self, offset: u64, data: &[u8]) {
        let blocks = (offset..).step_by(BLOCK_BYTES).zip(data.chunks(BLOCK_BYTES));
        for (offset, block) in blocks.filter(|(_, block)| !is_zero(block)) {
            let padding = ZEROES.get(block.len()..).unwrap_or_default();
            let hash = blake3::Hasher::new().update(block).update(padding).finalize();
            self.0.update(&offset.to_le_bytes()).update(hash.as_bytes());
        }
    }

    /// The checksum as 64 hexadecimal digits.
    pub fn to_hex(&self) -> String {
        self.0.finalize().to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checksum(parts: &[(usize, &[u8])]) -> String {
        let mut checksum = ContentChecksum::default();
        for (offset, data) in parts {
            checksum.update(*offset as u64, data);
        }
        checksum.to_hex()
    }

    #[test]
    fn content_checksum_ignores_zeroes_but_not_positions() {
        let mut image = vec![0; 5 * BLOCK_BYTES + 512];
        for at in [BLOCK_BYTES, 3 * BLOCK_BYTES - 1, 5 * BLOCK_BYTES] {
            image[at] = 1;
        }
        let runs = data_runs(&image);
        assert_eq!(runs, [BLOCK_BYTES..3 * BLOCK_BYTES, 5 * BLOCK_BYTES..image.len()]);
        let whole = checksum(&[(0, &image)]);
        let parts: Vec<_> = runs.iter().map(|run| (run.start, &image[run.clone()])).collect();
        assert_eq!(checksum(&parts), whole);
        assert_ne!(checksum(&parts[..1]), whole);
        assert_ne!(checksum(&[(BLOCK_BYTES, &image)]), whole);
        image.resize(9 * BLOCK_BYTES, 0);
        assert_eq!(checksum(&[(0, &image)]), whole);
    }

    #[test]
    fn only_rounding_counts_as_padding() {
        assert!(is_padded(512, 1 << 20) && is_padded((1 << 20) + 512, (1 << 20) + 4096));
        assert!(!is_padded(1 << 20, 1 << 20) && !is_padded(512, 2 << 20));
    }
}
