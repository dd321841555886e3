//! The return of a thin pool whose disk has left and come back.
//!
//! The disk has a new device number then, and LVM finds it by its label, but the kernel's pool still maps the old one. A
//! reload of the tables would not be safe: the disk may have lost cached metadata that the pool takes as written. The pool
//! is therefore deactivated, and its activation checks the metadata, as after a power cut.

use std::io;
use std::path::Path;

use stor_device::device_mapper;
use stor_replication::range::{ByteRange, SECTOR};

use super::ThinError;
use super::create::is_pool;
use super::dm_status::mapped_name;
use super::report::Lv;
use super::thin_volumes::{MAX_VOLUMES_PER_COMMAND, STOR_TAG, ThinStore};
use crate::pool::data::ReplicaData;
use crate::pool::disk::diskseq::DEVICES;

impl ThinStore {
    /// The mapped devices that hold the pool's metadata and data.
    fn components(&self) -> [String; 2] {
        ["_tmeta", "_tdata"].map(|suffix| mapped_name(&self.group, &format!("{}{suffix}", self.pool)))
    }

    /// Whether the kernel's pool maps a device that is gone.
    pub(super) fn has_lost_disk(&self) -> bool {
        let targets = self
            .components()
            .into_iter()
            .flat_map(|name| device_mapper::table(&name))
            .flatten();
        let is_gone = |word: &str| word.contains(':') && !Path::new(DEVICES).join(word).exists();
        targets
            .filter(|target| matches!(target.kind.as_str(), "linear" | "striped"))
            .any(|target| target.status.split(' ').any(is_gone))
    }

    /// Deactivates a pool that has lost a disk which LVM's report `all` has again. Returns the inactive pool.
    pub(super) fn deactivate_if_lost(&self, all: &[Lv]) -> Result<Option<Lv>, ThinError> {
        let Some(pool) = all
            .iter()
            .find(|lv| is_pool(lv, self))
            .filter(|_| self.has_lost_disk())
        else {
            return Ok(None);
        };
        let own = all
            .iter()
            .filter(|lv| lv.pool == self.pool && lv.active && lv.has(STOR_TAG));
        let names: Vec<_> = own
            .chain([pool])
            .map(|lv| self.qualified_name(&lv.name))
            .collect();
        for batch in names.chunks(MAX_VOLUMES_PER_COMMAND) {
            let arguments: Vec<_> = ["--activate", "n"]
                .into_iter()
                .chain(batch.iter().map(String::as_str))
                .collect();
            if let Err(error) = self.change("lvchange", &arguments) {
                tracing::debug!(%error, "cannot deactivate a thin pool yet");
                break;
            }
        }
        if self.has_lost_disk() {
            return Err(ThinError::Restarting {
                group: self.group.clone(),
                pool: self.pool.clone(),
            });
        }
        self.record_repair(
            "a disk of the pool was disconnected and is back; the pool was restarted".to_owned(),
        );
        Ok(Some(Lv {
            active: false,
            ..pool.clone()
        }))
    }

    /// Reads from the pool's metadata and data, past every cache of the kernel.
    pub(crate) fn read_test(&self) -> Result<(), ThinError> {
        self.components().into_iter().try_for_each(|name| {
            let path = Path::new("/dev/mapper").join(name);
            match ReplicaData::open(&path).and_then(|part| part.read(ByteRange::new(0, SECTOR))) {
                // The node is missing if another program has activated the pool without udev.
                Err(source) if source.kind() != io::ErrorKind::NotFound => {
                    Err(ThinError::Unreadable { path, source })
                }
                _ => Ok(()),
            }
        })
    }
}
