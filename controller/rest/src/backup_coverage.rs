//! The last backups and the schedules of volumes, for their API objects and their metrics.
//!
//! A tenant learns only the names of the schedules that cover its volumes, which the names of its snapshots show
//! anyway. It sees nothing of a remote that is not granted to it.

use std::collections::BTreeMap;

use jiff::Timestamp;
use stor_api::objects::{self, LastBackup, VolumeState};
use stor_catalogue::class::{self, Class};
use stor_catalogue::schedule::{self, Schedule};
use stor_catalogue::volume::Volume;
use stor_catalogue::{last_backup, remote};
use stor_cluster::cluster::{ClusterError, ReadView};
use stor_decisions::observed::Observations;
use stor_decisions::schedule::Cron;
use stor_decisions::{placement, status};
use stor_replication::ids::VolumeId;

/// What protects some volumes, as far as the caller may see it.
pub(crate) struct Coverage {
    schedules: Vec<Schedule>,
    backups: BTreeMap<VolumeId, last_backup::LastBackup>,
    /// Empty unless a volume has earlier rules of its class.
    classes: Vec<Class>,
}

impl Coverage {
    /// Loads the coverage of `volumes`. Cancel-safe.
    pub(crate) async fn load(
        view: &mut ReadView,
        tenant: Option<&str>,
        volumes: &[Volume],
    ) -> Result<Self, ClusterError> {
        let ids: Vec<_> = volumes.iter().map(|volume| volume.row.volume).collect();
        let mut backups = last_backup::of_volumes(view.rows(), Some(&ids)).await?;
        let mut schedules = schedule::schedules(view.rows()).await?;
        if tenant.is_some() {
            let remotes = remote::remotes(view.rows()).await?;
            let is_granted = |name: &String| {
                remotes
                    .iter()
                    .any(|one| one.spec.name == *name && one.is_granted_to(tenant))
            };
            backups.retain(|_, backup| is_granted(&backup.remote));
            schedules.retain(|schedule| schedule.spec.remote.as_ref().is_none_or(is_granted));
        }
        let mut classes = Vec::new();
        if volumes.iter().any(|volume| volume.pinned_class.is_some()) {
            classes = class::classes_page(view.rows(), "", u64::MAX).await?;
        }
        Ok(Self {
            schedules,
            backups,
            classes,
        })
    }

    /// Builds the API object of a volume.
    pub(crate) fn details(&self, row: &Volume, observed: &Observations) -> objects::Volume {
        let mut details = status::volume(row, observed);
        let last = self.backups.get(&row.row.volume).cloned();
        details.last_backup =
            last.map(|last| LastBackup::new(last.remote, last.name, last.created.to_string()));
        if let Some(Class { spec, .. }) = self
            .classes
            .iter()
            .find(|one| Some(&one.spec.name) == row.spec.class.as_ref())
        {
            details.outdated_rules = placement::outdated_rules(row, spec, spec);
        }
        if needs_backups(&details) {
            let covers = |one: &&Schedule| one.covers(&row.name, details.class.as_deref(), &row.properties);
            details.schedules = self
                .schedules
                .iter()
                .filter(covers)
                .map(|one| one.name.clone())
                .collect();
        }
        details
    }

    /// The first planned backup that the volume does not have. Paused schedules count, so that a forgotten pause
    /// raises an alert.
    pub(crate) fn due(&self, volume: &objects::Volume) -> Option<Timestamp> {
        let since = last_backup_time(volume).or_else(|| volume.created.parse().ok())?;
        self.schedules
            .iter()
            .filter(|one| one.spec.remote.is_some() && volume.schedules.contains(&one.name))
            .filter_map(|one| {
                Cron::of(&one.spec)
                    .ok()?
                    .next_after(since.max(one.replanned.as_ref().unwrap_or(&one.created).timestamp()?))
            })
            .min()
    }
}

/// Whether the volume has data of its own. That of a standby comes from backups.
pub(crate) fn needs_backups(volume: &objects::Volume) -> bool {
    !volume.standby && !volume.retired && volume.state != VolumeState::Deleting
}

/// The time of the last backup's data, unless that is in the future and therefore unknown.
pub(crate) fn last_backup_time(volume: &objects::Volume) -> Option<Timestamp> {
    let time = volume.last_backup.as_ref()?.created.parse().ok()?;
    stor_input::duration::age(time, Timestamp::now()).map(|_| time)
}
