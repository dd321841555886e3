//! Restore and verification. Both check every chunk against its ID, and mark damaged packs for the next backup.

mod in_place;
mod reader;
mod worker;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::task::JoinSet;
use tokio::time::Instant;
use uuid::Uuid;

pub(crate) use self::in_place::InPlace;
pub use self::in_place::Overwrite;
pub use self::reader::{Chunks, Reader};
pub(crate) use self::worker::Destination;
use self::worker::{Worker, coalesce};
use crate::collect::collect;
use crate::error::{Error, ErrorKind, Result, best_effort, joined};
use crate::format::manifest::Manifest;
use crate::format::names::{ManifestName, PackId, Role};
use crate::format::{CHUNK_SIZE, PAGE_SPAN, records};
use crate::record::{BackupName, Record};
use crate::volume::Volume;

const CONCURRENT_DOWNLOADS: usize = 6;
const CONCURRENT_PAGES: usize = 16;
/// How often a reader must write its hold again.
pub const HOLD_REFRESH_INTERVAL: Duration = Duration::from_hours(1);

pub(crate) fn not_found(backup: &BackupName) -> Error {
    Error::new(
        ErrorKind::NotFound,
        format!("backup {backup} does not exist in the repository"),
    )
}

/// Restores or verifies a backup. Returns the ranges that a salvage has left out.
pub(crate) async fn read(
    volume: Volume,
    record: &Record,
    reader: Uuid,
    destination: Destination,
) -> Result<Vec<Range<u64>>> {
    let hold = hold_of(record, reader)?;
    let resumes = destination.sink().is_some();
    let result = read_held(&volume, record, hold, destination).await;
    let kind = result.as_ref().err().map(Error::kind);
    if resumes && kind == Some(ErrorKind::Unavailable) {
        return result;
    }
    let is_incomplete =
        kind == Some(ErrorKind::Damaged) || result.as_ref().is_ok_and(|missing| !missing.is_empty());
    if release(&volume, record, hold).await && is_incomplete {
        return Err(not_found(&record.description.backup));
    }
    result
}

pub(crate) fn hold_of(record: &Record, reader: Uuid) -> Result<ManifestName> {
    Ok(ManifestName {
        owner: reader,
        role: Role::Hold,
        ..records::manifest_of(record)?
    })
}

/// Removes a hold. Returns whether the backup has been deleted meanwhile, and then frees what only the hold has kept.
pub(crate) async fn release(volume: &Volume, record: &Record, hold: ManifestName) -> bool {
    best_effort("remove the hold", volume.delete_manifest(hold).await);
    let is_deleted = is_deleted(volume, record).await;
    if is_deleted {
        best_effort(
            "collect garbage",
            collect(volume, &record.description.backup.volume).await,
        );
    }
    is_deleted
}

async fn is_deleted(volume: &Volume, record: &Record) -> bool {
    let current = volume.record(&record.description.backup).await;
    current.is_ok_and(|current| current.is_none_or(|current| current.manifest != record.manifest))
}

/// Reads the manifest of a backup, or else the hold of an earlier attempt.
async fn read_manifest(volume: &Volume, record: &Record, hold: ManifestName) -> Result<Arc<Manifest>> {
    let manifest = match volume.read_manifest(records::manifest_of(record)?).await? {
        Some(manifest) => Some(manifest),
        None => volume.read_manifest(hold).await?,
    };
    let manifest = manifest.filter(|manifest| manifest.is_complete(record.description.size_bytes));
    manifest.map(Arc::new).ok_or_else(|| {
        let backup = &record.description.backup;
        Error::damaged(format!(
            "the manifest of backup {backup} is missing or does not match its record"
        ))
        .with_remedy("delete this backup, and use another one")
    })
}

