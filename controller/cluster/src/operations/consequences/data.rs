//! The commands that delete or overwrite data. The match has no catch-all, so a new command needs a decision here.

use std::time::Duration;

use jiff::Timestamp;
use stor_api::objects::ConsequenceKind::DeletesData;
use stor_api::objects::{Consequence, Plan};
use stor_api::size;
use stor_catalogue::expendable::Part;
use stor_catalogue::mirror::Switch;
use stor_catalogue::node::EvacuationMode;
use stor_catalogue::pool::{self, Device, ReplacePool};
use stor_catalogue::scrub::StartScrub;
use stor_catalogue::snapshot::{self, SnapshotFilter, SnapshotReplica};
use stor_catalogue::volume::{self, Placement, TrashVolume, Volume, VolumeFilter, WithSnapshots};
use stor_catalogue::{Action, schedule};
use stor_decisions::protection::{kept, volumes};
use stor_input::duration;
use stor_replication::ids::SnapshotId;

use super::short_time;
use crate::cluster::ReadView;
use crate::operations::lookup::require_volume;
use crate::operations::{Result, expendable};

pub(super) async fn add(view: &mut ReadView, action: &Action, plan: &mut Plan) -> Result<()> {
    let found = match action {
        Action::DeleteVolume(args) => Some(deletion(view, &args.name, false).await?),
        Action::DeferVolumeDeletion(args) => Some(deletion(view, &args.name, false).await?),
        Action::DeleteVolumeAndSnapshots(args) => Some(deletion(view, &args.name, true).await?),
        Action::TrashVolume(args) => {
            let volume = require_volume(view, &args.name).await?;
            let lacks_room = args.is_expendable && expendable::lacks_room(view, &volume).await?;
            if !lacks_room {
                plan.notes.push(undo_note(&volume, args));
            }
            Some(move_to_trash(&volume, args, lacks_room).about(volume.row.volume))
        }
        Action::DeleteSnapshot(args) => snapshot::snapshot(view.rows(), args.snapshot).await?.map(|one| {
            let name = one.full_name();
            DeletesData
                .because(format!(
                    "Snapshot {name} will be deleted. Volumes created from it are not affected."
                ))
                .about(one.id)
        }),
        Action::RollBack(args) => roll_back_to(view, args.snapshot, args.keep_seconds).await?,
        Action::Reinstate(args) => volume::volume(view.rows(), args.item.volume)
            .await?
            .map(|volume| {
                let state = "its state before an earlier rollback";
                rollback(&volume.label(), state, args.keep_seconds).about(args.item.since)
            }),
        Action::DeleteBackup(job) => job.subject.backups.first().map(|(backup, snapshot)| {
            let message = format!(
                "Backup {backup} will be deleted from remote {}. This cannot be undone.",
                job.remote
            );
            DeletesData.because(message).about(snapshot)
        }),
        Action::TrashBackup(args) => args.job.subject.backups.first().map(|(backup, snapshot)| {
            let (remote, time) = (&args.job.remote, duration::exact(args.keep_seconds));
            plan.notes.push(format!(
                "to undo the deletion: storctl backup undelete {backup} --remote {remote}"
            ));
            let message = format!(
                "Backup {backup} will be moved to the trash, and deleted from remote {remote} after {time}."
            );
            DeletesData.because(message).about(snapshot)
        }),
        Action::AcceptLostSectors(args) => {
            let message = format!(
                "Reads of all lost sectors of volume {} will return wrong data.",
                args.volume
            );
            Some(
                DeletesData
                    .because(message)
                    .about(require_volume(view, &args.volume).await?.row.volume),
            )
        }
        Action::StartScrub(StartScrub {
            volume,
            prefer: Some(node),
            ..
        }) => {
            let message = format!(
                "Where the replicas of volume {volume} differ without a majority, the others will be overwritten with \
                 the data on node {node}."
            );
            Some(
                DeletesData
                    .because(message)
                    .about(require_volume(view, volume).await?.row.volume),
            )
        }
        Action::AcceptRollback(args) => volume::volume(view.rows(), args.volume).await?.map(|volume| {
            DeletesData
                .because(format!("Volume {} will lose its later writes.", volume.label()))
                .about(args.volume)
        }),
        Action::RestoreInPlace(args) => volume::volume(view.rows(), args.volume).await?.map(|volume| {
            DeletesData
                .because(format!(
                    "Volume {} will be overwritten with backup {}. A snapshot keeps its present content.",
                    volume.label(),
                    args.record.description.backup
                ))
                .about(args.volume)
                .about(args.record.description.snapshot_id)
        }),
        Action::SwitchMirrors(args) => (args.switch == Switch::Force)
            .then(|| DeletesData.because("The writes that have not reached this cluster will be missing.")),
        Action::CreateVolume(new) => {
            plan.notes
                .extend(never_full(view, &new.name, new.spec.size, &new.placements));
            None
        }
        Action::ResizeVolume(args) => {
            plan.notes
                .extend(never_full(view, &args.name, args.size, &args.pools));
            None
        }
        Action::CreatePool(spec) => wipe(&spec.node, &spec.devices),
        Action::ExtendPool(args) => wipe(&args.node, &args.spec.devices),
        Action::ReplacePool(ReplacePool { spec, .. }) => {
            plan.consequences.extend(wipe(&spec.node, &spec.devices));
            let (name, node) = (&spec.name, &spec.node);
            let old = pool::pool(view.rows(), name, node).await?;
            old.filter(|old| old.replicas > 0).map(|_| {
                DeletesData.because(format!(
                    "The replicas on the old storage of pool {name} on {node} will be given up."
                ))
            })
        }
        Action::DeletePool(args) => abandoned_snapshots(view, &args.node, Some(&args.name)).await?,
        Action::DeleteNode(args) => abandoned_snapshots(view, &args.name, None).await?,
        Action::EvacuateNode(args) => match args.mode {
            Some(EvacuationMode::Lost) => Some(lost_node(view, &args.name).await?),
            Some(EvacuationMode::Drain) | None => None,
        },
        Action::DeleteSchedule(args) => {
            let old = schedule::named(view.rows(), &args.name).await?;
            plan.notes.extend(old.map(|old| {
                let (name, noun) = (&args.name, kept(&old));
                format!("the {noun} of schedule {name} are kept, and no longer pruned")
            }));
            None
        }
        // These destroy no data, or only the leader proposes them. The comparison of the protection sees what they
        // take from replicas and backups.
        Action::SetAnnotation(_)
        | Action::DeleteAnnotation(_)
        | Action::AddApiToken(_)
        | Action::RenewApiToken(_)
        | Action::DeleteApiToken(_)
        | Action::Attach(_)
        | Action::Detach(_)
        | Action::WithdrawDetach(_)
        | Action::ChangeSecondary(_)
        | Action::CreateBackup(_)
        | Action::CreateFullBackup(_)
        | Action::RestoreBackup(_)
        | Action::ImportExport(_)
        | Action::ResumeFill(_)
        | Action::ReplicasFilled(_)
        | Action::VerifyBackup(_)
        | Action::UndeleteBackup(_)
        | Action::GiveUp(_)
        | Action::AssignBackupJob(_)
        | Action::FinishBackupJob(_)
        | Action::CancelBackupJob { .. }
        | Action::PrepareCa(_)
        | Action::RotateCa(_)
        | Action::DropPreviousCa { .. }
        | Action::RecoverRevokedKeys { .. }
        | Action::ResumeAccess
        | Action::HandOverBackups(_)
        | Action::SetTenantCeiling(_)
        | Action::SetClassCeiling(_)
        | Action::SetChecksums(_)
        | Action::ChecksumsObserved(_)
        | Action::LostSectorsObserved(_)
        | Action::CreateClass(_)
        | Action::ChangeClass(_)
        | Action::DeleteClass(_)
        | Action::InitCluster { .. }
        | Action::RenameCluster { .. }
        | Action::RecordClusterName { .. }
        | Action::RaiseFeatureVersion { .. }
        | Action::Note(_)
        | Action::Together { .. }
        | Action::StartRebalance { .. }
        | Action::EndRebalance { .. }
        | Action::UpgradeEngines(_)
        | Action::RollBackEngines(_)
        | Action::AbortEngineUpgrade(_)
        | Action::AdvanceEngineRollout(_)
        | Action::AddToken(_)
        | Action::RevokeJoinTokens(_)
        | Action::Join(_)
        | Action::RecoverEnrollment(_)
        | Action::LogIn(_)
        | Action::EndSession { .. }
        | Action::SetOidc { .. }
        | Action::CreateMirror(_)
        | Action::AdvanceMirrors(_)
        | Action::DeleteMirror { .. }
        | Action::SetMirrorGroup(_)
        | Action::DeleteMirrorGroup(_)
        | Action::CloneStandbys(_)
        | Action::RegisterNode(_)
        | Action::ChangeNode(_)
        | Action::ExpireNode(_)
        | Action::NodeReported(_)
        | Action::NodeConnection(_)
        | Action::PeerRefused(_)
        | Action::CordonNode(_)
        | Action::ChangePool(_)
        | Action::PoolsObserved(_)
        | Action::PoolFailure(_)
        | Action::PoolIdentified(_)
        | Action::PoolExtended(_)
        | Action::PoolRepaired(_)
        | Action::PoolErrorsObserved(_)
        | Action::ClearPoolErrors(_)
        | Action::BeginTimeline(_)
        | Action::MarkUnverified { .. }
        | Action::MarkVerified { .. }
        | Action::CompleteRecovery { .. }
        | Action::AdoptVolume(_)
        | Action::CreateRemote(_)
        | Action::ChangeRemote(_)
        | Action::DeleteRemote(_)
        | Action::ReplicasObserved(_)
        | Action::ReplicaRepaired(_)
        | Action::ReplicaSlow(_)
        | Action::ChangeView(_)
        | Action::PlaceReplica(_)
        | Action::RedirectMove(_)
        | Action::RemoveReplica(_)
        | Action::CreateSchedule(_)
        | Action::ChangeSchedule(_)
        | Action::ConfirmRetention { .. }
        | Action::RequestScheduleRun(_)
        | Action::StartScheduleRun(_)
        | Action::ContinueScheduleRun(_)
        | Action::RewindSchedule(_)
        | Action::PruneSnapshots(_)
        | Action::StartScrub(_)
        | Action::EndScrub(_)
        | Action::AcknowledgeScrub { .. }
        | Action::AddSigningKey(_)
        | Action::RetireSigningKeys { .. }
        | Action::CreateSnapshots(_)
        | Action::AdvanceFreeze(_)
        | Action::CommitSnapshots { .. }
        | Action::FailSnapshots(_)
        | Action::SnapshotReplicasObserved(_)
        | Action::RebuildSnapshotReplica(_)
        | Action::DropSnapshotReplica(_)
        | Action::CloneVolume(_)
        | Action::FailClone(_)
        | Action::RestoreSnapshot(_)
        | Action::RetryRestore(_)
        | Action::UndoRollBack(_)
        | Action::SnapshotChecked(_)
        | Action::CreateTarget(_)
        | Action::ChangeTarget(_)
        | Action::MoveTarget(_)
        | Action::AdvanceTarget(_)
        | Action::DeleteTarget(_)
        | Action::CreateTenant(_)
        | Action::ChangeTenant(_)
        | Action::DeleteTenant(_)
        | Action::StartImport(_)
        | Action::FinishImport(_)
        | Action::StartExport(_)
        | Action::EndTransfer(_)
        | Action::ProtectVolume(_)
        | Action::UndeleteVolume(_)
        | Action::AgeTrash { .. }
        | Action::AcceptNoBackups { .. }
        | Action::RenameVolume(_)
        | Action::GiveVolume(_)
        | Action::ChangeSnapshotGrants(_)
        | Action::RecordSpace(_)
        | Action::RecordIo(_)
        | Action::ExtendUsage
        | Action::SetReplicaCount(_)
        | Action::CancelResize(_)
        | Action::SetMinInSync(_)
        | Action::SetVolumeProperties(_)
        | Action::ChangeVolumeClass(_)
        | Action::SetRateLimits(_)
        | Action::MarkInitialized(_)
        | Action::GrowVolume(_)
        | Action::RekeyVolume(_)
        | Action::CreateWebhook(_)
        | Action::AdvanceWebhook(_)
        | Action::DeleteWebhook { .. } => None,
    };
    plan.consequences.extend(found);
    Ok(())
}

