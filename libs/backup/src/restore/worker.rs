//! The concurrent part of a restore: downloading, checking and writing chunks.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::sync::RwLock;

use super::Damage;
use super::in_place::{InPlace, Work};
use crate::data::Sink;
use crate::error::{Error, Result, blocking, unless_damaged};
use crate::format::blob::Decoder;
use crate::format::manifest::Manifest;
use crate::format::page::{Chunk, Page};
use crate::format::{BlobId, chunk_length};
use crate::store::Part;
use crate::volume::{PACKS, PageRead, Volume};

const MAX_DOWNLOAD_BYTES: u64 = 4 << 20;
/// Unneeded bytes between two chunks that are cheaper to download than another request.
const MAX_GAP_BYTES: u64 = 128 << 10;
/// The same for a restore in place, where the larger gap would triple the traffic for scattered changes.
const MAX_IN_PLACE_GAP_BYTES: u64 = 8 << 10;
const MAX_WRITE_BYTES: usize = 1 << 20;

/// Where the data of a backup goes.
pub(crate) enum Destination {
    /// A verification discards it.
    Nowhere,
    New(Arc<dyn Sink>),
    /// Like `New`, but damage does not end the restore.
    Salvage(Arc<dyn Sink>),
    Existing(Arc<InPlace>),
}

impl Destination {
    pub(super) fn sink(&self) -> Option<&dyn Sink> {
        match self {
            Self::Nowhere => None,
            Self::New(sink) | Self::Salvage(sink) => Some(&**sink),
            Self::Existing(in_place) => Some(&**in_place),
        }
    }

    pub(super) fn in_place(&self) -> Option<Arc<InPlace>> {
        match self {
            Self::Nowhere | Self::New(_) | Self::Salvage(_) => None,
            Self::Existing(in_place) => Some(Arc::clone(in_place)),
        }
    }

    pub(super) fn max_gap(&self) -> u64 {
        self.in_place().map_or(MAX_GAP_BYTES, |_| MAX_IN_PLACE_GAP_BYTES)
    }
}

/// Chunks with their volume offsets, close to each other in one pack and sorted by their position in it.
type Download = Vec<(u64, Chunk)>;

pub(super) fn coalesce(mut chunks: Vec<(u64, Chunk)>, max_gap: u64) -> Vec<Download> {
    chunks.sort_by_key(|(_, chunk)| chunk.address);
    let mut downloads: Vec<Download> = Vec::new();
    for (offset, chunk) in chunks {
        let range = chunk.address.range();
        let extends = |download: &Download| {
            download
                .first()
                .zip(download.last())
                .is_some_and(|((_, first), (_, last))| {
                    first.address.pack == chunk.address.pack
                        && range.start <= last.address.range().end + max_gap
                        && range.end <= first.address.range().start + MAX_DOWNLOAD_BYTES
                })
        };
        match downloads.last_mut() {
            Some(download) if extends(download) => download.push((offset, chunk)),
            _ => downloads.push(vec![(offset, chunk)]),
        }
    }
    downloads
}

pub(super) struct Worker {
    pub(super) volume: Volume,
    pub(super) destination: Destination,
    pub(super) size: u64,
    pub(super) repairs: BTreeSet<BlobId>,
    /// Blocking work holds this for reading.
    pub(super) running: Arc<RwLock<()>>,
}

