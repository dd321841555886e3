//! Lookups by name. An object of another tenant is reported as missing.

use stor_catalogue::command::{ClassWish, VolumeWish};
use stor_catalogue::{load, row, snapshot};

use super::{OperationError, Result};
use crate::cluster::Look;

/// The volume with this name.
pub async fn need_volume(look: &mut Look, name: &str) -> Result<row::Volume> {
    let found = load::volume_named(look.rows(), name).await?;
    let found = found.filter(|row| look.may_see(row.wish.tenant.as_ref()));
    found.ok_or_else(|| OperationError::NotFound(format!("volume {name}")))
}

/// The snapshot `volume@name`.
pub async fn need_snapshot(look: &mut Look, volume: &str, name: &str) -> Result<snapshot::Snapshot> {
    let found = snapshot::snapshot_named(look.rows(), volume, name).await?;
    let found = found.filter(|row| look.may_see(row.tenant.as_ref()));
    found.ok_or_else(|| OperationError::NotFound(format!("snapshot {volume}@{name}")))
}

/// The class that a spec names.
pub async fn class_of(look: &mut Look, wish: &VolumeWish) -> Result<Option<ClassWish>> {
    let Some(class) = &wish.class else {
        return Ok(None);
    };
    let found = load::class(look.rows(), class).await?;
    let found = found.ok_or_else(|| OperationError::NotFound(format!("class {class}")))?;
    Ok(Some(found.wish))
}
