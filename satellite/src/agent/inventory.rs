//! The node's local inventory: the identity of its pools, and the replicas that have been ready at least
//! once.
//!
//! It decides whether a replica may be *created* on this node. The controllers request creation until the
//! replica is reported as ready. If its files were lost before that report (an unmounted disk, an emptied
//! directory), an empty replica would be created as a member of the in-sync set, and the volume's data would
//! be lost. Anything recorded here has existed before and is never created again.
//!
//! The file is JSON. In a large one, [journal records](crate::state_journal) with created and deleted replicas may
//! follow.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use stor_replication::ids::{ReplicaId, VolumeId};
use stor_satellite_control::state_file::{self, ReplaceError, StateFileError};
use stor_satellite_storage::pool::lvm::{Device, ThinSpec};
use stor_satellite_storage::pool::write_cache_id::WriteCache;
use stor_satellite_storage::pool::{Kind, PoolSpec};
use thiserror::Error;
use uuid::Uuid;

use crate::state_journal::{self, JOURNAL_VERSION, Journal, PLAIN_VERSION};

/// A pool as recorded when it was first used.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PoolRecord {
    /// The pool's directory, or its device path for a thin pool.
    pub path: PathBuf,
    /// The id in the pool's marker. It is nil while the pool is being created from disks.
    pub id: Uuid,
    /// Whether this is an LVM thin pool, in which case the path is `/dev/VG/POOL`.
    #[serde(default)]
    pub thin: bool,
    /// The disks that were given to Stor to create the pool.
    #[serde(default)]
    pub disks: Vec<String>,
    /// The revision of the pool's spec when it was first used, or 0 if unknown.
    #[serde(default)]
    pub revision: u64,
    /// For a thin pool, the identity of its write cache at the last check.
    #[serde(default)]
    pub cache: Option<WriteCache>,
}

impl PoolRecord {
    /// Builds the record for a requested pool that has not been opened yet.
    pub fn from_spec(spec: &PoolSpec, revision: u64) -> Self {
        let (thin, disks) = match &spec.kind {
            Kind::File => (false, Vec::new()),
            Kind::Thin(thin) => (
                true,
                thin.devices.iter().map(|device| device.path.clone()).collect(),
            ),
        };
        Self {
            path: spec.path.clone(),
            id: Uuid::nil(),
            thin,
            disks,
            revision,
            cache: None,
        }
    }

    /// Whether this record belongs to a different spec than `revision`. Revision 0 matches any pool that has
    /// been ready before.
    fn is_superseded_by(&self, revision: u64) -> bool {
        revision > 0 && self.revision != revision
    }

