//! The file system freeze of a snapshot; see [`FreezePhase`].

use uuid::Uuid;

use super::{AdvanceFreeze, FreezePhase, NewSnapshot, Snapshot, SnapshotFilter, SnapshotPhase, object};
use crate::context::{Apply, ApplyResult};
use crate::db::statements;
use crate::objects::snapshot;
use crate::outcome::Outcome;

statements! {
    SET_SNAPSHOT_FREEZE = "UPDATE snapshots SET freeze = ?, revision = ? WHERE id = ?";
}

impl Apply<'_> {
    pub(crate) async fn create_frozen_snapshots(
        &mut self,
        group: Uuid,
        requested: &[NewSnapshot],
    ) -> ApplyResult {
        let outcome = self.create_snapshots(group, requested).await?;
        if outcome == Outcome::Unchanged {
            for new in requested {
                let existing = snapshot::snapshot_named(self.conn, &new.volume, &new.name).await?;
                if existing.is_some_and(|one| one.freeze.is_none()) {
                    let object = object(&new.volume, &new.name);
                    return Err(object.exists("it was requested without a freeze"));
                }
            }
        } else {
            for snapshot in snapshot::snapshots(self.conn, SnapshotFilter::Group(group)).await? {
                self.set_freeze(&snapshot, FreezePhase::Requested).await?;
            }
        }
        Ok(outcome)
    }

    pub(crate) async fn advance_freeze(&mut self, args: &AdvanceFreeze) -> ApplyResult {
        let mut outcome = Outcome::Unchanged;
        for snapshot in snapshot::snapshots(self.conn, SnapshotFilter::Group(args.group)).await? {
            let next = args
                .phases
                .iter()
                .find(|(id, next)| *id == snapshot.id && follows(&snapshot, *next));
            if let Some((_, next)) = next {
                outcome = Outcome::Changed;
                self.set_freeze(&snapshot, *next).await?;
            }
        }
        if outcome == Outcome::Changed {
            self.complete_group(args.group).await?;
        }
        Ok(outcome)
    }

    async fn set_freeze(&mut self, snapshot: &Snapshot, phase: FreezePhase) -> ApplyResult<()> {
        self.run(SET_SNAPSHOT_FREEZE, (phase.word(), self.index, snapshot.id))
            .await?;
        self.touch_snapshot(snapshot).await
    }
}

fn follows(snapshot: &Snapshot, next: FreezePhase) -> bool {
    let required = match next {
        FreezePhase::Requested => return false,
        FreezePhase::Held | FreezePhase::Skipped => (SnapshotPhase::Creating, Some(FreezePhase::Requested)),
        FreezePhase::Confirmed => (SnapshotPhase::Taken, Some(FreezePhase::Held)),
    };
    (snapshot.phase, snapshot.freeze) == required
}
