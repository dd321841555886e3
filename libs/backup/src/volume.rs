//! The objects of one volume, as one operation accesses them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use uuid::Uuid;

use crate::error::{Error, Result, blocking, unless_damaged};
use crate::format::blob::{self, Address, Decoder};
use crate::format::keys::Keys;
use crate::format::manifest::{self, Manifest, PageRef};
use crate::format::names::{ManifestName, PackId};
use crate::format::page::Page;
use crate::format::{BlobId, records};
use crate::index;
use crate::progress::{Progress, Throttle};
use crate::record::{BackupName, Record};
use crate::store::{Mode, Object, Part, Stamp, Store};

pub(crate) const MANIFESTS: &str = "manifests";
pub(crate) const PACKS: &str = "packs";
pub(crate) const DAMAGE: &str = "damage";
pub(crate) const REPAIRS: &str = "repairs";
/// Number of small objects that are read at a time.
pub(crate) const CONCURRENT_READS: usize = 32;

/// Lists the backups of the volumes that have or had a name.
pub(crate) async fn list_records(store: &Store, volume: &str) -> Result<Vec<BackupName>> {
    Ok(stamped_records(store, volume).await?.into_keys().collect())
}

pub(crate) async fn stamped_records(store: &Store, volume: &str) -> Result<BTreeMap<BackupName, Stamp>> {
    let directory = format!("{}/{volume}", records::DIRECTORY);
    let parse = |object: &Object| {
        Some((
            records::parse_key(&format!("{volume}/{}", object.name))?,
            object.stamp(),
        ))
    };
    Ok(store.list_all(&directory, parse).await?.into_iter().collect())
}

/// Reads a record. The name must be valid.
pub(crate) async fn read_record(store: &Store, keys: &Keys, backup: &BackupName) -> Result<Option<Record>> {
    let stored = store
        .get(&records::key(backup), Part::AtMost(records::MAX_BYTES))
        .await?;
    stored
        .map(|stored| records::decode(keys, backup, stored.into()))
        .transpose()
}

#[derive(Clone, Debug)]
pub(crate) struct Volume {
    pub(crate) id: Uuid,
    pub(crate) store: Store,
    pub(crate) keys: Arc<Keys>,
    pub(crate) throttle: Arc<Throttle>,
    /// Bytes that this operation has uploaded.
    pub(crate) uploaded: Arc<AtomicU64>,
}

impl Volume {
    pub(crate) fn progress(&self) -> &Progress {
        &self.store.progress
    }

    pub(crate) fn directory(&self, kind: &str) -> String {
        format!("volumes/{}/{kind}", self.id)
    }

    pub(crate) fn key(&self, kind: &str, name: impl std::fmt::Display) -> String {
        format!("{}/{name}", self.directory(kind))
    }

    pub(crate) async fn record(&self, backup: &BackupName) -> Result<Option<Record>> {
        read_record(&self.store, &self.keys, backup).await
    }

    /// Waits for the bandwidth limit, and counts bytes that are about to be uploaded.
    pub(crate) async fn admit_upload(&self, bytes: usize) -> Result<()> {
        self.uploaded.fetch_add(bytes as u64, Relaxed);
        self.progress().uploaded.fetch_add(bytes as u64, Relaxed);
        self.throttle.admit(bytes as u64, self.progress()).await
    }

    pub(crate) async fn upload(&self, key: &str, data: Bytes) -> Result<()> {
        self.admit_upload(data.len()).await?;
        self.store.put(key, vec![data], Mode::Overwrite).await
    }

    /// Downloads a part of an object. A missing object reads as empty, which no decoder accepts.
    pub(crate) async fn download(&self, key: &str, part: Part) -> Result<Bytes> {
        let data = unless_damaged(self.store.get(key, part).await)?
            .flatten()
            .unwrap_or_default();
        self.throttle.admit(data.len() as u64, self.progress()).await?;
        Ok(data)
    }

