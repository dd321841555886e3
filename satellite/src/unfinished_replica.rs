//! The data of a replica that is being imported.
//!
//! The data goes to the file or thin volume that an unfinished replica has. The replica server adds the metadata
//! only after the data is flushed, so a partial replica is never served, found or adopted.

use stor_satellite_storage::pool::backing::Key;
use stor_satellite_storage::pool::data::ReplicaData;
use stor_satellite_storage::pool::staged::Staged;
use stor_satellite_storage::pool::store::ReplicaStore;

use crate::desired::DesiredReplica;

/// The location of a replica that awaits its data.
#[derive(Clone, Debug)]
pub(crate) struct UnfinishedReplica {
    pub(crate) store: ReplicaStore,
    pub(crate) key: Key,
    pub(crate) size: u64,
    checksums: bool,
}

/// The open data of an unfinished replica.
#[derive(Debug)]
pub(crate) struct UnfinishedData(Staged);

impl UnfinishedReplica {
    pub(crate) fn new(store: ReplicaStore, key: Key, wanted: &DesiredReplica) -> Self {
        Self {
            store,
            key,
            size: wanted.size,
            checksums: wanted.checksums == Some(true),
        }
    }

    /// Opens or creates the unfinished data. Returns `None` if the replica is complete: it may hold newer data
    /// than the image.
    pub(crate) fn open(&self) -> Result<Option<UnfinishedData>, String> {
        Ok(self
            .store
            .stage_replica(self.key, self.size, self.checksums)?
            .map(UnfinishedData))
    }
}

impl UnfinishedData {
    pub(crate) fn content(&self) -> &ReplicaData {
        &self.0.data
    }

    /// Completes the checksum table, once the data is checked and durable.
    pub(crate) fn seal(&self) -> Result<(), String> {
        self.content()
            .seal()
            .map_err(|error| format!("cannot store the checksums of {}: {error}", self.0.path.display()))
    }

    /// Makes the data durable.
    pub(crate) fn flush(&self) -> Result<(), String> {
        self.content()
            .flush()
            .map_err(|error| format!("cannot flush {}: {error}", self.0.path.display()))
    }
}
