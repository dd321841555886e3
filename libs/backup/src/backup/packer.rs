//! Gathering of blobs into packs, and their upload in the background.

use bytes::Bytes;
use tokio::task::JoinSet;
use uuid::Uuid;

use crate::error::{Error, Result, joined};
use crate::format::blob::Address;
use crate::format::manifest::Manifest;
use crate::format::names::PackId;
use crate::store::Mode;
use crate::volume::{PACKS, Volume};

const CONCURRENT_UPLOADS: usize = 4;
/// Limits the data that one damaged pack affects if its chunks compress very well.
const MAX_BLOBS: usize = 2048;

/// Selects one of the two packs that are being filled.
#[derive(Clone, Copy)]
pub(super) enum Lane {
    /// Chunks, and the first copy of each map page.
    Data,
    /// The second copy of each map page.
    Spare,
}

struct OpenPack {
    id: PackId,
    blobs: Vec<Bytes>,
    size: u32,
}

pub(super) struct Packer {
    volume: Volume,
    pack_bytes: u32,
    next: PackId,
    data: Option<OpenPack>,
    spare: Option<OpenPack>,
    uploads: JoinSet<Result<()>>,
}

impl Packer {
    pub(super) fn new(volume: Volume, attempt: Uuid, pack_bytes: u32) -> Self {
        Self {
            volume,
            pack_bytes,
            next: PackId { attempt, number: 0 },
            data: None,
            spare: None,
            uploads: JoinSet::new(),
        }
    }

    /// Adds a blob to a pack, and records the pack's size in the manifest.
    pub(super) async fn add(&mut self, lane: Lane, blob: Bytes, manifest: &mut Manifest) -> Result<Address> {
        self.volume.admit_upload(blob.len()).await?;
        let slot = match lane {
            Lane::Data => &mut self.data,
            Lane::Spare => &mut self.spare,
        };
        let pack = slot.get_or_insert_with(|| {
            self.next.number += 1;
            OpenPack {
                id: self.next,
                blobs: Vec::new(),
                size: 0,
            }
        });
        let address = Address {
            pack: pack.id,
            offset: pack.size,
            length: u32::try_from(blob.len()).map_err(Error::local)?,
        };
        pack.size += address.length;
        pack.blobs.push(blob);
        manifest.packs.entry(pack.id).or_default().size = pack.size;
        if let Some(full) = slot.take_if(|pack| pack.size >= self.pack_bytes || pack.blobs.len() >= MAX_BLOBS)
        {
            self.upload(self.volume.key(PACKS, full.id), full.blobs).await?;
        }
        Ok(address)
    }

    /// Starts an upload that has passed the bandwidth limit.
    pub(super) async fn upload(&mut self, key: String, data: Vec<Bytes>) -> Result<()> {
        self.wait(CONCURRENT_UPLOADS - 1).await?;
        let store = self.volume.store.clone();
        self.uploads
            .spawn(async move { store.put(&key, data, Mode::Overwrite).await });
        Ok(())
    }

    /// Returns when every added blob is stored.
    pub(super) async fn flush(&mut self) -> Result<()> {
        for pack in [self.data.take(), self.spare.take()].into_iter().flatten() {
            self.upload(self.volume.key(PACKS, pack.id), pack.blobs).await?;
        }
        self.wait(0).await
    }

    async fn wait(&mut self, limit: usize) -> Result<()> {
        while let Some(result) = self.uploads.try_join_next() {
            joined(result)?;
        }
        while self.uploads.len() > limit
            && let Some(result) = self.uploads.join_next().await
        {
            joined(result)?;
        }
        Ok(())
    }
}
