//! One attempt at a backup: updates of map pages, reference counts and checkpoints.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use tokio::time::Instant;
use uuid::Uuid;

use super::Tuning;
use super::packer::{Lane, Packer};
use super::reader::{self, Content, Request};
use crate::data::Source;
use crate::error::{Error, Result, blocking, joined};
use crate::format::blob::{Address, Encoder};
use crate::format::manifest::{Manifest, PageRef};
use crate::format::names::{ManifestName, PackId, Role, attempt_id};
use crate::format::page::{Chunk, Page};
use crate::format::{BlobId, CHUNK_SIZE, chunk_length};
use crate::volume::Volume;

const CONCURRENT_READS: usize = 4;
const CHUNKS_PER_READ: usize = 16;
/// Limits the table of recently stored chunks to about 4 MiB.
const MAX_RECENT: usize = 50_000;

pub(super) struct Attempt {
    pub(super) volume: Volume,
    pub(super) source: Arc<dyn Source>,
    /// The stored manifest that protects this attempt's packs.
    pub(super) name: ManifestName,
    pub(super) manifest: Manifest,
    pub(super) packer: Packer,
    pub(super) damaged: BTreeSet<PackId>,
    /// The packs that the backup stops using: the damaged ones, and later those that are compacted.
    pub(super) retired: BTreeSet<PackId>,
    pub(super) read_bytes: u64,
    /// Bytes of the chunks that differ from the parent's.
    pub(super) changed_bytes: u64,
    /// Only this attempt's own packs are in here. Its checkpoint protects them even while they are unreferenced.
    recent: HashMap<BlobId, Address>,
    repaired: HashSet<BlobId>,
    tuning: Tuning,
    next_checkpoint: Instant,
}

pub(super) fn inconsistent() -> Error {
    Error::damaged("the parent's manifest does not match its map pages")
}

impl Attempt {
    pub(super) fn new(
        volume: &Volume,
        source: &Arc<dyn Source>,
        tuning: Tuning,
        cluster: Uuid,
        manifest: Manifest,
    ) -> Self {
        let owner = attempt_id(Uuid::now_v7(), cluster);
        Self {
            volume: volume.clone(),
            source: Arc::clone(source),
            name: ManifestName {
                snapshot: manifest.snapshot,
                owner,
                role: Role::Checkpoint(0),
            },
            manifest,
            packer: Packer::new(volume.clone(), owner, tuning.pack_bytes),
            damaged: BTreeSet::new(),
            retired: BTreeSet::new(),
            read_bytes: 0,
            changed_bytes: 0,
            recent: HashMap::new(),
            repaired: HashSet::new(),
            tuning,
            next_checkpoint: Instant::now() + tuning.checkpoint_interval,
        }
    }

    /// Writes the first checkpoint. Returns `false` if the parent was deleted.
    pub(super) async fn begin(&mut self, parent: Option<ManifestName>) -> Result<bool> {
        // Nothing has this name yet. Credentials that cannot delete fail here, before they upload what would stay.
        self.volume.delete_manifest(self.name).await?;
        self.store_manifest(self.name, parent).await
    }

    async fn store_manifest(&mut self, name: ManifestName, origin: Option<ManifestName>) -> Result<bool> {
        let shared = Arc::new(std::mem::take(&mut self.manifest));
        let result = self
            .volume
            .derive_manifest(name, Arc::clone(&shared), origin)
            .await;
        self.manifest = Arc::unwrap_or_clone(shared);
        result
    }

    /// Replaces the checkpoint. A new name is needed because overwriting would undo a concurrent deletion.
    pub(super) async fn advance(&mut self, role: Role) -> Result<()> {
        self.packer.flush().await?;
        let (started, previous) = (Instant::now(), self.name);
        let name = ManifestName { role, ..previous };
        if !self.store_manifest(name, Some(previous)).await? {
            let backup = &self.manifest.backup;
            return Err(Error::unavailable(format!(
                "backup {backup} was deleted while it was being made"
            )));
        }
        self.name = name;
        self.volume.delete_manifest(previous).await?;
        // A large manifest is written less often, so that checkpoints take a small share of the time.
        let interval = self.tuning.checkpoint_interval;
        self.next_checkpoint = Instant::now() + (started.elapsed() * 20).clamp(interval, interval * 60);
        Ok(())
    }

    pub(super) async fn checkpoint_if_due(&mut self) -> Result<()> {
        match self.name.role {
            Role::Checkpoint(number) if Instant::now() >= self.next_checkpoint => {
                self.advance(Role::Checkpoint(number + 1)).await
            }
            _ => Ok(()),
        }
    }

    /// Records that the map is up to date below `offset`.
    pub(super) fn reach(&mut self, offset: u64) {
        self.manifest.cursor = self.manifest.cursor.max(offset.min(self.manifest.size));
        self.volume.progress().reach(self.manifest.cursor);
    }