    /// Returns the spec with which to open the pool for removal, or `None` if the recorded path is invalid.
    pub fn removal_spec(&self, name: &str) -> Option<PoolSpec> {
        let kind = if self.thin {
            let mut components = self.path.strip_prefix("/dev").ok()?.iter();
            let mut next_component = || {
                components
                    .next()
                    .and_then(|next_component| next_component.to_str())
                    .map(str::to_owned)
            };
            let device = |path: &String| Device {
                path: path.clone(),
                ..Device::default()
            };
            Kind::Thin(ThinSpec {
                group: next_component()?,
                pool: next_component()?,
                devices: self.disks.iter().map(device).collect(),
                create: false,
                adopt: false,
            })
        } else {
            Kind::File
        };
        Some(PoolSpec {
            name: name.to_owned(),
            path: self.path.clone(),
            kind,
        })
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Content {
    version: u32,
    pools: BTreeMap<String, PoolRecord>,
    /// Replicas that have been ready at least once and are not deleted.
    #[serde(rename = "made")]
    created: BTreeSet<(VolumeId, ReplicaId)>,
}

/// The payload of a journal record: replicas, each with whether it was created or deleted.
type Record = Vec<((VolumeId, ReplicaId), bool)>;

impl Content {
    fn apply(&mut self, record: &Record) {
        for (key, is_created) in record {
            if *is_created {
                self.created.insert(*key);
            } else {
                self.created.remove(key);
            }
        }
    }

    /// Returns the content with its records applied.
    fn read(path: &Path) -> Result<Option<Self>, StateFileError> {
        let Some(file) = state_file::read(path)? else {
            return Ok(None);
        };
        // A record starts with a zero byte, and JSON has none.
        let (text, tail) = file.split_at(file.iter().position(|byte| *byte == 0).unwrap_or(file.len()));
        let mut content: Self = state_file::parse_record(text, JOURNAL_VERSION)?;
        let damaged = || StateFileError::Corrupt(serde::de::Error::custom("a journal record is damaged"));
        for record in state_journal::records(text, tail).ok_or_else(damaged)? {
            content.apply(&serde_json::from_slice(record).map_err(StateFileError::Corrupt)?);
        }
        Ok(Some(content))
    }
}

/// An error reading or writing the inventory.
#[derive(Debug, Error)]
pub enum InventoryError {
    /// The file cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    Read {
        /// The inventory file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The file is corrupt.
    #[error("{} is corrupt ({source}). It records which replicas this node has held. Check that the file \
         system of every pool is mounted, then delete the file and restart the satellite", path.display())]
    Corrupt {
        /// The inventory file.
        path: PathBuf,
        /// The JSON error.
        source: serde_json::Error,
    },
    /// The file was written by a newer release.
    #[error("{} has format version {version}, but this stor-satellite supports only up to {JOURNAL_VERSION}: install \
         the newer release", path.display())]
    Newer {
        /// The inventory file.
        path: PathBuf,
        /// The format version found in the file.
        version: u32,
    },
    /// The file cannot be written.
    #[error(transparent)]
    Write(#[from] ReplaceError),
}

/// The local inventory and the path of its file.
#[derive(Debug)]
pub struct Inventory {
    path: PathBuf,
    content: Content,
    journal: Journal,
}

impl Inventory {
    /// Loads the inventory. A missing file is an empty inventory.
    pub fn load(path: &Path) -> Result<Self, InventoryError> {
        let path = path.to_owned();
        let empty = Content {
            version: PLAIN_VERSION,
            pools: BTreeMap::new(),
            created: BTreeSet::new(),
        };
        let content = match Content::read(&path) {
            Ok(found) => found.unwrap_or(empty),
            Err(StateFileError::Read(source)) => return Err(InventoryError::Read { path, source }),
            Err(StateFileError::Corrupt(source)) => return Err(InventoryError::Corrupt { path, source }),
            Err(StateFileError::Newer(version)) => return Err(InventoryError::Newer { path, version }),
        };
        let journal = Journal::new(&path);
        Ok(Self {
            path,
            content,
            journal,
        })
    }

    /// Returns the record of the pool with this name and path, if it has been used before.
    pub fn pool(&self, name: &str, path: &Path) -> Option<&PoolRecord> {
        self.content.pools.get(name).filter(|record| record.path == path)
    }

    /// Returns a previous pool that still has to be removed although a new pool, requested at `revision`, now
    /// has its name.
    pub fn superseded_pool(&self, name: &str, revision: u64) -> Option<PoolSpec> {
        let record = self.content.pools.get(name)?;
        record
            .is_superseded_by(revision)
            .then(|| record.removal_spec(name))
            .flatten()
    }

    /// Whether the request for `spec` at `revision` can refer to the recorded pool. That is the case if it
    /// names the same path and no disks, or if it is the request that created the pool. The disks in a new
    /// request are unused or are to be wiped, even if their names match the record.
    pub fn matches_request(&self, spec: &PoolSpec, revision: u64) -> bool {
        let disks = PoolRecord::from_spec(spec, revision).disks;
        self.pool(&spec.name, &spec.path).is_some_and(|record| {
            disks.is_empty() || disks == record.disks && !record.is_superseded_by(revision)
        })
    }

    /// Records a pool before it is created from disks, so that the disks are released even if the creation
    /// never completes.
    pub fn record_creation(&mut self, spec: &PoolSpec, revision: u64) -> Result<(), InventoryError> {
        let creates_from_disks =
            matches!(&spec.kind, Kind::Thin(thin) if thin.create && !thin.devices.is_empty());
        if !creates_from_disks || self.content.pools.contains_key(&spec.name) {
            return Ok(());
        }
        self.change([InventoryChange::Pool(
            spec.name.clone(),
            PoolRecord::from_spec(spec, revision),
        )])
    }

    /// Records that the existing pool is the one requested at `revision`.
    pub fn update_revision(&mut self, name: &str, revision: u64) -> Result<(), InventoryError> {
        let updated = self.content.pools.get(name).map(|record| PoolRecord {
            revision,
            ..record.clone()
        });
        self.change(updated.map(|pool| InventoryChange::Pool(name.to_owned(), pool)))
    }

    /// Returns all recorded pools.
    pub fn pools(&self) -> impl Iterator<Item = (&String, &PoolRecord)> {
        self.content.pools.iter()
    }

    /// Whether the replica has ever been ready.
    pub fn was_created(&self, volume: VolumeId, replica: ReplicaId) -> bool {
        self.content.created.contains(&(volume, replica))
    }

    /// Returns all recorded replicas.
    pub fn created_replicas(&self) -> impl Iterator<Item = (VolumeId, ReplicaId)> + '_ {
        self.content.created.iter().copied()
    }

    /// Applies the changes, and writes the file if its content has changed.
    pub fn change(
        &mut self,
        changes: impl IntoIterator<Item = InventoryChange>,
    ) -> Result<(), InventoryError> {
        let (mut pools, mut replicas) = (self.content.pools.clone(), BTreeMap::new());
        for change in changes {
            match change {
                InventoryChange::Pool(name, mut pool) => {
                    // The controller sends the revision only until the pool is reported as ready, so keep the
                    // recorded one.
                    if pool.revision == 0 {
                        pool.revision = pools.get(&name).map_or(0, |before| before.revision);
                    }
                    // A request that adopts an existing pool names no disks, so keep the recorded ones.
                    if let Some(before) = pools.get(&name)
                        && before.id == pool.id
                        && pool.disks.is_empty()
                    {
                        pool.disks.clone_from(&before.disks);
                    }
                    pools.insert(name, pool);
                }
                InventoryChange::PoolRemoved(name) => {
                    pools.remove(&name);
                }
                InventoryChange::Created(volume, replica) => {
                    replicas.insert((volume, replica), true);
                }
                InventoryChange::Deleted(volume, replica) => {
                    replicas.insert((volume, replica), false);
                }
            }
        }
        replicas.retain(|key, is_created| self.content.created.contains(key) != *is_created);
        let record = Record::from_iter(replicas);
        if pools == self.content.pools
            && (record.is_empty() || self.journal.append(&encode(&self.path, &record)?))
        {
            self.content.apply(&record);
            return Ok(());
        }
        let mut content = Content {
            pools,
            ..self.content.clone()
        };
        content.apply(&record);
        self.journal.replace(|version| {
            encode(
                &self.path,
                &Content {
                    version,
                    ..content.clone()
                },
            )
        })?;
        self.content = content;
        Ok(())
    }
}

fn encode(path: &Path, value: &impl Serialize) -> Result<Vec<u8>, InventoryError> {
    serde_json::to_vec(value).map_err(|source| InventoryError::Corrupt {
        path: path.to_owned(),
        source,
    })
}

/// A change to the inventory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum InventoryChange {
    /// A pool was opened.
    Pool(String, PoolRecord),
    /// A pool was removed.
    PoolRemoved(String),
    /// A replica became ready.
    Created(VolumeId, ReplicaId),
    /// A replica was removed.
    Deleted(VolumeId, ReplicaId),
}
