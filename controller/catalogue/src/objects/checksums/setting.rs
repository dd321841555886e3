//! The checksum setting of a volume, and its list of lost sectors.

use serde::{Deserialize, Serialize};
use stor_api::objects::Severity;
use stor_replication::ids::VolumeId;

use super::{ChecksumPhase, Damage, format_sectors};
use crate::context::{Apply, ApplyResult, expect_revision};
use crate::db::{Json, statements};
use crate::objects::volume::{Intent, Volume};
use crate::outcome::Outcome;

statements! {
    SET_CHECKSUMS = "UPDATE volumes SET checksums = ?, revision = ? WHERE id = ?";
    SET_DAMAGE = "UPDATE volumes SET damage = ? WHERE id = ?";
}

/// The arguments of [`crate::Action::SetChecksums`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetChecksums {
    /// Volume name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
    /// Whether the volume should have checksums.
    pub enabled: bool,
}

/// The arguments of [`crate::Action::ChecksumsObserved`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChecksumsObserved {
    /// Volume ID.
    pub volume: VolumeId,
    /// Expected revision.
    pub expect: u64,
    /// Whether checksums cover all data of every replica.
    pub complete: bool,
}

/// The arguments of [`crate::Action::LostSectorsObserved`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LostSectorsObserved {
    /// Volume ID.
    pub volume: VolumeId,
    /// The epoch of the engine.
    pub epoch: u64,
    /// The offsets that it lists.
    pub offsets: Vec<u64>,
}

impl Apply<'_> {
    pub(crate) async fn set_checksums(&mut self, args: &SetChecksums) -> ApplyResult {
        let (volume, object) = self.volume_to_change(&args.name, args.expect).await?;
        if volume.has_checksums() == args.enabled {
            return Ok(Outcome::Unchanged);
        }
        volume.ensure_may(Intent::Configure)?;
        let (phase, severity, change) = if args.enabled {
            (ChecksumPhase::Converting, Severity::Info, "turned on")
        } else if volume.damage.lost.is_empty() {
            (ChecksumPhase::Off, Severity::Info, "turned off")
        } else {
            self.change_damage(&volume, |damage| damage.lost.clear()).await?;
            (
                ChecksumPhase::Off,
                Severity::Warning,
                "turned off, which accepts the content of its lost sectors",
            )
        };
        self.store_checksums(volume.row.volume, Some(phase)).await?;
        self.touch_replica_nodes(&volume).await?;
        let message = format!("The checksums of volume {} were {change}.", volume.name);
        self.event(severity, "volume-changed", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn checksums_observed(&mut self, args: &ChecksumsObserved) -> ApplyResult {
        let volume = self.require_verified(args.volume).await?;
        let object = volume.object();
        expect_revision(&object, Some(args.expect), volume.row.revision)?;
        let phase = if args.complete {
            ChecksumPhase::On
        } else {
            ChecksumPhase::Converting
        };
        self.store_checksums(args.volume, Some(phase)).await?;
        self.touch_replica_nodes(&volume).await?;
        if args.complete {
            let message = format!("All data of volume {} has checksums.", volume.name);
            self.info("volume-converted", &object, &message).await?;
        }
        Ok(Outcome::Changed)
    }

    pub(crate) async fn store_checksums(
        &mut self,
        id: VolumeId,
        phase: Option<ChecksumPhase>,
    ) -> ApplyResult<()> {
        self.run(SET_CHECKSUMS, (phase.map(ChecksumPhase::word), self.index, id))
            .await
    }

    pub(crate) async fn lost_sectors_observed(&mut self, args: &LostSectorsObserved) -> ApplyResult {
        let volume = self.require_verified(args.volume).await?;
        if volume.row.view.epoch.0 != args.epoch || !volume.has_checksums() {
            return Ok(Outcome::Unchanged);
        }
        let run = volume.scrub_run();
        self.change_damage(&volume, |damage| {
            damage.apply_engine_list(args.epoch, &args.offsets, run);
        })
        .await?;
        Ok(Outcome::Changed)
    }

    /// Changes the known damage of a volume, with an event if more sectors are lost.
    pub(crate) async fn change_damage(
        &mut self,
        volume: &Volume,
        change: impl FnOnce(&mut Damage),
    ) -> ApplyResult<()> {
        let mut damage = volume.damage.clone();
        change(&mut damage);
        damage
            .replicas
            .retain(|replica, _| volume.row.replicas.contains_key(replica));
        damage
            .unchecked
            .retain(|replica| volume.row.replicas.contains_key(replica));
        if damage == volume.damage {
            return Ok(());
        }
        self.run(SET_DAMAGE, (Json(&damage), volume.row.volume)).await?;
        damage
            .lost
            .retain(|offset, _| !volume.damage.lost.contains_key(offset));
        let Some(first) = damage.lost.keys().next() else {
            return Ok(());
        };
        let message = format!(
            "No replica of volume {} has a good copy of {}, starting at offset {first}.",
            volume.name,
            format_sectors(damage.lost.len() as u64)
        );
        let object = volume.object();
        self.warn("sectors-lost", &object, &message).await
    }
}