async fn roll_back_to(view: &mut ReadView, id: SnapshotId, keep_seconds: u64) -> Result<Option<Consequence>> {
    let Some(snapshot) = snapshot::snapshot(view.rows(), id).await? else {
        return Ok(None);
    };
    let volume = volume::volume(view.rows(), snapshot.volume).await?;
    let state = format!("its state at {}", short_time(&snapshot.created));
    Ok(volume.map(|volume| rollback(&volume.label(), &state, keep_seconds).about(id)))
}

fn rollback(volume: &str, state: &str, keep_seconds: u64) -> Consequence {
    let fate = match keep_seconds {
        0 => "All data written since then will be lost.".to_owned(),
        time => format!(
            "The trash keeps its present content for {}, while its pools have room.",
            duration::exact(time)
        ),
    };
    DeletesData.because(format!("Volume {volume} will be rolled back to {state}. {fate}"))
}

/// The note for a volume that is larger than one of its pools.
fn never_full(view: &ReadView, name: &str, bytes: u64, pools: &[Placement]) -> Option<String> {
    let capacity = |at: &Placement| {
        Some(
            view.observations
                .node(&at.node)?
                .pools
                .get(&at.pool)?
                .capacity_bytes,
        )
    };
    let smallest = pools
        .iter()
        .filter_map(capacity)
        .min()
        .filter(|capacity| (1..bytes).contains(capacity))?;
    Some(format!(
        "volume {name} can hold only {} of its {}, until its pools are enlarged",
        size::format(smallest),
        size::format(bytes)
    ))
}

