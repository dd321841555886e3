//! The record of what checksums reveal: finished conversions, lost sectors, damaged snapshots and pool errors.

use std::collections::{BTreeMap, BTreeSet};

use sqlx::SqliteConnection;
use stor_catalogue::Action;
use stor_catalogue::checksums::{ChecksumPhase, ChecksumsObserved, LostSectorsObserved, MAX_LOST_SECTORS};
use stor_catalogue::pool::{self, PoolCounters, PoolErrorsObserved};
use stor_catalogue::scrub::StartScrub;
use stor_catalogue::snapshot::{self, SnapshotChecked, SnapshotFilter, SnapshotPhase, SnapshotReplicaPhase};
use stor_catalogue::volume::Volume;
use stor_decisions::checksums;
use stor_decisions::observed::Observations;
use stor_replication::ids::VolumeId;

/// Maximum number of disputes to remember. Beyond that, each may cause one more scrub.
const MAX_REMEMBERED: usize = 4096;
/// Maximum number of detached volumes that one node converts at a time, which leaves engines for resyncs.
const MAX_CONVERSIONS_PER_NODE: usize = 2;

/// The leader's memory between scans.
#[derive(Debug, Default)]
pub(crate) struct Recorder {
    /// The disputed sectors that have had their scrub. A user may have cancelled it.
    scrubbed: BTreeSet<(VolumeId, u64)>,
}

impl Recorder {
    /// Returns the commands for all pools, and for `volumes`, which are those that deviate from a steady state.
    pub(crate) async fn decide(
        &mut self,
        conn: &mut SqliteConnection,
        volumes: &[Volume],
        observed: &Observations,
        rate: u64,
    ) -> sqlx::Result<Vec<Action>> {
        let mut actions = pool_errors(conn, observed).await?;
        for volume in volumes.iter().filter(|one| one.is_steady()) {
            actions.extend(conversion(volume, observed));
            actions.extend(lost_sectors(volume, observed));
            if self.has_new_dispute(volume, observed) || may_have_unlisted(volume, observed) {
                actions.push(Action::StartScrub(StartScrub::automatic(&volume.name, rate)));
            }
        }
        actions.extend(
            volumes
                .iter()
                .flat_map(|volume| snapshot_results(volume, observed)),
        );
        actions.extend(new_snapshot_damage(conn, volumes, observed, rate).await?);
        Ok(actions)
    }

    /// Whether a sector cannot be confirmed without a scrub, unless the last one has left mismatches to the operator.
    fn has_new_dispute(&mut self, volume: &Volume, observed: &Observations) -> bool {
        let Some(offset) =
            checksums::serving_engine(volume, observed).and_then(|engine| engine.disputed_offset)
        else {
            return false;
        };
        if volume
            .scrub
            .as_ref()
            .is_some_and(|scrub| scrub.is_running() || scrub.mismatches() > 0)
        {
            return false;
        }
        if self.scrubbed.len() >= MAX_REMEMBERED {
            self.scrubbed.clear();
        }
        self.scrubbed.insert((volume.row.volume, offset))
    }
}

/// Whether a full list of lost sectors has become shorter, so that a scrub has to find those that did not fit.
fn may_have_unlisted(volume: &Volume, observed: &Observations) -> bool {
    volume.damage.lost.len() == MAX_LOST_SECTORS
        && checksums::damage(volume, observed).lost.len() < MAX_LOST_SECTORS
        && volume.scrub.as_ref().is_none_or(|scrub| !scrub.is_running())
}

/// Selects the detached volumes whose conversion gets an engine now.
pub(crate) fn conversions(mut volumes: Vec<Volume>, observed: &Observations) -> Vec<Volume> {
    volumes.retain(|volume| checksums::confirmation_obstacle(volume, observed).is_none());
    // A disputed sector may need the operator, and must not hold up other volumes meanwhile.
    let is_disputed = |volume: &Volume| {
        checksums::serving_engine(volume, observed).is_some_and(|engine| engine.disputed_offset.is_some())
    };
    volumes.sort_by_key(|volume| (is_disputed(volume), volume.row.owner.is_none()));
    let mut counts = BTreeMap::new();
    volumes.retain(|volume| {
        // The engine runs on the node of the first replica.
        let node = volume
            .row
            .replicas
            .values()
            .next()
            .map(|member| member.node.clone());
        let count = counts.entry(node).or_insert(0);
        *count += 1;
        *count <= MAX_CONVERSIONS_PER_NODE
    });
    volumes
}

