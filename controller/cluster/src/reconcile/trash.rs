//! The purge of volumes whose time in the trash has ended.
//!
//! Both the wall clock and the time that leaders have counted must say so. A clock that jumps ahead therefore purges
//! at most one [`TICK`] early, and the time without a leader does not count.

use std::sync::Arc;
use std::time::{Duration, Instant};

use stor_catalogue::volume::{self, DeleteVolumeAndSnapshots};
use stor_catalogue::{Action, recovery};
use stor_decisions::recovery::stale_reason;

use super::{MAX_PROPOSALS_PER_PASS, Pass, Task, Trigger};
use crate::cluster::{Cluster, ClusterError, now};

/// How often the counted time is recorded. A new leader loses at most this much of it.
const TICK: Duration = Duration::from_mins(1);

/// The task that purges expired volumes.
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
        for volume in volume::expired_trash(view.rows(), &now(), clock + seconds).await? {
            let is_current = stale_reason(&volume, &view.observations).is_none();
            let action = Action::DeleteVolumeAndSnapshots(DeleteVolumeAndSnapshots {
                name: volume.name,
                // It may have been undeleted and deleted again meanwhile.
                expect: Some(volume.row.revision),
                absent: false,
                force: None,
            });
            if is_current && actions.len() < MAX_PROPOSALS_PER_PASS && view.check(&action).await?.is_ok() {
                actions.push(action);
            }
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
