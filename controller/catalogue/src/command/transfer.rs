//! Command types for imports and exports.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{NewSnapshot, NewVolume};

#[cfg(doc)]
use super::Action;

/// The arguments of [`Action::StartImport`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StartImport {
    /// Transfer ID.
    pub id: Uuid,
    /// The volume.
    pub new: NewVolume,
}

/// The arguments of [`Action::FinishImport`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FinishImport {
    /// Transfer ID.
    pub id: Uuid,
    /// The content checksum that every replica must have.
    pub checksum: String,
    /// Length of the image in bytes.
    pub image_bytes: u64,
}

/// The arguments of [`Action::StartExport`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StartExport {
    /// Transfer ID.
    pub id: Uuid,
    /// The snapshot.
    pub snapshot: NewSnapshot,
    /// The snapshot is created now, and deleted when the transfer ends.
    pub is_temporary: bool,
}

/// The arguments of [`Action::EndTransfer`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EndTransfer {
    /// Transfer ID.
    pub id: Uuid,
    /// The client has stopped without ending it.
    pub is_expired: bool,
}
