//! The purge of everything whose time in the trash has ended.
//!
//! Both the wall clock and the time that leaders have counted must say so. A clock that jumps ahead therefore purges
//! at most one [`TICK`] early, and the time without a leader does not count.

use std::sync::Arc;
use std::time::{Duration, Instant};

use stor_backup::job::Deletion;
use stor_catalogue::backup::{self, NewJob};
use stor_catalogue::expendable::{self, GiveUp, Part};
use stor_catalogue::volume::{self, DeleteVolumeAndSnapshots};
use stor_catalogue::{Action, recovery};
use uuid::Uuid;

use super::trash_space::may_purge;
use super::{MAX_PROPOSALS_PER_PASS, Pass, Task, Trigger};
use crate::cluster::{Cluster, ClusterError, now};

/// How often the counted time is recorded. A new leader loses at most this much of it.
const TICK: Duration = Duration::from_mins(1);

const MAX_BACKUPS_PER_PASS: u64 = 32;

/// The task that purges what has expired.
pub(super) struct TrashExpiry {
    /// The time before this instant is recorded, or the trash was empty.
    counted: Instant,
}

impl TrashExpiry {
    pub(super) fn new() -> Self {
        Self {
            counted: Instant::now(),
        }
    }

    async fn due(&mut self, cluster: &Cluster) -> Result<Vec<Action>, ClusterError> {
        let mut view = cluster.local_read_view().await?;
        let (mut actions, elapsed) = (Vec::new(), self.counted.elapsed());
        // A view has no data of its own, so a wrong clock loses nothing.
        for ended in volume::volumes_matching(view.rows(), volume::VolumeFilter::EndedViews(&now())).await? {
            let (name, expect) = (ended.name, Some(ended.row.revision));
            actions.push(Action::DeleteVolume(volume::DeleteVolume {
                name,
                expect,
                absent: false,
                force: None,
            }));
        }
        let Some(clock) = volume::trash_clock(view.rows()).await? else {
            self.counted += elapsed;
            return Ok(actions);
        };
        let seconds = elapsed.as_secs();
        if elapsed >= TICK {
            self.counted += Duration::from_secs(seconds);
            actions.push(Action::AgeTrash { seconds });
        }
        if recovery::must_retain(view.rows()).await? {
            return Ok(actions);
        }
        let (now, clock) = (now(), clock + seconds);
        let mut purges = Vec::new();
        for volume in volume::expired_trash(view.rows(), &now, clock).await? {
            let action = Action::DeleteVolumeAndSnapshots(DeleteVolumeAndSnapshots {
                name: volume.name,
                // It may have been undeleted and deleted again meanwhile.
                expect: Some(volume.row.revision),
                absent: false,
                force: None,
            });
            purges.push((volume.row.volume, action));
        }
        for item in expendable::items(view.rows(), Part::Expired(&now, clock)).await? {
            purges.push((item.volume, Action::GiveUp(GiveUp { item, reason: None })));
        }
        for (volume, action) in purges {
            if actions.len() < MAX_PROPOSALS_PER_PASS && may_purge(&mut view, volume, &action).await? {
                actions.push(action);
            }
        }
        for one in backup::expired(view.rows(), (&now, clock), MAX_BACKUPS_PER_PASS).await? {
            actions.push(Action::DeleteBackup(NewJob {
                id: Uuid::now_v7(),
                remote: one.remote,
                subject: Deletion::of(one.volume_id, one.backup, one.snapshot_id),
            }));
        }
        Ok(actions)
    }
}

impl Task for TrashExpiry {
    fn name(&self) -> &'static str {
        "trash-expiry"
    }

    fn trigger(&self) -> Trigger {
        Trigger::Interval(Duration::from_secs(5))
    }

    /// The nodes may know that a volume is newer than its row.
    fn waits_for_nodes(&self) -> bool {
        true
    }

    fn pass<'a>(&'a mut self, cluster: &'a Arc<Cluster>) -> Pass<'a> {
        Box::pin(self.due(cluster))
    }
}
