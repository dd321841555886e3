//! The source of a snapshot rebuild: the reader of snapshots, with a record of what it could not verify.

use std::collections::BTreeMap;

use stor_replication::range::ByteRange;
use stor_replication::snapshot_rebuild::{Digest, Source, UNIT};
use stor_satellite_storage::pool::data::digest;

use crate::snapshot_reader::{Gap, SnapshotReader};

/// The snapshot replicas that one attempt reads.
pub(super) struct Sources {
    pub(super) reader: SnapshotReader,
    /// The offset and the data of the range that was read for its digests. Its differing blocks are asked for next.
    last: (u64, Vec<u8>),
    /// The sectors that were passed on although they are not known to be right.
    pub(super) gaps: BTreeMap<u64, Gap>,
}

impl Sources {
    pub(super) fn new(reader: SnapshotReader) -> Self {
        Self {
            reader,
            last: (0, Vec::new()),
            gaps: BTreeMap::new(),
        }
    }

    fn remembered(&self, range: ByteRange) -> Option<&[u8]> {
        let start = usize::try_from(range.offset.checked_sub(self.last.0)?).ok()?;
        self.last.1.get(start..start + usize::try_from(range.len).ok()?)
    }
}

impl Source for Sources {
    type Data = Vec<u8>;
    type Error = String;

    fn digests(&mut self, range: ByteRange) -> Result<Vec<Digest>, String> {
        if let Some(digests) = self.reader.digests(range).map_err(|error| error.to_string())? {
            return Ok(digests);
        }
        self.last = (range.offset, self.read(range)?);
        let unit = usize::try_from(UNIT).unwrap_or(usize::MAX);
        Ok(self.last.1.chunks(unit).map(digest).collect())
    }

    fn skip_hole(&mut self, offset: u64) -> Result<u64, String> {
        Ok(self.reader.skip_hole(offset))
    }

    fn read(&mut self, range: ByteRange) -> Result<Vec<u8>, String> {
        if let Some(data) = self.remembered(range) {
            return Ok(data.to_vec());
        }
        let content = self.reader.read(range).map_err(|error| error.to_string())?;
        // The source that does not respond may have the sector.
        if let (Some((offset, _)), Some(failure)) = (content.first_bad(), &content.failure) {
            return Err(format!(
                "offset {offset} is damaged, and another source failed: {failure}"
            ));
        }
        self.gaps.extend(content.gaps);
        Ok(content.data)
    }
}