fn conversion(volume: &Volume, observed: &Observations) -> Option<Action> {
    let phase = checksums::phase(volume, observed);
    (phase != volume.checksums).then(|| {
        Action::ChecksumsObserved(ChecksumsObserved {
            volume: volume.row.volume,
            expect: volume.row.revision,
            complete: phase == Some(ChecksumPhase::On),
        })
    })
}

/// Returns the command that records the list of the volume's engine, if that has news.
pub(super) fn lost_sectors(volume: &Volume, observed: &Observations) -> Option<Action> {
    let offsets = checksums::engine_list(volume, observed)?;
    (checksums::damage(volume, observed) != volume.damage).then(|| {
        Action::LostSectorsObserved(LostSectorsObserved {
            volume: volume.row.volume,
            epoch: volume.row.view.epoch.0,
            offsets: offsets.to_vec(),
        })
    })
}

fn snapshot_results(volume: &Volume, observed: &Observations) -> impl Iterator<Item = Action> {
    volume.snapshot_checks.iter().filter_map(|check| {
        let report = observed.snapshot_replica(&check.node, check.snapshot, check.replica)?;
        let state = checksums::snapshot_state(Some(check), report);
        (state != check.state).then_some(Action::SnapshotChecked(SnapshotChecked {
            snapshot: check.snapshot,
            replica: check.replica,
            expect: Some(check.run),
            rate: check.rate,
            state,
            unverified: !report.has_checksums || report.unconfirmed,
        }))
    })
}

/// Records damage that a backup or another reader has met. The rest of that snapshot replica is then verified too.
async fn new_snapshot_damage(
    conn: &mut SqliteConnection,
    volumes: &[Volume],
    observed: &Observations,
    rate: u64,
) -> sqlx::Result<Vec<Action>> {
    let mut damaged: BTreeSet<_> = observed
        .nodes()
        .flat_map(|(_, report)| report.damaged_copies.iter().copied())
        .collect();
    for check in volumes.iter().flat_map(|volume| &volume.snapshot_checks) {
        damaged.remove(&(check.snapshot, check.replica));
    }
    let ids = damaged.iter().map(|(id, _)| *id).collect();
    let mut actions = Vec::new();
    for one in snapshot::snapshots(conn, SnapshotFilter::Listed(&ids)).await? {
        for (replica, copy) in one.replicas {
            if damaged.contains(&(one.id, replica))
                && (one.phase, copy.phase) == (SnapshotPhase::Ready, SnapshotReplicaPhase::Ready)
                && let Some(report) = observed.snapshot_replica(&copy.node, one.id, replica)
            {
                actions.push(Action::SnapshotChecked(SnapshotChecked {
                    snapshot: one.id,
                    replica,
                    expect: None,
                    rate,
                    state: checksums::snapshot_state(None, report),
                    unverified: false,
                }));
            }
        }
    }
    Ok(actions)
}

async fn pool_errors(conn: &mut SqliteConnection, observed: &Observations) -> sqlx::Result<Vec<Action>> {
    if observed
        .nodes()
        .all(|(_, report)| report.pools.values().all(|pool| pool.checksum_errors == 0))
    {
        return Ok(Vec::new());
    }
    let changed = pool::pools(conn).await?.into_iter().filter_map(|pool| {
        let report = observed.last(&pool.spec.node)?;
        let status = report.pool(&pool).filter(|status| status.checksum_errors > 0)?;
        let counters = PoolCounters {
            process: report.software.process.clone(),
            errors: status.checksum_errors,
            repairs: status.checksum_repairs,
        };
        (counters != pool.errors.counted).then_some(Action::PoolErrorsObserved(PoolErrorsObserved {
            name: pool.spec.name,
            node: pool.spec.node,
            counters,
        }))
    });
    Ok(changed.collect())
}
