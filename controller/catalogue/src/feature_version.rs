//! The cluster feature version (`level` in the schema and the log): which apply rules are in effect.
//!
//! All controllers must apply the log identically during a rolling upgrade. New apply behaviour is therefore
//! gated by this version, which the leader raises through the log ([`crate::Action::RaiseFeatureVersion`]) once every
//! controller supports it. To add a command or change what one does: raise [`NEWEST`], name the new version
//! below, and return it from [`Action::required_version`]. New behaviour of an existing command also compares the
//! version where the command is applied.

use crate::command::{
    Action, ChangeClass, ChangeNode, ChangeRemote, CreateSchedule, NewVolume, NodeReported, StoredClassSpec,
    VolumeFormat,
};

/// The newest feature version that this release supports.
pub const NEWEST: u32 = VERDICTS;

/// A node holds at most one replica of a volume, except during a move between its pools. A replaced replica
/// is removed when all remaining replicas are in sync, and a replica is not moved while it has mismatches
/// with another. Replica moves in progress survive a rollback.
pub const ORDERED_REPLACEMENT: u32 = 1;

/// Mismatches between replicas count until a scrub completes without finding any, instead of until the next
/// scrub starts. An unreadable extent is not a mismatch.
pub const PERSISTENT_MISMATCHES: u32 = 2;

/// A clean detach records its milestone. Replicas on a failed pool are rebuilt, a pending resize can be cancelled, a
/// snapshot can be restored on other nodes, and a node's address can be changed.
pub const FAULT_RECOVERY: u32 = 3;

/// Denied requests have their own limit in the audit log, and do not displace changes.
pub const DENIAL_RETENTION: u32 = 4;

/// A node can be cordoned, and a class and a volume's replica count can be changed. A volume records whether its
/// minimum of in-sync replicas is explicit.
pub const PLACEMENT_CONTROLS: u32 = 5;

/// Snapshot schedules can be created.
pub const SCHEDULES: u32 = 6;

/// Remotes and backup jobs can be created, and a volume can join a schedule through a property.
pub const BACKUPS: u32 = 7;

/// A volume can have 512-byte sectors, be encrypted, and be imported.
pub const VOLUME_FORMATS: u32 = 8;

/// A class can set the silence timeout and the request timeout of its volumes.
pub const CLASS_TIMEOUTS: u32 = 9;

/// The engines of attached volumes can be upgraded and rolled back.
pub const ENGINE_ROLLOUTS: u32 = 10;

/// A node records whether it can rejoin, and a tenant's offline node can expire.
pub const NODE_EXPIRY: u32 = 10;

/// Clients can store annotations.
pub const ANNOTATIONS: u32 = 11;

/// An API token can have source networks.
pub const SOURCE_NETWORKS: u32 = 11;

/// A damaged replica can be replaced in its own pool, and a rekey reaches the replicas.
pub const REPLICA_REPAIR: u32 = 12;

/// A remote records the ID of its repository, damaged backups are recorded, and a backup can be full. A schedule's
/// selector backs up a tenant's volume only to a remote that was granted to the tenant.
pub const BACKUP_CHECKS: u32 = 12;

/// A volume can be protected, deleted together with its snapshots, and continued from a stale replica. A detach can
/// be withdrawn. Only the leader removes a replaced replica, and a new replica takes part in pending snapshots.
pub const DATA_GUARDS: u32 = 12;

/// A volume can have checksums, and damage is recorded. A volume inherits the mismatches of its source snapshot.
pub const CHECKSUMS: u32 = 13;

/// A slow replica is recorded as an event.
pub const SLOW_REPLICAS: u32 = 14;

/// A file system can be frozen for a snapshot.
pub const FREEZE: u32 = 14;

/// A class can have data locality.
pub const LOCALITY: u32 = 14;

/// A volume can be exported as a block target.
pub const TARGETS: u32 = 15;

/// A schedule can be changed, paused and run on request, and can have a time zone, groups and periodic checks. A
/// remote can have a proxy. The last backup of each volume is recorded, and routine work records no events.
pub const SCHEDULE_CONTROLS: u32 = 16;

/// Sessions are stored, and users can log in through an OpenID provider.
pub const LOGINS: u32 = 17;

/// A backup can be restored into an existing volume, and a volume can be mirrored.
pub const MIRRORS: u32 = 16;

