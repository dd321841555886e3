//! Restore and verification. Both check every chunk against its ID, and mark damaged packs for the next backup.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::sync::RwLock;
use tokio::task::JoinSet;
use tokio::time::Instant;
use uuid::Uuid;

use crate::collect::collect;
use crate::data::Sink;
use crate::error::{Error, ErrorKind, Result, best_effort, blocking, joined, unless_damaged};
use crate::format::blob::Decoder;
use crate::format::manifest::Manifest;
use crate::format::names::{ManifestName, PackId, Role};
use crate::format::page::{Chunk, Page};
use crate::format::{BlobId, chunk_length, records};
use crate::record::{BackupName, Record};
use crate::store::Part;
use crate::volume::{PACKS, Volume};

const CONCURRENT_DOWNLOADS: usize = 6;
const CONCURRENT_PAGES: usize = 16;
const MAX_DOWNLOAD_BYTES: u64 = 4 << 20;
/// Unneeded bytes between two chunks that are cheaper to download than another request.
const MAX_GAP_BYTES: u64 = 128 << 10;
const MAX_WRITE_BYTES: usize = 1 << 20;
const HOLD_REFRESH_INTERVAL: Duration = Duration::from_hours(1);

pub(crate) fn not_found(backup: &BackupName) -> Error {
    Error::new(
        ErrorKind::NotFound,
        format!("backup {backup} does not exist in the repository"),
    )
}

/// Restores a backup into `sink`, or verifies it if there is none.
pub(crate) async fn read(
    volume: Volume,
    record: &Record,
    reader: Uuid,
    sink: Option<Arc<dyn Sink>>,
) -> Result<()> {
    let original = records::manifest_of(record)?;
    let hold = ManifestName {
        owner: reader,
        role: Role::Hold,
        ..original
    };
    let resumes = sink.is_some();
    let result = read_held(&volume, record, original, hold, sink).await;
    let kind = result.as_ref().err().map(Error::kind);
    if resumes && kind == Some(ErrorKind::Unavailable) {
        return result;
    }
    best_effort("remove the hold", volume.delete_manifest(hold).await);
    let backup = &record.description.backup;
    if let Ok(current) = volume.record(backup).await
        && current.is_none_or(|current| current.manifest != record.manifest)
    {
        best_effort("collect garbage", collect(&volume, &backup.volume).await);
        if kind == Some(ErrorKind::Damaged) {
            return Err(not_found(backup));
        }
    }
    result
}

async fn read_held(
    volume: &Volume,
    record: &Record,
    original: ManifestName,
    hold: ManifestName,
    sink: Option<Arc<dyn Sink>>,
) -> Result<()> {
    let backup = &record.description.backup;
    let manifest = match volume.read_manifest(original).await? {
        Some(manifest) => Some(manifest),
        None => volume.read_manifest(hold).await?,
    };
    let size = record.description.size_bytes;
    let manifest = manifest.filter(|manifest| manifest.size == size && manifest.cursor == size);
    let manifest = Arc::new(manifest.ok_or_else(|| {
        Error::damaged(format!(
            "the manifest of backup {backup} is missing or does not match its record"
        ))
        .with_remedy("delete this backup, and use another one")
    })?);
    // If the backup was deleted before the hold existed, its packs may be gone. That is harmless: every chunk
    // is checked, and the caller reports damage in a deleted backup as "not found".
    write_hold(volume, hold, &manifest).await?;
    volume.progress().start(manifest.data_bytes());
    let mut transfer = Transfer {
        worker: Arc::new(Worker {
            repairs: volume.repairs().await?,
            volume: volume.clone(),
            sink,
            size,
            running: Arc::default(),
        }),
        downloads: JoinSet::new(),
        damage: Damage::default(),
    };
    let result = transfer.run(&manifest, hold).await;
    transfer.downloads.shutdown().await;
    // No write may reach the sink after the operation has returned.
    drop(transfer.worker.running.write().await);
    best_effort(
        "mark the damaged packs",
        volume.mark_damaged(&transfer.damage.packs).await,
    );
    result?;
    transfer.damage.report(backup)
}

/// Writes or refreshes a hold. A read-only or full repository is read without one.
async fn write_hold(volume: &Volume, hold: ManifestName, manifest: &Arc<Manifest>) -> Result<()> {
    match volume.write_manifest(hold, Arc::clone(manifest)).await {
        Err(error) if error.kind() == ErrorKind::Unavailable => return Err(error),
        other => best_effort("write a hold", other),
    }
    Ok(())
}