    /// Lists the manifests, and whether each is old enough to expire.
    pub(crate) async fn manifests(&self) -> Result<Vec<(ManifestName, bool)>> {
        let directory = self.directory(MANIFESTS);
        self.store
            .list_all(&directory, |object| {
                Some((ManifestName::parse(&object.name)?, object.is_expired()))
            })
            .await
    }

    pub(crate) async fn stamped_manifests(&self) -> Result<BTreeMap<ManifestName, Stamp>> {
        let parse = |object: &Object| Some((ManifestName::parse(&object.name)?, object.stamp()));
        Ok(self
            .store
            .list_all(&self.directory(MANIFESTS), parse)
            .await?
            .into_iter()
            .collect())
    }

    /// Lists the packs with their sizes, sorted by ID.
    pub(crate) async fn packs(&self) -> Result<Vec<(PackId, u64)>> {
        let directory = self.directory(PACKS);
        let listing = self.store.list_all(&directory, |object| {
            Some((PackId::parse(&object.name)?, object.size))
        });
        listing.await
    }

    /// Returns the packs of a manifest that do not exist or have the wrong size. `listed` is from [`Self::packs`].
    pub(crate) async fn missing_packs(
        &self,
        manifest: &Manifest,
        listed: &[(PackId, u64)],
    ) -> Result<BTreeSet<PackId>> {
        let needed = manifest
            .live_packs()
            .map(|(pack, used)| (pack, u64::from(used.size)));
        let unlisted: Vec<_> = needed
            .filter(|pack| listed.binary_search(pack).is_err())
            .collect();
        let reads = stream::iter(unlisted).map(|(pack, size)| async move {
            // Only a pack of the right size has exactly one byte in this range.
            let end = Part::Range(size.saturating_sub(1)..size + 1);
            Ok((self.download(&self.key(PACKS, pack), end).await?.len() != 1).then_some(pack))
        });
        let missing: Result<Vec<_>> = reads.buffered(CONCURRENT_READS).try_collect().await;
        Ok(missing?.into_iter().flatten().collect())
    }

    /// Returns the packs that are marked as damaged.
    pub(crate) async fn damage(&self) -> Result<BTreeSet<PackId>> {
        let directory = self.directory(DAMAGE);
        let listing = self
            .store
            .list_all(&directory, |object| PackId::parse(&object.name));
        let mut packs = BTreeSet::from_iter(listing.await?);
        // No pack name is used twice, so the entry of a deleted marker matches no pack.
        packs.extend(index::entries(&self.store, self.id, &directory, PackId::parse).await?);
        Ok(packs)
    }

    pub(crate) async fn mark_damaged(&self, packs: &BTreeSet<PackId>) -> Result<()> {
        if packs.is_empty() {
            return Ok(());
        }
        self.progress().damaged_packs().extend(packs);
        let keys: Vec<String> = packs.iter().map(|pack| self.key(DAMAGE, pack)).collect();
        for key in &keys {
            self.store
                .put(key, vec![Bytes::from_static(b"\n")], Mode::Overwrite)
                .await?;
        }
        index::update(&self.store, self.id, keys, Vec::new()).await
    }

    pub(crate) async fn repairs(&self) -> Result<BTreeSet<BlobId>> {
        let directory = self.directory(REPAIRS);
        let ids = self.store.list_all(&directory, |object| {
            BlobId::try_from(hex::decode(&object.name).ok()?).ok()
        });
        Ok(ids.await?.into_iter().collect())
    }

    pub(crate) fn repair_key(&self, id: &BlobId) -> String {
        self.key(REPAIRS, hex::encode(id))
    }

    /// Returns `None` if the manifest does not exist.
    pub(crate) async fn read_manifest(&self, name: ManifestName) -> Result<Option<Manifest>> {
        let key = self.key(MANIFESTS, name);
        let Some(stored) = self.store.get(&key, Part::AtMost(manifest::MAX_BYTES)).await? else {
            return Ok(None);
        };
        self.throttle.admit(stored.len() as u64, self.progress()).await?;
        let keys = Arc::clone(&self.keys);
        blocking(move || {
            let manifest = keys
                .open(key.as_bytes(), stored.into())
                .and_then(|bytes| Manifest::decode(&bytes));
            let manifest = manifest.filter(|manifest| manifest.snapshot == name.snapshot);
            manifest.map(Some).ok_or_else(|| {
                Error::damaged(format!("the manifest {key} is damaged"))
                    .with_remedy("delete this backup, and use another one")
            })
        })
        .await
    }

