//! Invariant 11: whatever has waited for a minute names its cause.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::ensure;
use stor_api::objects::{AttachmentState, SnapshotState, Volume, VolumeState};

use super::verdicts::UNEXPLAINED;
use super::world::World;

const LIMIT: Duration = Duration::from_mins(1);

fn is_waiting(volume: &Volume) -> bool {
    matches!(
        volume.state,
        VolumeState::Creating | VolumeState::Suspended | VolumeState::Unknown | VolumeState::Deleting
    ) || volume
        .attachments
        .iter()
        .any(|one| one.state != AttachmentState::Attached)
}

impl World {
    /// The listed objects in a passing state, by ID and state, each with the objects whose health checks would explain that.
    fn waits(&self) -> BTreeMap<String, Vec<String>> {
        let volumes = self.view.volumes.iter().chain(&self.view.unmodelled);
        let volumes = volumes.filter(|one| is_waiting(one)).map(|one| {
            let states: Vec<_> = one
                .attachments
                .iter()
                .map(|attachment| attachment.state)
                .collect();
            (
                format!("{} {:?} {states:?}", one.id, one.state),
                vec![format!("volume/{}", one.name)],
            )
        });
        let snapshots = self.view.snapshots.iter();
        let snapshots = snapshots
            .filter(|one| {
                matches!(one.state, SnapshotState::Creating | SnapshotState::Deleting)
                    && one.reason.is_empty()
            })
            .map(|one| {
                let own = [
                    format!("snapshot/{}@{}", one.volume, one.name),
                    format!("volume/{}", one.volume),
                ];
                let nodes = one.copies.iter().map(|copy| format!("node/{}", copy.node));
                (
                    format!("{} {:?}", one.id, one.state),
                    own.into_iter().chain(nodes).collect(),
                )
            });
        volumes.chain(snapshots).collect()
    }

    pub(super) fn check_waits(&mut self) -> anyhow::Result<()> {
        let waits = self.waits();
        self.waiting.retain(|wait, _| waits.contains_key(wait));
        for (wait, objects) in waits {
            let waited = self
                .waiting
                .entry(wait.clone())
                .or_insert_with(Instant::now)
                .elapsed();
            if waited > LIMIT * self.site.slowness()
                && let Some(status) = self.site.ask(async |api| api.status().await)
            {
                let mut named = status.checks.iter().flat_map(|check| &check.objects);
                ensure!(
                    named.any(|object| objects.contains(object)),
                    "{UNEXPLAINED}: {wait} for {waited:?}, but no check names {objects:?}: {:?}",
                    status.checks
                );
            }
        }
        Ok(())
    }
}