async fn read_held(
    volume: &Volume,
    record: &Record,
    hold: ManifestName,
    destination: Destination,
) -> Result<Vec<Range<u64>>> {
    let (backup, size) = (&record.description.backup, record.description.size_bytes);
    let manifest = read_manifest(volume, record, hold).await?;
    let has_base = destination.in_place().is_some_and(|in_place| in_place.has_base());
    let is_ahead_of_base = has_base && volume.has_manifest(hold).await?;
    // If the backup was deleted before the hold existed, its packs may be gone. That is harmless: every chunk
    // is checked, and the caller reports damage in a deleted backup as "not found".
    write_hold(volume, hold, &manifest).await?;
    volume.progress().start(manifest.data_bytes());
    let mut transfer = Transfer {
        worker: Arc::new(Worker {
            repairs: volume.repairs().await?,
            volume: volume.clone(),
            destination,
            size,
            running: Arc::default(),
        }),
        downloads: JoinSet::new(),
        damage: Damage::default(),
        is_ahead_of_base,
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
    match transfer.worker.destination {
        Destination::Salvage(_) => return Ok(transfer.damage.missing_ranges()),
        Destination::Nowhere => transfer.damage.report(backup)?,
        Destination::New(_) | Destination::Existing(_) => transfer.damage.report(backup).map_err(|error| {
            error.with_remedy(
                "use another backup, or repair this one: back up the volume under a new name; to get only the intact \
                 parts, run `storctl backup export --partial` and `storctl volume import`",
            )
        })?,
    }
    Ok(Vec::new())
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
    missing: Vec<Range<u64>>,
}

impl Damage {
    /// Notes that `chunks` of the chunks in `range` cannot be read.
    fn lose(&mut self, range: Range<u64>, chunks: u64) {
        self.chunks += chunks;
        self.note_offset(range.start);
        self.missing.push(range);
    }

    /// What cannot be read, sorted and with neighbours joined.
    fn missing_ranges(mut self) -> Vec<Range<u64>> {
        self.missing.sort_by_key(|range| range.start);
        self.missing.dedup_by(|next, last| {
            let is_adjacent = last.end == next.start;
            if is_adjacent {
                last.end = next.end;
            }
            is_adjacent
        });
        self.missing
    }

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

struct Transfer {
    worker: Arc<Worker>,
    downloads: JoinSet<Result<Damage>>,
    damage: Damage,
    /// An earlier attempt may have written chunks that differ from the base. Without a look at them, a large
    /// restore over an unreliable link would start over each time.
    is_ahead_of_base: bool,
}

impl Transfer {
    async fn run(&mut self, manifest: &Arc<Manifest>, hold: ManifestName) -> Result<()> {
        let worker = Arc::clone(&self.worker);
        let verifies = worker.destination.sink().is_none();
        let ends_at_damage = !verifies && !matches!(worker.destination, Destination::Salvage(_));
        let mut refreshed = Instant::now();
        for group in worker.pages(Arc::clone(manifest)).await?.chunks(CONCURRENT_PAGES) {
            let reads: Vec<_> = group
                .iter()
                .map(|start| worker.read_page(manifest, *start))
                .collect();
            for (&start, (read, base)) in group.iter().zip(try_join_all(reads).await?) {
                self.damage.packs.extend(&read.damaged);
                if verifies && !read.is_repaired && !read.damaged.is_empty() {
                    self.damage.page_copies += read.damaged.len() as u64;
                    self.damage.note_offset(start);
                }
                let Some(page) = read.page else {
                    let lost = manifest.pages.get(&start).map_or(0, |page| page.data_bytes);
                    let range = start..worker.size.min(start + PAGE_SPAN);
                    self.damage.lose(range, u64::from(lost).div_ceil(CHUNK_SIZE));
                    continue;
                };
                let work = worker.prepare(start, page, base).await?;
                for (chunks, may_exist) in [(work.different, self.is_ahead_of_base), (work.unknown, true)] {
                    for download in coalesce(Vec::from_iter(chunks.0), worker.destination.max_gap()) {
                        self.wait(CONCURRENT_DOWNLOADS - 1).await?;
                        if ends_at_damage && self.damage.chunks > 0 {
                            return self.wait(0).await;
                        }
                        self.downloads
                            .spawn(Arc::clone(&worker).transfer(download, may_exist));
                        if refreshed.elapsed() > HOLD_REFRESH_INTERVAL {
                            write_hold(&worker.volume, hold, manifest).await?;
                            refreshed = Instant::now();
                        }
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
            self.damage.missing.extend(found.missing);
            if let Some(offset) = found.first_offset {
                self.damage.note_offset(offset);
            }
        }
        Ok(())
    }
}
