//! The comparison of an existing volume with a backup, so that a restore transfers only what differs.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::data::{Sink, Target, chunks_in};
use crate::error::{Error, Result, unless_damaged};
use crate::format::manifest::Manifest;
use crate::format::page::Page;
use crate::format::{CHUNK_SIZE, MAX_SIZE, PAGE_SPAN, chunk_length, records};
use crate::progress::Progress;
use crate::record::Record;
use crate::volume::Volume;

/// The longest range that a [`Target`] accepts.
const MAX_RANGE_BYTES: usize = 1 << 30;

/// A restore into an existing volume.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Overwrite {
    /// The backup.
    pub record: Record,
    /// ID of the volume that is overwritten.
    pub target: Uuid,
    /// Name of that volume.
    pub target_name: String,
    /// Size of that volume, which is at least that of the backup. The excess becomes zeroes.
    pub size_bytes: u64,
    /// A backup that the volume equals, except in the chunks in which that backup and `record` differ.
    pub base: Option<Record>,
    /// The epoch of the engine through which the job writes.
    pub epoch: u64,
    /// Name of the snapshot that keeps the previous content.
    pub previous: Option<String>,
}

/// A volume that is overwritten. As a [`Sink`], it extends the backup's short last chunk with zeroes.
pub(crate) struct InPlace {
    target: Arc<dyn Target>,
    /// Size of the target.
    size: u64,
    /// It has no hold: a page that is deleted meanwhile only costs the hashing of its chunks.
    base: Option<Manifest>,
}

/// The chunks of one page that may have to be written.
#[derive(Default)]
pub(super) struct Work {
    pub(super) different: Page,
    /// The sink may have these already.
    pub(super) unknown: Page,
}

impl InPlace {
    pub(crate) async fn new(volume: &Volume, task: &Overwrite, target: Arc<dyn Target>) -> Result<Self> {
        let (record, base, size) = (&task.record, task.base.as_ref(), task.size_bytes);
        let (backup, needed) = (&record.description.backup, record.description.size_bytes);
        if !(needed..=MAX_SIZE).contains(&size) {
            let message =
                format!("backup {backup} has {needed} bytes, and cannot overwrite a volume of {size} bytes");
            return Err(Error::invalid(message).with_remedy("resize the volume, or restore into a new one"));
        }
        let mut this = Self {
            target,
            size,
            base: None,
        };
        if let Some(base) = base.filter(|base| base.description.size_bytes <= size) {
            let read = volume.read_manifest(records::manifest_of(base)?).await;
            this.base = unless_damaged(read)?
                .flatten()
                .filter(|manifest| manifest.is_complete(base.description.size_bytes));
        }
        Ok(this)
    }

    fn data_ranges(&self, range: Range<u64>) -> Result<Vec<Range<u64>>> {
        self.target
            .data_ranges(range)
            .map_err(|error| Error::local(format!("cannot list the allocated blocks: {error}")))
    }

    /// Returns the offsets of the pages in which the target may differ from `manifest`. It may block.
    pub(super) fn pages(&self, manifest: &Manifest, progress: &Progress) -> Result<Vec<u64>> {
        let mut starts: BTreeSet<u64> = manifest.pages.keys().copied().collect();
        if let Some(base) = &self.base {
            for (start, old) in &base.pages {
                if manifest.pages.get(start).is_some_and(|new| new.id == old.id) {
                    starts.remove(start);
                    progress.add(old.data_bytes.into());
                } else {
                    starts.insert(*start);
                }
            }
        } else {
            for window in (0..self.size).step_by(MAX_RANGE_BYTES) {
                progress.step()?;
                let range = window..self.size.min(window + MAX_RANGE_BYTES as u64);
                let allocated = chunks_in(&self.data_ranges(range.clone())?, &range);
                starts.extend(allocated.into_iter().map(|offset| offset / PAGE_SPAN * PAGE_SPAN));
            }
        }
        Ok(starts.into_iter().collect())
    }

    /// Returns the base's page at `start`, or `None` if it is unknown.
    pub(super) async fn base_page(&self, volume: &Volume, start: u64) -> Result<Option<Page>> {
        match &self.base {
            Some(base) => Ok(volume.page_of(base, start, false).await?.page),
            None => Ok(None),
        }
    }

    /// Zeroes the chunks that the page `new` lacks, and returns the rest of the work. It may block.
    pub(super) fn prepare(
        &self,
        start: u64,
        new: Page,
        base: Option<&Page>,
        progress: &Progress,
    ) -> Result<Work> {
        let range = start.min(self.size)..self.size.min(start + PAGE_SPAN);
        let mut allocated = match base {
            Some(base) => base.0.range(range).map(|(offset, _)| *offset).collect(),
            None => chunks_in(&self.data_ranges(range.clone())?, &range),
        };
        let mut work = Work::default();
        for (offset, chunk) in new.0 {
            let is_allocated = allocated.remove(&offset);
            if base.is_none() && is_allocated {
                work.unknown.0.insert(offset, chunk);
            } else if base
                .and_then(|base| base.0.get(&offset))
                .is_none_or(|old| old.id != chunk.id)
            {
                work.different.0.insert(offset, chunk);
            }
        }
        let vanished = Vec::from_iter(allocated);
        for run in vanished.chunk_by(|left, right| left + CHUNK_SIZE == *right) {
            progress.step()?;
            let first = run.first().copied().unwrap_or_default();
            self.target
                .zero(first..self.size.min(first + run.len() as u64 * CHUNK_SIZE))
                .map_err(|error| {
                    Error::local(format!("cannot zero the volume at offset {first}: {error}"))
                })?;
        }
        Ok(work)
    }

    pub(super) fn has_base(&self) -> bool {
        self.base.is_some()
    }
}

impl Sink for InPlace {
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let end = offset + data.len() as u64;
        match chunk_length(end, self.size.min(end.next_multiple_of(CHUNK_SIZE))) {
            0 => self.target.write_at(offset, data),
            padding => self.target.write_at(offset, &[data, &vec![0; padding]].concat()),
        }
    }

    fn existing(&self, offset: u64, len: usize) -> io::Result<Option<Vec<u8>>> {
        // A restore is the remedy for unreadable data, so it must not fail on it.
        let Ok(Some(mut data)) = self.target.existing(offset, chunk_length(offset, self.size)) else {
            return Ok(None);
        };
        let is_padded = data.iter().skip(len).all(|byte| *byte == 0);
        data.truncate(len);
        Ok(is_padded.then_some(data))
    }
}
