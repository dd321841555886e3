//! Protection of a volume against deletion and rollback.

use super::guards::Intent;
use super::{Apply, ApplyResult};
use crate::feature_version::DATA_GUARDS;
use crate::outcome::Outcome;
use crate::sql;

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
            volume.ensure_may(Intent::Protect)?;
        }
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        self.run(sql::SET_PROTECTED, (protected, self.index, volume.row.volume))
            .await?;
        let when = if protected { "now" } else { "no longer" };
        let message = format!("Volume {name} is {when} protected against deletion and rollback.");
        self.info("volume-changed", &object, &message).await?;
        Ok(Outcome::Changed)
    }
}
