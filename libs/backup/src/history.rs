//! The newest backups of a volume from all clusters, for which a mirror polls.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::record::Record;

/// Selects the volume of a [`History`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HistoryQuery {
    /// ID of the volume.
    pub volume_id: Uuid,
    /// One of its names.
    pub volume: String,
    /// The fingerprint of the history that the caller has. Empty if it has none.
    pub known: String,
}

/// The newest backups of a volume, under any of its names.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct History {
    /// Changes when a backup is completed or deleted.
    pub fingerprint: String,
    /// The newest readable records of the newest branches, newest first. `None` if the fingerprint is the known one.
    pub records: Option<Vec<Record>>,
}