/// A tenant or class can have an I/O ceiling, and webhooks can be created.
pub const TEAMS: u32 = 17;

/// Damage passes to snapshots, to retention and to all backups that share it. A replica is suspect until a scrub has
/// checked it to the end, and a snapshot replica can be checked before a volume is made from it.
pub const VERDICTS: u32 = 18;

impl Action {
    /// The feature version from which this command may enter the log. An older controller would stop on it, or
    /// ignore one of its fields.
    ///
    /// A field does not count if the command must work without it and every controller ignores it below its
    /// version, as with the milestone of a detach.
    pub fn required_version(&self) -> u32 {
        match self {
            Self::AddApiToken(new) => when(!new.networks.is_empty(), SOURCE_NETWORKS),
            Self::LogIn(_) | Self::EndSession { .. } | Self::SetOidc { .. } => LOGINS,
            Self::ChangeNode(ChangeNode { address, .. }) => when(address.is_some(), FAULT_RECOVERY),
            Self::NodeReported(NodeReported { info, .. }) => when(info.rejoins, NODE_EXPIRY),
            Self::CreateClass(spec) => of_class(spec),
            Self::ChangeClass(ChangeClass { spec, .. }) => PLACEMENT_CONTROLS.max(of_class(spec)),
            Self::CreateVolume(new) => of_volume(new),
            Self::StartImport(import) => VOLUME_FORMATS.max(of_volume(&import.new)),
            Self::AdoptVolume(adoption) => of_format(&adoption.format),
            Self::RestoreSnapshot(restore) => {
                when(restore.transfer, FAULT_RECOVERY).max(of_format(&restore.new.format))
            }
            Self::CreateSchedule(CreateSchedule { spec, .. }) => SCHEDULES
                .max(when(spec.remote.is_some(), BACKUPS))
                .max(when(spec.freeze, FREEZE))
                .max(when(spec.has_controls(), SCHEDULE_CONTROLS)),
            Self::ChangeSchedule(_) | Self::RequestScheduleRun(_) => SCHEDULE_CONTROLS,
            Self::FinishBackupJob(end) => BACKUPS.max(when(end.record.is_some(), SCHEDULE_CONTROLS)),
            Self::CreateSnapshots(request) => when(request.freeze, FREEZE),
            Self::AdvanceFreeze(_) => FREEZE,
            Self::CreateRemote(spec) | Self::ChangeRemote(ChangeRemote { spec, .. }) => BACKUPS
                .max(when(spec.settings.repository_id.is_some(), BACKUP_CHECKS))
                .max(when(spec.has_routing(), SCHEDULE_CONTROLS)),
            Self::RestoreBackup(job) => BACKUPS.max(of_volume(&job.subject.new)),
            Self::PoolFailure(_)
            | Self::ReplacePool(_)
            | Self::RetryRestore(_)
            | Self::AcceptRollback(_)
            | Self::StartRebalance { .. }
            | Self::EndRebalance { .. }
            | Self::CancelResize(_) => FAULT_RECOVERY,
            Self::CordonNode(_) | Self::SetReplicaCount(_) => PLACEMENT_CONTROLS,
            Self::DeleteSchedule(_)
            | Self::StartScheduleRun(_)
            | Self::ContinueScheduleRun(_)
            | Self::PruneSnapshots(_) => SCHEDULES,
            Self::DeleteRemote(_)
            | Self::CreateBackup(_)
            | Self::VerifyBackup(_)
            | Self::DeleteBackup(_)
            | Self::AssignBackupJob(_)
            | Self::CancelBackupJob { .. } => BACKUPS,
            Self::RekeyVolume(_) | Self::FinishImport(_) | Self::StartExport(_) | Self::EndTransfer(_) => {
                VOLUME_FORMATS
            }
            Self::UpgradeEngines(_)
            | Self::RollBackEngines(_)
            | Self::AbortEngineUpgrade(_)
            | Self::AdvanceEngineRollout(_) => ENGINE_ROLLOUTS,
            Self::CreateTarget(_)
            | Self::ChangeTarget(_)
            | Self::MoveTarget(_)
            | Self::AdvanceTarget(_)
            | Self::DeleteTarget(_) => TARGETS,
            Self::RestoreInPlace(_)
            | Self::CreateMirror(_)
            | Self::SwitchMirrors(_)
            | Self::AdvanceMirrors(_)
            | Self::DeleteMirror { .. } => MIRRORS,
            Self::ReplicaSlow(_) => SLOW_REPLICAS,
            Self::SetTenantCeiling(_)
            | Self::SetClassCeiling(_)
            | Self::CreateWebhook(_)
            | Self::AdvanceWebhook(_)
            | Self::DeleteWebhook { .. } => TEAMS,
            Self::ExpireNode(_) => NODE_EXPIRY,
            Self::SetAnnotation(_) | Self::DeleteAnnotation(_) => ANNOTATIONS,
            Self::CreateFullBackup(_) => BACKUP_CHECKS,
            Self::ProtectVolume(_) | Self::DeleteVolumeAndSnapshots(_) | Self::WithdrawDetach(_) => {
                DATA_GUARDS
            }
            Self::SetChecksums(_)
            | Self::ChecksumsObserved(_)
            | Self::LostSectorsObserved(_)
            | Self::SnapshotChecked(_)
            | Self::PoolErrorsObserved(_)
            | Self::ClearPoolErrors(_)
            | Self::AcceptLostSectors(_) => CHECKSUMS,
            Self::InitCluster { .. }
            | Self::RaiseFeatureVersion { .. }
            | Self::AddSigningKey(_)
            | Self::RetireSigningKeys { .. }
            | Self::AddToken(_)
            | Self::RevokeJoinTokens(_)
            | Self::Join(_)
            | Self::RecoverEnrollment(_)
            | Self::PrepareCa(_)
            | Self::RotateCa(_)
            | Self::DropPreviousCa { .. }
            | Self::RecoverRevokedKeys { .. }
            | Self::RenewApiToken(_)
            | Self::DeleteApiToken(_)
            | Self::CreateTenant(_)
            | Self::ChangeTenant(_)
            | Self::DeleteTenant(_)
            | Self::Note(_)
            | Self::RegisterNode(_)
            | Self::DeleteNode(_)
            | Self::NodeConnection(_)
            | Self::CreatePool(_)
            | Self::ChangePool(_)
            | Self::PoolsObserved(_)
            | Self::DeletePool(_)
            | Self::DeleteClass(_)
            | Self::DeleteVolume(_)
            | Self::DeferVolumeDeletion(_)
            | Self::CommitSnapshots { .. }
            | Self::FailSnapshots(_)
            | Self::DeleteSnapshot(_)
            | Self::SnapshotReplicasObserved(_)
            | Self::RebuildSnapshotReplica(_)
            | Self::DropSnapshotReplica(_)
            | Self::CloneVolume(_)
            | Self::FailClone(_)
            | Self::RollBack(_)
            | Self::UndoRollBack(_)
            | Self::ReplicasObserved(_)
            | Self::ReplicaRepaired(_)
            | Self::PoolRepaired(_)
            | Self::ChangeView(_)
            | Self::Attach(_)
            | Self::Detach(_)
            | Self::ChangeSecondary(_)
            | Self::BeginTimeline(_)
            | Self::MarkUnverified { .. }
            | Self::MarkVerified { .. }
            | Self::CompleteRecovery { .. }
            | Self::PlaceReplica(_)
            | Self::RemoveReplica(_)
            | Self::EvacuateNode(_)
            | Self::ResizeVolume(_)
            | Self::SetMinInSync(_)
            | Self::SetVolumeProperties(_)
            | Self::ChangeVolumeClass(_)
            | Self::SetRateLimits(_)
            | Self::MarkInitialized(_)
            | Self::StartScrub(_)
            | Self::EndScrub(_)
            | Self::AcknowledgeScrub { .. }
            | Self::GrowVolume(_) => 0,
        }
    }
}

fn when(is_used: bool, version: u32) -> u32 {
    if is_used { version } else { 0 }
}

fn of_format(format: &VolumeFormat) -> u32 {
    when(!format.is_default(), VOLUME_FORMATS)
}

fn of_volume(new: &NewVolume) -> u32 {
    of_format(&new.format).max(when(new.checksums, CHECKSUMS))
}

fn of_class(spec: &StoredClassSpec) -> u32 {
    when(spec.sector_size.is_some(), VOLUME_FORMATS)
        .max(when(!spec.timeouts.is_default(), CLASS_TIMEOUTS))
        .max(when(spec.checksums.is_some(), CHECKSUMS))
        .max(when(spec.locality, LOCALITY))
}