async fn lost_node(view: &mut ReadView, node: &str) -> Result<Consequence> {
    let mut only_there = volume::volumes_matching(view.rows(), VolumeFilter::Node(node)).await?;
    only_there.retain(|one| {
        !one.is_expendable()
            && one
                .row
                .in_sync()
                .all(|id| one.row.replicas.get(&id).is_some_and(|at| at.node == node))
    });
    let names: Vec<_> = only_there.into_iter().map(|one| one.name).collect();
    let mut message = format!("The replicas on node {node} will be given up, and rebuilt from the others.");
    if !names.is_empty() {
        message = format!(
            "{message} No other node has the current data of {}.",
            volumes(&names)
        );
    }
    Ok(DeletesData.because(message))
}

async fn deletion(view: &mut ReadView, name: &str, with_snapshots: bool) -> Result<Consequence> {
    let volume = require_volume(view, name).await?;
    let (size, replicas) = (size::format(volume.row.size), volume.row.replicas.len());
    let name = volume.label();
    let mut message = format!("Volume {name} ({size}) and its {replicas} replicas will be deleted.");
    if with_snapshots {
        let all = snapshot::snapshots(view.rows(), SnapshotFilter::Volume(volume.row.volume)).await?;
        let count = all.iter().filter(|one| one.is_live()).count();
        message = format!("{message} Its {count} snapshots will also be deleted.");
    }
    Ok(DeletesData.because(message).about(volume.row.volume))
}

