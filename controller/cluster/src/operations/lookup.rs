//! Lookups by name. An object of another tenant is reported as missing.

use stor_catalogue::class::{self, StoredClassSpec};
use stor_catalogue::outcome::Kind;
use stor_catalogue::volume::{self, StoredVolumeSpec, Volume};
use stor_catalogue::{snapshot, tenant};
use stor_decisions::recovery;

use super::{Explanation, OperationError, Result};
use crate::cluster::ReadView;

/// Loads the volume with this name, or fails with a not-found error.
pub async fn require_volume(view: &mut ReadView, name: &str) -> Result<Volume> {
    let found = volume::volume_named(view.rows(), name).await?;
    let found = found.filter(|row| view.may_see(row.spec.tenant.as_ref()));
    found.ok_or_else(|| OperationError::not_found(Kind::Volume, name))
}

/// Refuses a tenant a name with the prefix of another tenant, unless it has a volume of that name. The answer does not
/// tell whether the name is in use.
pub async fn require_unreserved(view: &mut ReadView, name: &str) -> Result<()> {
    let Some(own) = view.tenant().map(str::to_owned) else {
        return Ok(());
    };
    if !tenant::has_foreign_prefix(view.rows(), &own, name).await? || require_volume(view, name).await.is_ok()
    {
        return Ok(());
    }
    Err(OperationError::Malformed(Explanation::boxed(
        format!("volume {name} {}", tenant::FOREIGN_PREFIX),
        "",
        format!("begin the name with `{own}.`"),
    )))
}

/// Refuses a volume whose data may be newer than the catalogue. No option overrides this.
pub fn require_unlocked(row: &Volume, view: &ReadView) -> Result<()> {
    match recovery::stale_reason(row, &view.observations) {
        Some(reason) => Err(OperationError::StaleCatalogue {
            volume: row.name.clone(),
            reason,
        }),
        None => Ok(()),
    }
}

/// Loads the snapshot `volume@name`, or fails with a not-found error.
pub async fn require_snapshot(view: &mut ReadView, volume: &str, name: &str) -> Result<snapshot::Snapshot> {
    let found = snapshot::snapshot_named(view.rows(), volume, name).await?;
    let found = found.filter(|row| view.may_see(row.tenant.as_ref()));
    found.ok_or_else(|| OperationError::not_found(Kind::Snapshot, &format!("{volume}@{name}")))
}

/// Loads the snapshot `volume@name` from which a volume of `tenant` is to be created. By default, that is the caller's
/// tenant, or else the snapshot's. Also returns the tenant.
pub async fn require_source(
    view: &mut ReadView,
    (volume, name): (&str, &str),
    tenant: Option<&String>,
) -> Result<(snapshot::Snapshot, Option<String>)> {
    if !view.may_see(tenant) && tenant.is_some() {
        return Err(OperationError::invalid(
            "a tenant cannot create a volume for another tenant; omit the tenant",
        ));
    }
    let tenant = tenant.map(String::as_str).or(view.tenant()).map(str::to_owned);
    if let Some(found) = snapshot::snapshot_named(view.rows(), volume, name).await?
        && snapshot::is_granted(view.rows(), found.id, tenant.as_deref()).await?
    {
        return Ok((found, tenant));
    }
    let own = require_snapshot(view, volume, name).await?;
    match tenant {
        Some(tenant) if own.tenant.as_ref() != Some(&tenant) => Err(OperationError::state(
            format!("snapshot {volume}@{name} is not granted to tenant {tenant}"),
            "",
            format!("run `storctl snapshot grant {volume}@{name} {tenant}`"),
        )),
        _ => Ok((own.clone(), own.tenant)),
    }
}

/// Loads the class that a spec names, if it names one.
pub async fn class_of(view: &mut ReadView, spec: &StoredVolumeSpec) -> Result<Option<StoredClassSpec>> {
    let Some(class) = &spec.class else {
        return Ok(None);
    };
    let found = class::class(view.rows(), class).await?;
    let found = found.ok_or_else(|| OperationError::not_found(Kind::Class, class))?;
    Ok(Some(found.spec))
}
