//! The condition of a volume's backups, which follows from their packs.
//!
//! A mark only makes a pack suspect: a backup may need other parts of it, or their repairs may exist. Each blob that a
//! backup needs from such a pack is therefore read, once for all backups. Other packs are only checked for their size.

use std::collections::{BTreeMap, BTreeSet};

use crate::error::{Result, unless_damaged};
use crate::format::manifest::PageRef;
use crate::format::names::PackId;
use crate::format::page::Chunk;
use crate::format::{BlobId, records};
use crate::inventory::Inventory;
use crate::record::Record;
use crate::volume::Volume;

/// What is known about the objects of a backup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Condition {
    /// None of its packs is suspect.
    Unsuspected,
    /// It needs suspect packs, but all that it needs from them is intact or repaired.
    Cleared,
    /// A verification would fail.
    Damaged,
}

/// What one operation has learnt about the packs of a volume.
pub(crate) struct Packs<'a> {
    volume: &'a Volume,
    listed: Vec<(PackId, u64)>,
    marked: BTreeSet<PackId>,
    pub(crate) inventory: Inventory,
    /// The entries of the inventory that need a marked or unlisted pack.
    suspects: BTreeSet<u64>,
    /// Whether each page is intact, with its chunks. The same chunks may be in other packs under other copies.
    pages: BTreeMap<(BlobId, [PackId; 2]), bool>,
    chunks: BTreeMap<(BlobId, PackId), bool>,
}

impl<'a> Packs<'a> {
    pub(crate) async fn list(volume: &'a Volume, inventory: Inventory) -> Result<Self> {
        let mut marked = volume.damage().await?;
        // A read-only repository has refused these marks.
        marked.extend(volume.progress().damaged_packs().iter());
        let listed = volume.packs().await?;
        Ok(Self {
            volume,
            suspects: inventory.users_of(|pack, size| {
                marked.contains(&pack) || listed.binary_search(&(pack, size)).is_err()
            }),
            inventory,
            listed,
            marked,
            pages: BTreeMap::new(),
            chunks: BTreeMap::new(),
        })
    }

    pub(crate) async fn condition(&mut self, record: &Record) -> Result<Condition> {
        let backup = &record.description.backup;
        if self
            .inventory
            .number(backup)
            .is_some_and(|number| !self.suspects.contains(&number))
        {
            return Ok(Condition::Unsuspected);
        }
        let read = self.volume.read_manifest(records::manifest_of(record)?).await;
        let Some(manifest) = unless_damaged(read)?.flatten() else {
            self.inventory.forget(backup);
            return Ok(Condition::Damaged);
        };
        self.inventory.learn(record, &manifest);
        self.marked
            .extend(self.volume.missing_packs(&manifest, &self.listed).await?);
        let mut starts = BTreeSet::new();
        for (_, used) in manifest
            .live_packs()
            .filter(|(pack, _)| self.marked.contains(pack))
        {
            starts.extend(
                manifest
                    .pages
                    .range(used.first_page..=used.last_page)
                    .map(|(start, _)| *start),
            );
        }
        for (start, page) in manifest.pages.iter().filter(|(start, _)| starts.contains(start)) {
            let key = (page.id, page.copies.map(|copy| copy.pack));
            let is_intact = match self.pages.get(&key) {
                Some(known) => *known,
                None => self.check_page(*start, *page).await?,
            };
            self.pages.insert(key, is_intact);
            if !is_intact {
                return Ok(Condition::Damaged);
            }
        }
        Ok(if starts.is_empty() {
            Condition::Unsuspected
        } else {
            Condition::Cleared
        })
    }

    async fn check_page(&mut self, start: u64, page: PageRef) -> Result<bool> {
        let read = self.volume.read_page(start, page, true).await?;
        let Some(page) = read.page.filter(|_| read.damaged.is_empty() || read.is_repaired) else {
            return Ok(false);
        };
        for chunk in page.0.into_values() {
            if self.marked.contains(&chunk.address.pack) && !self.check_chunk(chunk).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn check_chunk(&mut self, Chunk { id, address }: Chunk) -> Result<bool> {
        if let Some(known) = self.chunks.get(&(id, address.pack)) {
            return Ok(*known);
        }
        let is_intact = self.volume.read_packed(id, address).await?.is_some()
            || self.volume.read_repair(id).await?.is_some();
        self.chunks.insert((id, address.pack), is_intact);
        Ok(is_intact)
    }
}