fn move_to_trash(volume: &Volume, args: &TrashVolume, lacks_room: bool) -> Consequence {
    let what = match args.snapshots {
        WithSnapshots::Refuse => "will be moved to the trash",
        WithSnapshots::Delete => "and its snapshots will be moved to the trash",
        WithSnapshots::Keep => "will be moved to the trash once no snapshot needs it",
    };
    let end = seconds_in_trash(volume, args).map_or_else(String::new, |time| {
        match (lacks_room, args.is_expendable) {
            (true, _) => {
                ", and deleted for good within seconds, because one of its pools needs the space".to_owned()
            }
            (_, true) => format!(
                ", and deleted for good after {}, or when a pool needs the space",
                duration::exact(time)
            ),
            _ => format!(", and deleted for good after {}", duration::exact(time)),
        }
    });
    DeletesData.because(format!(
        "Volume {} ({}) {what}{end}.",
        volume.label(),
        size::format(volume.row.size)
    ))
}

/// The note that says how long a deletion can be undone.
fn undo_note(volume: &Volume, args: &TrashVolume) -> String {
    let end = match (seconds_in_trash(volume, args), args.snapshots) {
        (Some(seconds), WithSnapshots::Keep) => {
            format!(
                "the deletion becomes final {} after that of the last snapshot; ",
                duration::exact(seconds)
            )
        }
        (Some(seconds), _) => {
            let end = Timestamp::now().checked_add(Duration::from_secs(seconds));
            let end = short_time(&end.unwrap_or(Timestamp::MAX).into());
            format!(
                "the deletion becomes final in {}, at {end}; ",
                duration::exact(seconds)
            )
        }
        (None, _) => String::new(),
    };
    format!("{end}to undo the deletion: storctl volume undelete {}", args.name)
}

fn seconds_in_trash(volume: &Volume, args: &TrashVolume) -> Option<u64> {
    let earlier = volume.trash.as_ref();
    earlier.map_or(Some(args.keep_seconds), |trash| trash.keep_seconds)
}

fn wipe(node: &str, devices: &[Device]) -> Option<Consequence> {
    let wiped = devices.iter().filter(|device| device.wipe_confirmation.is_some());
    let paths: Vec<&str> = wiped.map(|device| device.path.as_str()).collect();
    let message = format!("All data on {} of node {node} will be lost.", paths.join(", "));
    (!paths.is_empty()).then(|| DeletesData.because(message))
}

/// The loss of the snapshots that have no replica outside a node or one of its pools.
async fn abandoned_snapshots(
    view: &mut ReadView,
    node: &str,
    pool: Option<&str>,
) -> Result<Option<Consequence>> {
    let all = snapshot::snapshots(view.rows(), SnapshotFilter::StoredOn(node, pool)).await?;
    let is_here = |copy: &SnapshotReplica| copy.node == node && pool.is_none_or(|pool| copy.pool == pool);
    let expendable = stor_catalogue::expendable::items(view.rows(), Part::StoredOn(node, pool)).await?;
    let lost = all
        .iter()
        .filter(|one| expendable.iter().all(|item| item.volume != one.volume))
        .filter(|one| one.is_live() && one.replicas.values().all(is_here));
    let count = lost.count();
    Ok((count > 0)
        .then(|| DeletesData.because(format!("The last replica of {count} snapshots will be given up."))))
}
