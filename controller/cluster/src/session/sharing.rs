//! The parts of a node's desired state that let it read and store shared blocks once.

use sqlx::SqliteConnection;
use stor_catalogue::checksums::{ChecksumPhase, SnapshotCheck};
use stor_catalogue::scrub::{Scrub, ScrubPhase};
use stor_catalogue::snapshot::SnapshotReplica;
use stor_catalogue::volume::{self, Volume};
use stor_proto::satellite as proto;
use stor_replication::ids::ReplicaId;
use stor_replication::volume_row::{EjectReason, SyncState};

/// Names a relative for each replica that waits for its first resync.
pub(super) async fn add_relatives(
    conn: &mut SqliteConnection,
    desired: &mut proto::Desired,
    volumes: &[Volume],
) -> sqlx::Result<()> {
    let is_new = |state: SyncState| {
        matches!(
            state,
            SyncState::Stale {
                since: None,
                reason: EjectReason::New
            }
        )
    };
    for volume in volumes
        .iter()
        .filter(|one| one.row.replicas.values().any(|member| is_new(member.state)))
    {
        let id = volume.row.volume.to_string();
        for replica in desired.replicas.iter_mut().filter(|one| one.volume_id == id) {
            if let Some(member) = volume.row.replicas.get(&ReplicaId(replica.replica))
                && is_new(member.state)
                && let Some(found) = volume::relative(conn, volume, &member.node, &replica.pool).await?
            {
                replica.relative = Some(proto::SnapshotSource {
                    volume_id: found.volume,
                    snapshot_id: found.snapshot,
                    replica: found.replica.0,
                });
            }
        }
    }
    Ok(())
}

/// The request to verify a snapshot replica. If it began with a scrub of the volume, it waits for that, and then skips
/// the blocks that the scrub has read. It does not wait for a scrub that waits for a replica.
pub(super) fn verification(
    volume: &Volume,
    check: &SnapshotCheck,
    copy: &SnapshotReplica,
) -> proto::SnapshotVerification {
    let scrub = volume.scrub.as_ref();
    let scrub =
        scrub.filter(|scrub| scrub.snapshot_run == check.run && volume.checksums == Some(ChecksumPhase::On));
    let is_beside = |id: &ReplicaId| {
        let place = volume.row.replicas.get(id).zip(volume.locations.get(id));
        place.is_some_and(|(member, location)| member.node == copy.node && location.pool == copy.pool)
    };
    let beside = volume.row.in_sync().find(is_beside);
    let can_run = volume.row.in_sync().count() == volume.row.replicas.len();
    let is_clean = scrub.is_some_and(|scrub| scrub.phase == ScrubPhase::Complete && scrub.found == 0);
    proto::SnapshotVerification {
        run: check.run,
        rate: check.rate,
        awaits_scrub: beside.is_some() && can_run && scrub.is_some_and(Scrub::is_running),
        scrubbed_replica: beside.filter(|_| is_clean).map(|id| id.0),
    }
}
