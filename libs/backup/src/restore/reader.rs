//! Random access to a backup, for a volume that serves while it fills.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use stor_host::lock;
use tokio::sync::OnceCell;
use uuid::Uuid;

use super::worker::{Destination, Worker, coalesce};
use super::{hold_of, is_deleted, not_found, read_manifest, write_hold};
use crate::data::Sink;
use crate::error::{Error, ErrorKind, Result, best_effort};
use crate::format::manifest::Manifest;
use crate::format::names::{ManifestName, PackId};
use crate::format::page::Page;
use crate::format::{BlobId, CHUNK_SIZE, PAGE_SPAN, records};
use crate::record::Record;
use crate::store::REPOSITORY_FILE;
use crate::volume::Volume;

/// The map pages in memory take up to 25 MiB, and cover 16 GiB.
const MAX_CACHED_PAGES: usize = 256;
/// The chunks of an old incremental backup are in many packs, so one read may need many requests.
const CONCURRENT_DOWNLOADS: usize = 16;

/// Readers of one page share its download.
type CachedPage = Arc<OnceCell<Arc<Page>>>;

/// The result of a read. Holes and damage may extend beyond the chunks that were asked for.
#[derive(Debug, Default)]
pub struct Chunks {
    /// Runs of checked chunks, each with its offset.
    pub data: Vec<(u64, Bytes)>,
    /// The ranges that are all zeroes.
    pub holes: Vec<Range<u64>>,
    /// The ranges that are missing or corrupt in a backup that still exists.
    pub damaged: Vec<Range<u64>>,
}

/// An open backup. Its hold keeps it from being deleted, if it is opened again every [`super::HOLD_REFRESH_INTERVAL`].
#[derive(Debug)]
pub struct Reader {
    volume: Volume,
    record: Record,
    manifest: Arc<Manifest>,
    hold: ManifestName,
    /// By their offsets, the most recently used first.
    pages: Mutex<VecDeque<(u64, CachedPage)>>,
}

impl Reader {
    /// A read must not cross a multiple of this.
    pub const SPAN: u64 = PAGE_SPAN;

    pub(crate) async fn open(volume: Volume, record: &Record, reader: Uuid) -> Result<Self> {
        let hold = hold_of(record, reader)?;
        let manifest = match read_manifest(&volume, record, hold).await {
            Err(error) if error.kind() == ErrorKind::Damaged && is_deleted(&volume, record).await => {
                return Err(not_found(&record.description.backup));
            }
            other => other?,
        };
        write_hold(&volume, hold, &manifest).await?;
        Ok(Self {
            volume,
            record: record.clone(),
            manifest,
            hold,
            pages: Mutex::default(),
        })
    }

    /// The ranges that hold data, in ascending order, each with the number of its bytes that are no hole.
    pub fn data_ranges(&self) -> impl Iterator<Item = (Range<u64>, u64)> {
        let pages = self.manifest.pages.iter();
        pages.map(|(start, page)| (self.span_at(*start), page.data_bytes.into()))
    }

    fn span_at(&self, start: u64) -> Range<u64> {
        start..self.manifest.size.min(start + PAGE_SPAN)
    }

    /// Reads the chunks at these ascending offsets.
    pub async fn read(&self, offsets: &[u64]) -> Result<Chunks> {
        let (chunks, packs) = self.attempt(offsets, BTreeSet::new()).await?;
        if packs.is_empty() && chunks.damaged.is_empty() {
            return Ok(chunks);
        }
        // Damage is final for the caller. But every object is also missing while a share is not mounted.
        self.require_present().await?;
        let (chunks, mut packs) = self.attempt(offsets, self.volume.repairs().await?).await?;
        self.require_present().await?;
        packs.retain(|pack| !self.volume.progress().damaged_packs().contains(pack));
        best_effort("mark the damaged packs", self.volume.mark_damaged(&packs).await);
        Ok(chunks)
    }