#[derive(Default)]
struct Damage {
    /// Includes the packs whose damage is repaired.
    packs: BTreeSet<PackId>,
    chunks: u64,
    page_copies: u64,
    first_offset: Option<u64>,
}

impl Damage {
    fn note_offset(&mut self, offset: u64) {
        self.first_offset = Some(self.first_offset.map_or(offset, |first| first.min(offset)));
    }

    fn report(&self, backup: &BackupName) -> Result<()> {
        let Some(offset) = self.first_offset else {
            return Ok(());
        };
        let what = match (self.chunks, self.page_copies) {
            (0, 1) => "1 copy of a map page is".to_owned(),
            (0, copies) => format!("{copies} copies of map pages are"),
            (1, _) => "1 chunk is".to_owned(),
            (chunks, _) => format!("{chunks} chunks are"),
        };
        Err(Error::damaged(format!(
            "backup {backup} is damaged: {what} missing or corrupt, the first at volume offset {offset}"
        )))
    }
}

/// Chunks with their volume offsets, close to each other in one pack and sorted by their position in it.
type Download = Vec<(u64, Chunk)>;

fn coalesce(page: Page) -> Vec<Download> {
    let mut chunks: Download = page.0.into_iter().collect();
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
                        && range.start <= last.address.range().end + MAX_GAP_BYTES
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

struct Transfer {
    worker: Arc<Worker>,
    downloads: JoinSet<Result<Damage>>,
    damage: Damage,
}

impl Transfer {
    async fn run(&mut self, manifest: &Arc<Manifest>, hold: ManifestName) -> Result<()> {
        let volume = self.worker.volume.clone();
        let verifies = self.worker.sink.is_none();
        let mut refreshed = Instant::now();
        let starts: Vec<u64> = manifest.pages.keys().copied().collect();
        for group in starts.chunks(CONCURRENT_PAGES) {
            let pages: Vec<_> = group
                .iter()
                .filter_map(|start| manifest.pages.get_key_value(start))
                .collect();
            let reads: Vec<_> = pages
                .iter()
                .map(|(start, page)| volume.read_page(**start, **page, verifies))
                .collect();
            for ((start, reference), read) in pages.into_iter().zip(try_join_all(reads).await?) {
                self.damage.packs.extend(&read.damaged);
                if verifies && !read.is_repaired && !read.damaged.is_empty() {
                    self.damage.page_copies += read.damaged.len() as u64;
                    self.damage.note_offset(*start);
                }
                if read.page.is_none() {
                    self.damage.chunks += u64::from(reference.data_bytes).div_ceil(crate::format::CHUNK_SIZE);
                    self.damage.note_offset(*start);
                }
                for download in read.page.map(coalesce).unwrap_or_default() {
                    self.wait(CONCURRENT_DOWNLOADS - 1).await?;
                    if !verifies && self.damage.chunks > 0 {
                        return self.wait(0).await;
                    }
                    self.downloads.spawn(Arc::clone(&self.worker).transfer(download));
                    if refreshed.elapsed() > HOLD_REFRESH_INTERVAL {
                        write_hold(&volume, hold, manifest).await?;
                        refreshed = Instant::now();
                    }
                }
            }
        }
        self.wait(0).await
    }

    /// Waits until at most `limit` downloads are running.
    async fn wait(&mut self, limit: usize) -> Result<()> {
        while self.downloads.len() > limit
            && let Some(result) = self.downloads.join_next().await
        {
            let found = joined(result)?;
            self.damage.packs.extend(found.packs);
            self.damage.chunks += found.chunks;
            if let Some(offset) = found.first_offset {
                self.damage.note_offset(offset);
            }
        }
        Ok(())
    }
}

struct Worker {
    volume: Volume,
    sink: Option<Arc<dyn Sink>>,
    size: u64,
    repairs: BTreeSet<BlobId>,
    /// Blocking work holds this for reading.
    running: Arc<RwLock<()>>,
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

    async fn transfer(self: Arc<Self>, download: Download) -> Result<Damage> {
        let mut damage = Damage::default();
        let download = self.blocking(|this| this.without_existing(download)).await?;
        let Some((_, first)) = download.first() else {
            return Ok(damage);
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
                damage.chunks += 1;
                damage.note_offset(offset);
            }
        }
        Ok(damage)
    }

    fn fits(&self, offset: u64, data: &[u8]) -> bool {
        offset < self.size && data.len() == chunk_length(offset, self.size)
    }

    /// Removes the chunks that an earlier attempt has written.
    fn without_existing(&self, download: Download) -> Result<Download> {
        let Some(sink) = &self.sink else {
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
        if let Some(sink) = &self.sink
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