    pub(crate) async fn write_manifest(&self, name: ManifestName, manifest: Arc<Manifest>) -> Result<()> {
        let (key, keys) = (self.key(MANIFESTS, name), Arc::clone(&self.keys));
        let context = key.clone();
        let stored = blocking(move || keys.seal(context.as_bytes(), manifest.encode())).await?;
        self.upload(&key, stored.into()).await
    }

    pub(crate) async fn has_manifest(&self, name: ManifestName) -> Result<bool> {
        self.store.exists(&self.key(MANIFESTS, name)).await
    }

    pub(crate) async fn delete_manifest(&self, name: ManifestName) -> Result<()> {
        self.store.delete(&self.key(MANIFESTS, name)).await
    }

    /// Writes a manifest that takes over the packs of `origin`. Returns `false` if `origin` was deleted first.
    ///
    /// This order replaces a lock. If `origin` still exists after the write, a collection that misses
    /// `origin` lists the manifests later, and finds the new one.
    pub(crate) async fn derive_manifest(
        &self,
        name: ManifestName,
        manifest: Arc<Manifest>,
        origin: Option<ManifestName>,
    ) -> Result<bool> {
        self.write_manifest(name, manifest).await?;
        if let Some(origin) = origin
            && !self.has_manifest(origin).await?
        {
            self.delete_manifest(name).await?;
            return Ok(false);
        }
        Ok(true)
    }

    async fn read_blob(&self, key: String, part: Part, id: BlobId) -> Result<Option<Vec<u8>>> {
        let (stored, keys) = (self.download(&key, part).await?, Arc::clone(&self.keys));
        blocking(move || Ok(Decoder::new(&keys)?.decode(&id, &stored))).await
    }

    /// Returns the content of a blob in a pack, or `None` if it is damaged.
    pub(crate) async fn read_packed(&self, id: BlobId, address: Address) -> Result<Option<Vec<u8>>> {
        self.read_blob(self.key(PACKS, address.pack), Part::Range(address.range()), id)
            .await
    }

    pub(crate) async fn read_repair(&self, id: BlobId) -> Result<Option<Vec<u8>>> {
        self.read_blob(self.repair_key(&id), Part::AtMost(blob::MAX_STORED.into()), id)
            .await
    }

    /// Like [`Self::read_page`]. A page that the manifest does not list is empty.
    pub(crate) async fn page_of(&self, manifest: &Manifest, start: u64, check_all: bool) -> Result<PageRead> {
        match manifest.pages.get(&start) {
            Some(page) => self.read_page(start, *page, check_all).await,
            None => Ok(PageRead {
                page: Some(Page::default()),
                damaged: Vec::new(),
                is_repaired: false,
            }),
        }
    }

    /// Reads the map page at `start` from the first intact copy, or from all copies if `check_all` is set.
    pub(crate) async fn read_page(&self, start: u64, page: PageRef, check_all: bool) -> Result<PageRead> {
        let (mut content, mut damaged) = (None, Vec::new());
        for copy in page.copies {
            if content.is_none() || check_all {
                match self.read_packed(page.id, copy).await? {
                    Some(bytes) => content = Some(bytes),
                    None => damaged.push(copy.pack),
                }
            }
        }
        let repair = if damaged.is_empty() {
            None
        } else {
            self.read_repair(page.id).await?
        };
        Ok(PageRead {
            is_repaired: repair.is_some(),
            page: content.or(repair).and_then(|bytes| Page::decode(start, &bytes)),
            damaged,
        })
    }
}

/// The result of reading a map page.
pub(crate) struct PageRead {
    /// `None` if the page is lost.
    pub(crate) page: Option<Page>,
    /// The packs with a damaged copy.
    pub(crate) damaged: Vec<PackId>,
    pub(crate) is_repaired: bool,
}