    async fn require_present(&self) -> Result<()> {
        if self.volume.has_manifest(self.hold).await?
            || self
                .volume
                .has_manifest(records::manifest_of(&self.record)?)
                .await?
        {
            Ok(())
        } else if self.volume.store.exists(REPOSITORY_FILE).await? {
            Err(not_found(&self.record.description.backup))
        } else {
            Err(Error::new(
                ErrorKind::NoRepository,
                format!("{REPOSITORY_FILE} has disappeared from the repository"),
            ))
        }
    }

    /// Also returns the packs that have damage, even if it is repaired.
    async fn attempt(
        &self,
        offsets: &[u64],
        repairs: BTreeSet<BlobId>,
    ) -> Result<(Chunks, BTreeSet<PackId>)> {
        let (mut chunks, mut packs) = (Chunks::default(), BTreeSet::new());
        let Some(span) = offsets
            .first()
            .map(|first| self.span_at(first - first % PAGE_SPAN))
        else {
            return Ok((chunks, packs));
        };
        let Some(page) = self.page(span.start, &mut packs).await? else {
            chunks.damaged.push(span);
            return Ok((chunks, packs));
        };
        let mut wanted = Vec::new();
        for offset in offsets.iter().copied().filter(|offset| span.contains(offset)) {
            if let Some(chunk) = page.0.get(&offset) {
                wanted.push((offset, *chunk));
            } else if chunks.holes.last().is_none_or(|hole| hole.end <= offset) {
                let before = page.0.range(..offset).next_back();
                let start = before.map_or(span.start, |(at, _)| at + CHUNK_SIZE);
                chunks
                    .holes
                    .push(start..page.0.range(offset..).next().map_or(span.end, |(at, _)| *at));
            }
        }
        let sink = Arc::new(Collector::default());
        let worker = Arc::new(Worker {
            volume: self.volume.clone(),
            destination: Destination::New(Arc::clone(&sink) as _),
            size: self.manifest.size,
            repairs,
            running: Arc::default(),
        });
        let downloads = stream::iter(coalesce(wanted, worker.destination.max_gap()));
        let mut transfers = downloads
            .map(|one| Arc::clone(&worker).transfer(one, false))
            .buffer_unordered(CONCURRENT_DOWNLOADS);
        while let Some(damage) = transfers.try_next().await? {
            packs.extend(damage.packs);
            chunks.damaged.extend(damage.missing);
        }
        chunks.data = std::mem::take(&mut lock(&sink.0));
        Ok((chunks, packs))
    }

    /// Returns `None` if the page is lost. That is not cached, because a later backup may repair it.
    async fn page(&self, start: u64, damaged: &mut BTreeSet<PackId>) -> Result<Option<Arc<Page>>> {
        let cell = {
            let mut pages = lock(&self.pages);
            let cached = pages
                .iter()
                .position(|(at, _)| *at == start)
                .and_then(|index| pages.remove(index));
            let cell = cached.map_or_default(|(_, cell)| cell);
            pages.truncate(MAX_CACHED_PAGES - 1);
            pages.push_front((start, Arc::clone(&cell)));
            cell
        };
        let read = async || {
            let read = self
                .volume
                .page_of(&self.manifest, start, false)
                .await
                .map_err(Some)?;
            damaged.extend(read.damaged);
            read.page.map(Arc::new).ok_or(None)
        };
        match cell.get_or_try_init(read).await {
            Ok(page) => Ok(Some(Arc::clone(page))),
            Err(error) => error.map_or(Ok(None), Err),
        }
    }
}

#[derive(Default)]
struct Collector(Mutex<Vec<(u64, Bytes)>>);

impl Sink for Collector {
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        lock(&self.0).push((offset, Bytes::copy_from_slice(data)));
        Ok(())
    }

    fn existing(&self, _offset: u64, _len: usize) -> io::Result<Option<Vec<u8>>> {
        Ok(None)
    }
}
