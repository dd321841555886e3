//! Protection of a volume against deletion and rollback. It is enforced where commands are applied, so it holds for
//! every interface, and no option overrides it.

use super::deferred_delete::ensure_not_deleted;
use super::replica::ensure_available;
use super::{Apply, ApplyResult, Severity};
use crate::feature_version::DATA_GUARDS;
use crate::outcome::{Kind, Object, Outcome, Rejected};
use crate::query::integer;
use crate::row::Volume;
use crate::sql;

pub(super) fn ensure_unprotected(volume: &Volume) -> ApplyResult<()> {
    if volume.protected {
        let object = Object::new(Kind::Volume, &volume.name);
        return Err(Rejected::Protected { object }.into());
    }
    Ok(())
}

impl Apply<'_> {
    pub(super) async fn protect_volume(
        &mut self,
        name: &str,
        expect: Option<u64>,
        protected: bool,
    ) -> ApplyResult {
        let (volume, object) = self.volume_to_change(name, expect).await?;
        self.require_feature_version(DATA_GUARDS, &object)?;
        if volume.protected == protected {
            return Ok(Outcome::Unchanged);
        }
        if protected {
            // A deletion or rollback that has started cannot be stopped, and a failed import must be removable.
            ensure_available(&volume)?;
            ensure_not_deleted(&volume)?;
        }
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        sqlx::query(sql::SET_PROTECTED)
            .bind(protected)
            .bind(integer(self.index))
            .bind(volume.row.volume.to_string())
            .execute(&mut *self.conn)
            .await?;
        let when = if protected { "now" } else { "no longer" };
        let message = format!("Volume {name} is {when} protected against deletion and rollback.");
        self.event(Severity::Info, "volume-changed", &object, &message)
            .await?;
        Ok(Outcome::Changed)
    }
}