impl Worker {
    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (this, guard) = (Arc::clone(self), Arc::clone(&self.running).read_owned().await);
        blocking(move || {
            let _guard = guard;
            work(&this)
        })
        .await
    }

    /// Returns the offsets of the pages that need work.
    pub(super) async fn pages(self: &Arc<Self>, manifest: Arc<Manifest>) -> Result<Vec<u64>> {
        match self.destination.in_place() {
            Some(in_place) => {
                self.blocking(move |this| in_place.pages(&manifest, this.volume.progress()))
                    .await
            }
            None => Ok(manifest.pages.keys().copied().collect()),
        }
    }

    /// Reads a page of the backup, and that of the base if it is known.
    pub(super) async fn read_page(
        &self,
        manifest: &Manifest,
        start: u64,
    ) -> Result<(PageRead, Option<Page>)> {
        let verifies = self.destination.sink().is_none();
        let read = self.volume.page_of(manifest, start, verifies).await?;
        match self.destination.in_place() {
            Some(in_place) => Ok((read, in_place.base_page(&self.volume, start).await?)),
            None => Ok((read, None)),
        }
    }

    pub(super) async fn prepare(
        self: &Arc<Self>,
        start: u64,
        page: Page,
        base: Option<Page>,
    ) -> Result<Work> {
        let Some(in_place) = self.destination.in_place() else {
            return Ok(Work {
                unknown: page,
                ..Work::default()
            });
        };
        self.blocking(move |this| {
            let bytes = |page: &Page| -> u64 {
                page.0
                    .keys()
                    .map(|offset| chunk_length(*offset, this.size) as u64)
                    .sum()
            };
            let (total, progress) = (bytes(&page), this.volume.progress());
            let work = in_place.prepare(start, page, base.as_ref(), progress)?;
            progress.add(total - bytes(&work.different) - bytes(&work.unknown));
            Ok(work)
        })
        .await
    }

    pub(super) async fn transfer(self: Arc<Self>, mut download: Download, may_exist: bool) -> Result<Damage> {
        if may_exist {
            download = self.blocking(|this| this.without_existing(download)).await?;
        }
        let mut damage = Damage::default();
        for part in coalesce(download, self.destination.max_gap()) {
            self.fetch(part, &mut damage).await?;
        }
        Ok(damage)
    }

    async fn fetch(self: &Arc<Self>, download: Download, damage: &mut Damage) -> Result<()> {
        let Some((_, first)) = download.first() else {
            return Ok(());
        };
        let (pack, start) = (first.address.pack, first.address.range().start);
        let end = download
            .iter()
            .map(|(_, chunk)| chunk.address.range().end)
            .fold(start, u64::max);
        let stored = self
            .volume
            .download(&self.volume.key(PACKS, pack), Part::Range(start..end))
            .await?;
        for (offset, chunk) in self.blocking(move |this| this.unpack(download, &stored)).await? {
            damage.packs.insert(pack);
            let mut repair = None;
            if self.repairs.contains(&chunk.id) {
                repair = unless_damaged(self.volume.read_repair(chunk.id).await)?.flatten();
            }
            if let Some(data) = repair.filter(|data| self.fits(offset, data)) {
                self.blocking(move |this| this.write(offset, &data)).await?;
            } else {
                damage.lose(offset..offset + chunk_length(offset, self.size) as u64, 1);
            }
        }
        Ok(())
    }

    fn fits(&self, offset: u64, data: &[u8]) -> bool {
        offset < self.size && data.len() == chunk_length(offset, self.size)
    }

    /// Removes the chunks that the sink has already.
    fn without_existing(&self, download: Download) -> Result<Download> {
        let Some(sink) = self.destination.sink() else {
            return Ok(download);
        };
        let mut missing = Vec::new();
        for (offset, chunk) in download {
            self.volume.progress().step()?;
            let length = chunk_length(offset, self.size);
            let existing = if length == 0 {
                Ok(None)
            } else {
                sink.existing(offset, length)
            };
            let existing = existing.map_err(|error| {
                Error::local(format!(
                    "cannot read the restored data at offset {offset}: {error}"
                ))
            })?;
            if existing.is_some_and(|data| self.volume.keys.id(&data) == chunk.id) {
                self.volume.progress().add(length as u64);
            } else {
                missing.push((offset, chunk));
            }
        }
        Ok(missing)
    }

    /// Decodes and writes chunks. Returns the damaged ones.
    fn unpack(&self, download: Download, stored: &[u8]) -> Result<Download> {
        let mut decoder = Decoder::new(&self.volume.keys)?;
        let base = download.first().map_or(0, |(_, chunk)| chunk.address.offset);
        let (mut damaged, mut run, mut run_start) = (Vec::new(), Vec::with_capacity(MAX_WRITE_BYTES), 0);
        for (offset, chunk) in download {
            let start = (chunk.address.offset - base) as usize;
            let blob = stored.get(start..start + chunk.address.length as usize);
            let data = blob.and_then(|blob| decoder.decode(&chunk.id, blob));
            let Some(data) = data.filter(|data| self.fits(offset, data)) else {
                damaged.push((offset, chunk));
                continue;
            };
            if offset != run_start + run.len() as u64 || run.len() >= MAX_WRITE_BYTES {
                self.write(run_start, &run)?;
                run.clear();
                run_start = offset;
            }
            run.extend_from_slice(&data);
        }
        self.write(run_start, &run)?;
        Ok(damaged)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<()> {
        self.volume.progress().step()?;
        if let Some(sink) = self.destination.sink()
            && !data.is_empty()
        {
            sink.write_at(offset, data).map_err(|error| {
                Error::local(format!(
                    "cannot write the restored data at offset {offset}: {error}"
                ))
            })?;
        }
        self.volume.progress().add(data.len() as u64);
        Ok(())
    }
}