    /// Reads the chunks at `offsets` into `page`, and replaces the `stored` page at `start` with the result.
    pub(super) async fn update_page(
        &mut self,
        start: u64,
        mut stored: Page,
        mut page: Page,
        offsets: BTreeSet<u64>,
    ) -> Result<()> {
        let size = self.manifest.size;
        let request = |offset: u64| {
            let reusable = page
                .0
                .get(&offset)
                .filter(|chunk| !self.retired.contains(&chunk.address.pack));
            Request {
                offset,
                reusable: reusable.map(|chunk| chunk.id),
            }
        };
        let requests: Vec<Request> = offsets.into_iter().map(request).collect();
        let (mut batches, mut reads) = (requests.chunks(CHUNKS_PER_READ), VecDeque::new());
        loop {
            while reads.len() < CONCURRENT_READS
                && let Some(batch) = batches.next()
            {
                let (volume, source, batch) = (self.volume.clone(), Arc::clone(&self.source), batch.to_vec());
                reads.push_back(tokio::task::spawn_blocking(move || {
                    reader::read(&volume, &*source, size, &batch)
                }));
            }
            let Some(read) = reads.pop_front() else { break };
            for (offset, content) in joined(read.await)? {
                self.apply(&mut page, offset, content).await?;
                self.reach(offset + CHUNK_SIZE);
            }
            if !reads.is_empty() && Instant::now() >= self.next_checkpoint {
                self.store_page(start, &stored, &page).await?;
                stored.clone_from(&page);
                self.checkpoint_if_due().await?;
            }
        }
        self.store_page(start, &stored, &page).await?;
        self.checkpoint_if_due().await
    }

    async fn apply(&mut self, page: &mut Page, offset: u64, content: Content) -> Result<()> {
        self.read_bytes += chunk_length(offset, self.manifest.size) as u64;
        self.volume.progress().read.store(self.read_bytes, Relaxed);
        let (id, blob) = match content {
            Content::Unchanged => return Ok(()),
            Content::Zeroes => {
                self.changed_bytes += page.0.remove(&offset).map_or(0, |_| CHUNK_SIZE);
                return Ok(());
            }
            Content::Blob(id, blob) => (id, blob),
        };
        match page.0.get(&offset) {
            Some(old) if old.id == id && self.damaged.contains(&old.address.pack) => {
                self.repair(id, blob.clone()).await?;
            }
            _ => self.changed_bytes += CHUNK_SIZE,
        }
        let address = if let Some(address) = self.recent.get(&id) {
            *address
        } else {
            let address = self.packer.add(Lane::Data, blob, &mut self.manifest).await?;
            if self.recent.len() >= MAX_RECENT {
                self.recent.clear();
            }
            self.recent.insert(id, address);
            address
        };
        page.0.insert(offset, Chunk { id, address });
        Ok(())
    }

    /// Stores a blob of a damaged pack where the readers of older backups look for it.
    async fn repair(&mut self, id: BlobId, blob: Bytes) -> Result<()> {
        if self.repaired.len() >= MAX_RECENT {
            self.repaired.clear();
        }
        if self.repaired.insert(id) {
            self.volume.admit_upload(blob.len()).await?;
            self.packer
                .upload(self.volume.repair_key(&id), vec![blob])
                .await?;
        }
        Ok(())
    }

    async fn encode_page(&self, page: &Page) -> Result<(BlobId, Bytes)> {
        let (keys, page) = (Arc::clone(&self.volume.keys), page.clone());
        blocking(move || {
            let content = page.encode();
            let id = keys.id(&content);
            Ok((id, Encoder::new(&keys)?.encode(&id, &content)?.into()))
        })
        .await
    }

    /// Replaces the page `old` in the manifest, and moves the references from its blobs to those of `new`.
    async fn store_page(&mut self, start: u64, old: &Page, new: &Page) -> Result<()> {
        let copies = self.manifest.pages.get(&start).map(|page| page.copies);
        let is_in = |packs: &BTreeSet<PackId>| copies.iter().flatten().any(|copy| packs.contains(&copy.pack));
        if old == new && !is_in(&self.retired) {
            return Ok(());
        }
        if is_in(&self.damaged) {
            let (id, blob) = self.encode_page(old).await?;
            self.repair(id, blob).await?;
        }
        for address in old
            .0
            .values()
            .map(|chunk| chunk.address)
            .chain(copies.into_iter().flatten())
        {
            self.manifest.release(address).ok_or_else(inconsistent)?;
        }
        self.manifest.pages.remove(&start);
        if new.0.is_empty() {
            return Ok(());
        }
        let (id, blob) = self.encode_page(new).await?;
        let copies = [
            self.packer
                .add(Lane::Data, blob.clone(), &mut self.manifest)
                .await?,
            self.packer.add(Lane::Spare, blob, &mut self.manifest).await?,
        ];
        for address in new.0.values().map(|chunk| chunk.address).chain(copies) {
            self.manifest.reference(start, address);
        }
        let data_bytes: usize = new
            .0
            .keys()
            .map(|offset| chunk_length(*offset, self.manifest.size))
            .sum();
        let data_bytes = u32::try_from(data_bytes).map_err(Error::local)?;
        self.manifest.pages.insert(
            start,
            PageRef {
                id,
                data_bytes,
                copies,
            },
        );
        Ok(())
    }
}
