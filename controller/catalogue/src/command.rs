//! The commands that change the catalogue.
//!
//! A [`Command`] is the payload of a Raft log entry. It carries its timestamp, its IDs and the state that it
//! expects. Applying it therefore needs neither a clock nor random numbers, and a repeated or late command is
//! rejected safely.
//!
//! These types are stored. A field may be added with `#[serde(default)]`, but its serialized name and its
//! meaning must never change.
//!
//! An [`Action`] with several arguments has a struct in the file of its object. The log holds the fields of that
//! struct beside the tag.

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use stor_backup::Record;
use stor_backup::job::{Deletion, Task};
use stor_replication::ids::{View, VolumeId};
use uuid::Uuid;

use crate::context::{Apply, ApplyResult};
use crate::feature_version::{
    ANNOTATIONS, BACKUP_CHECKS, BACKUPS, CHECKSUMS, CLASS_TIMEOUTS, DATA_GUARDS, ENGINE_ROLLOUTS,
    FAULT_RECOVERY, FREEZE, LOCALITY, LOGINS, MIRRORS, NODE_EXPIRY, PLACEMENT_CONTROLS, SCHEDULE_CONTROLS,
    SCHEDULES, SLOW_REPLICAS, SOURCE_NETWORKS, TARGETS, TEAMS, VOLUME_FORMATS,
};
use crate::objects::annotation::{AnnotationWrite, DeleteAnnotation};
use crate::objects::api_token::{DeleteApiToken, NewApiToken, RenewApiToken};
use crate::objects::attachment::{Attach, ChangeSecondary, Detach};
use crate::objects::backup::{AssignBackupJob, BackupRestore, InPlace, JobEnd, NewBackup, NewJob};
use crate::objects::ca::CaRotation;
use crate::objects::ceiling::SetCeiling;
use crate::objects::checksums::{ChecksumsObserved, LostSectorsObserved, SetChecksums};
use crate::objects::class::{ChangeClass, DeleteClass, StoredClassSpec};
use crate::objects::engine_rollout::{AbortEngineUpgrade, AdvanceEngineRollout, NewRollout};
use crate::objects::enrollment::{Join, NewToken, RecoverEnrollment, RevokeJoinTokens};
use crate::objects::login::Session;
use crate::objects::mirror::{AdvanceMirrors, CreateMirror, SwitchMirrors};
use crate::objects::node::{
    ChangeNode, CordonNode, DeleteNode, EvacuateNode, ExpireNode, NodeConnection, NodeReported,
    StoredNodeSpec,
};
use crate::objects::pool::{
    ChangePool, ClearPoolErrors, DeletePool, PoolErrorsObserved, PoolFailure, PoolRepaired, PoolsObserved,
    ReplacePool, StoredPoolSpec,
};
use crate::objects::recovery::{Adoption, NewTimeline};
use crate::objects::remote::{ChangeRemote, DeleteRemote, StoredRemoteSpec};
use crate::objects::replica::{
    AcceptRollback, ChangeView, PlaceReplica, RemoveReplica, ReplicaRepaired, ReplicaSlow, ReplicasObserved,
};
use crate::objects::schedule::{
    ChangeSchedule, CreateSchedule, DeleteSchedule, PruneSnapshots, RunBatch, StartScheduleRun,
};
use crate::objects::scrub::{EndScrub, StartScrub};
use crate::objects::signing_key::AddSigningKey;
use crate::objects::snapshot::{
    AdvanceFreeze, CloneVolume, CreateSnapshots, DeleteSnapshot, DropSnapshotReplica, FailClone,
    FailSnapshots, RebuildSnapshotReplica, Restore, RetryRestore, RollBack, SnapshotChecked,
    SnapshotReplicasObserved, UndoRollBack,
};
use crate::objects::target::{AdvanceTarget, ChangeTarget, DeleteTarget, MoveTarget, StoredTargetSpec};
use crate::objects::tenant::{ChangeTenant, DeleteTenant, StoredTenantSpec};
use crate::objects::transfer::{EndTransfer, FinishImport, StartExport, StartImport};
use crate::objects::volume::{
    CancelResize, ChangeVolumeClass, DeferVolumeDeletion, DeleteVolume, DeleteVolumeAndSnapshots, GrowVolume,
    MarkInitialized, NewVolume, ProtectVolume, RekeyVolume, ResizeVolume, SetMinInSync, SetRateLimits,
    SetReplicaCount, SetVolumeProperties, VolumeFormat,
};
use crate::objects::webhook::{AdvanceWebhook, StoredWebhookSpec};
use crate::outcome::{Kind, Outcome};

/// The arguments of [`crate::Action::Note`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Note {
    /// Human-readable description of the operation.
    pub name: String,
    /// Outcome of the operation. `None`, as in older logs, means that it succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<String>,
}

/// The client on whose behalf a command is proposed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct By {
    /// The client's identity.
    #[serde(rename = "who")]
    pub actor: String,
    /// The origin of the request.
    pub origin: String,
    /// Method and path of the request, or the join token that a node or controller presented.
    pub request: String,
    /// The client's tenant, if any. Only that tenant's objects are visible to the command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

/// The payload of a Raft log entry.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Command {
    /// Time of the proposal, RFC 3339 in UTC. Used for events and creation times.
    pub at: String,
    /// The client that requested the change, for the audit log. `None` for internal commands.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "by")]
    pub principal: Option<By>,
    /// The change to apply.
    pub action: Action,
}

/// A change to the catalogue. An `expect` field holds the object's revision as read by the proposer; `None`
/// skips the check.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "action")]
pub enum Action {
    /// Sets the cluster ID. Ignored if the cluster already has one.
    InitCluster {
        /// Cluster ID.
        id: Uuid,
    },
    /// Raises the cluster feature version, once every controller supports it.
    #[serde(rename = "raise-level")]
    RaiseFeatureVersion {
        /// The new version; see [`crate::feature_version`].
        to: u32,
    },
    /// Registers a controller's signing key for attach tokens, and retires its previous key. Only the public
    /// key is stored, so the log, snapshots and backups contain no secret.
    #[serde(rename = "add-signer")]
    AddSigningKey(AddSigningKey),
    /// Retires the signing keys of a removed controller. Tokens signed with them cannot open a new epoch.
    #[serde(rename = "retire-signers")]
    RetireSigningKeys {
        /// Raft ID of the controller.
        controller: u64,
    },
    /// Adds a join token.
    AddToken(NewToken),
    /// Revokes all join tokens for a name.
    #[serde(rename = "end-tokens")]
    RevokeJoinTokens(RevokeJoinTokens),
    /// Enrolls a node or controller that presented a join token.
    Join(Join),
    /// Recovers the enrollment of a node or controller that has a certificate from the cluster's CA, but
    /// joined after the restored backup was taken.
    #[serde(rename = "recall-member")]
    RecoverEnrollment(RecoverEnrollment),
    /// Prepares a CA rotation. The key of the new CA is then distributed to every controller.
    #[serde(rename = "prepare-authority")]
    PrepareCa(CaRotation),
    /// Makes the prepared CA the issuer. The previous CA remains trusted.
    #[serde(rename = "succeed-authority")]
    RotateCa(CaRotation),
    /// Finishes a CA rotation: the previous CA is no longer trusted.
    #[serde(rename = "drop-authority")]
    DropPreviousCa {
        /// Certificate (PEM) of the issuing CA, as read by the proposer.
        #[serde(rename = "stays")]
        current: String,
    },
    /// Recovers keys that nodes report as revoked before the catalogue was restored from a backup.
    #[serde(rename = "recall-revoked")]
    RecoverRevokedKeys {
        /// Fingerprints, as in [`crate::Action::Join`].
        keys: Vec<String>,
    },
    /// Creates an API token.
    AddApiToken(NewApiToken),
    /// Records that the holder of an API token now pins another CA.
    RenewApiToken(RenewApiToken),
    /// Revokes an API token.
    DeleteApiToken(DeleteApiToken),
    /// Starts a session.
    LogIn(Box<Session>),
    /// Ends a session, and those that it has opened.
    EndSession {
        /// Session ID, or `user:NAME` for all sessions of a user.
        name: String,
    },
    /// Replaces or removes the OpenID provider.
    SetOidc {
        /// Its settings.
        settings: Option<Box<stor_api::objects::OidcSettings>>,
    },
    /// Creates a tenant.
    CreateTenant(StoredTenantSpec),
    /// Changes a tenant's quotas and allowed pools.
    ChangeTenant(ChangeTenant),
    /// Deletes a tenant that owns nothing, and revokes its tokens.
    DeleteTenant(DeleteTenant),
    /// Records an operation outside the catalogue in the audit log. Changes nothing else.
    Note(Note),
    /// Registers a node.
    RegisterNode(StoredNodeSpec),
    /// Sets a node's properties and address. An empty value removes a property.
    ChangeNode(ChangeNode),
    /// Deletes a tenant's offline node that has no attachments and can rejoin. Requires
    /// [`crate::feature_version::NODE_EXPIRY`].
    ExpireNode(ExpireNode),
    /// Deletes a node that has no replicas and no attachments.
    DeleteNode(DeleteNode),
    /// Records the information from the first message of a satellite's session.
    #[serde(rename = "node-seen")]
    NodeReported(NodeReported),
    /// Records that a node connected or went offline, with an event and the time at which it went offline.
    NodeConnection(NodeConnection),
    /// Creates a pool on one node.
    CreatePool(StoredPoolSpec),
    /// Changes a pool on one node. A setting that is `None` is left unchanged.
    ChangePool(ChangePool),
    /// Records that a node has finished creating pools.
    PoolsObserved(PoolsObserved),
    /// Records that a pool's storage has failed or recovered.
    PoolFailure(PoolFailure),
    /// Gives a pool new storage. Everything on the previous storage is lost.
    ReplacePool(ReplacePool),
    /// Deletes a pool that has no replicas. Its directory is not removed.
    DeletePool(DeletePool),
    /// Creates a class, which is a template for volumes.
    CreateClass(StoredClassSpec),
    /// Replaces the settings of a class. Its volumes keep their placement rules.
    ChangeClass(ChangeClass),
    /// Deletes a class. Volumes created from it are not changed.
    DeleteClass(DeleteClass),
    /// Creates a volume, with replicas at the locations that placement chose.
    CreateVolume(NewVolume),
    /// Marks a detached volume and its replicas for removal.
    DeleteVolume(DeleteVolume),
    /// Like [`crate::Action::DeleteVolume`], with all its snapshots. Either everything is deleted, or nothing.
    DeleteVolumeAndSnapshots(DeleteVolumeAndSnapshots),
    /// Sets or lifts the protection of a volume against deletion and rollback.
    ProtectVolume(ProtectVolume),
    /// Deletes a detached volume but keeps its snapshots. The volume can no longer be attached, and is
    /// removed with its last snapshot.
    #[serde(rename = "retire-volume")]
    DeferVolumeDeletion(DeferVolumeDeletion),
    /// Creates a group of snapshots at one point in time. Either all become ready, or none.
    CreateSnapshots(CreateSnapshots),
    /// Records what the nodes have reported about the file system freezes of a snapshot group.
    AdvanceFreeze(AdvanceFreeze),
    /// Commits a snapshot group: every engine of the group has paused writes, so the snapshots may be taken.
    #[serde(rename = "go-snapshots")]
    CommitSnapshots {
        /// Group ID.
        #[serde(rename = "batch")]
        group: Uuid,
    },
    /// Fails a snapshot group that timed out or cannot be created.
    FailSnapshots(FailSnapshots),
    /// Marks a snapshot and its snapshot replicas for removal.
    DeleteSnapshot(DeleteSnapshot),
    /// Records the snapshot replicas that a node has deleted, created or lost.
    #[serde(rename = "copies-observed")]
    SnapshotReplicasObserved(SnapshotReplicasObserved),
    /// Rebuilds a missing replica of a ready snapshot from another snapshot replica.
    #[serde(rename = "recopy-snapshot")]
    RebuildSnapshotReplica(RebuildSnapshotReplica),
    /// Deletes a snapshot replica from a pool in which its volume no longer has a replica.
    #[serde(rename = "drop-copy")]
    DropSnapshotReplica(DropSnapshotReplica),
    /// Clones a volume through a temporary snapshot, which is deleted when the clone is complete.
    CloneVolume(CloneVolume),
    /// Fails a clone whose volume cannot be created. The temporary snapshot's data is removed, and the reason
    /// stays visible for a while.
    FailClone(FailClone),
    /// Creates a volume from a snapshot.
    RestoreSnapshot(Restore),
    /// Places the replicas of a restore again. Only a volume that has never been usable is changed.
    RetryRestore(RetryRestore),
    /// Rolls a detached volume back to one of its snapshots.
    RollBack(RollBack),
    /// Undoes an unfinished rollback, which returns the volume to its previous state.
    UndoRollBack(UndoRollBack),
    /// Records the replicas that a node has created or deleted.
    ReplicasObserved(ReplicasObserved),
    /// Reports that a node recovered from corrupt replica metadata. Only records an event, and only once.
    #[serde(rename = "replica-mended")]
    ReplicaRepaired(ReplicaRepaired),
    /// Reports that a node repaired a pool after an interrupted LVM command. Only records an event, and only
    /// once.
    #[serde(rename = "pool-mended")]
    PoolRepaired(PoolRepaired),
    /// Reports that an engine finds a replica persistently slow. Only records an event.
    ReplicaSlow(ReplicaSlow),
    /// Changes a volume's view at the request of its engine's node; see [`ChangeView::change`].
    ChangeView(ChangeView),
    /// Attaches a volume on a node, which authorizes the node to run its engine.
    Attach(Attach),
    /// Detaches a volume from its owner.
    Detach(Detach),
    /// Withdraws the pending detach of an attachment that has these settings.
    WithdrawDetach(Attach),
    /// Changes a secondary attachment.
    #[serde(rename = "change-guest")]
    ChangeSecondary(ChangeSecondary),
    /// Starts a new timeline and marks all volumes as unverified. This is the first entry after a restore
    /// from a backup.
    #[serde(rename = "begin-history")]
    BeginTimeline(NewTimeline),
    /// Marks volumes as unverified, because replicas or engines report newer views than the catalogue has.
    #[serde(rename = "doubt-volumes")]
    MarkUnverified {
        /// Each volume with its reported view.
        #[serde(rename = "seen")]
        reported: Vec<(VolumeId, View)>,
    },
    /// Marks volumes as verified: every node that could hold a newer view has reported, and none has one.
    #[serde(rename = "trust-volumes")]
    MarkVerified {
        /// Each volume with the view that was verified.
        volumes: Vec<(VolumeId, View)>,
    },
    /// Completes the recovery: every node has reported, and no data remains that this timeline does not know.
    #[serde(rename = "settle-history")]
    CompleteRecovery {
        /// Timeline ID.
        #[serde(rename = "history")]
        timeline: Uuid,
    },
    /// Rebuilds a volume's row from the state that its replicas report.
    AdoptVolume(Adoption),
    /// Continues a detached volume from a rolled-back or stale replica, and discards the later writes. Requires
    /// [`crate::feature_version::FAULT_RECOVERY`].
    AcceptRollback(AcceptRollback),
    /// Adds a replica to a volume, which may be in use.
    PlaceReplica(PlaceReplica),
    /// Removes a replica as soon as no data would be lost.
    #[serde(rename = "leave-replica")]
    RemoveReplica(RemoveReplica),
    /// Creates a snapshot schedule.
    CreateSchedule(CreateSchedule),
    /// Changes, pauses or resumes a schedule. It keeps its snapshots and backups.
    ChangeSchedule(ChangeSchedule),
    /// Starts a run of a schedule on request, even if the schedule is paused.
    RequestScheduleRun(StartScheduleRun),
    /// Deletes a snapshot schedule. Its snapshots are kept.
    DeleteSchedule(DeleteSchedule),
    /// Starts a run of a schedule.
    StartScheduleRun(StartScheduleRun),
    /// Requests the next snapshots of a run.
    ContinueScheduleRun(RunBatch),
    /// Applies a schedule's retention rules to one volume.
    PruneSnapshots(PruneSnapshots),
    /// Starts to hand attachments over to engines of their satellites' builds.
    UpgradeEngines(NewRollout),
    /// Starts to hand attachments back to engines of their previous builds.
    RollBackEngines(NewRollout),
    /// Stops the running engine upgrade, and starts to roll back the engines that it has changed.
    AbortEngineUpgrade(AbortEngineUpgrade),
    /// Takes the next step of the running engine upgrade or rollback.
    AdvanceEngineRollout(AdvanceEngineRollout),
    /// Starts a rebalance, or changes its limit.
    StartRebalance {
        /// How many replicas may move at a time.
        max_moves: u32,
    },
    /// Ends the rebalance. Moves that have started are completed.
    EndRebalance {
        /// `true` if no moves remain, `false` if the rebalance was cancelled.
        finished: bool,
    },
    /// Starts or cancels the evacuation of a node.
    #[serde(rename = "empty-node")]
    EvacuateNode(EvacuateNode),
    /// Stops or resumes the placement of new replicas on a node.
    CordonNode(CordonNode),
    /// Records a volume's desired number of replicas. Other commands add and remove the replicas.
    SetReplicaCount(SetReplicaCount),
    /// Starts growing a volume. The size replaces the target of a pending resize.
    ResizeVolume(ResizeVolume),
    /// Cancels a pending resize: the volume keeps its size.
    CancelResize(CancelResize),
    /// Sets the minimum number of in-sync replicas that a volume needs to accept writes.
    #[serde(rename = "set-least-in-sync")]
    SetMinInSync(SetMinInSync),
    /// Sets descriptive properties of a volume. An empty value removes a property.
    #[serde(rename = "describe-volume")]
    SetVolumeProperties(SetVolumeProperties),
    /// Changes a volume's class, and discards the placement settings given at its creation.
    #[serde(rename = "reclass-volume")]
    ChangeVolumeClass(ChangeVolumeClass),
    /// Sets a volume's I/O rate limits.
    #[serde(rename = "limit-volume")]
    SetRateLimits(SetRateLimits),
    /// Sets the I/O ceiling for each volume of a tenant.
    SetTenantCeiling(SetCeiling),
    /// Sets the I/O ceiling for each volume of a class.
    SetClassCeiling(SetCeiling),
    /// Creates a webhook.
    CreateWebhook(StoredWebhookSpec),
    /// Replaces the outbox of a webhook.
    AdvanceWebhook(AdvanceWebhook),
    /// Deletes a webhook and its undelivered message.
    DeleteWebhook {
        /// Webhook name.
        name: String,
        /// The expected revision.
        expect: Option<u64>,
    },
    /// Marks a volume as initialized, because its owner reports that a workload uses it.
    #[serde(rename = "use-volume")]
    MarkInitialized(MarkInitialized),
    /// Starts a scrub, which compares all replicas of a volume.
    StartScrub(StartScrub),
    /// Ends the running scrub.
    EndScrub(EndScrub),
    /// Acknowledges the scrub findings of a volume.
    AcknowledgeScrub {
        /// Volume name.
        volume: String,
    },
    /// Completes a resize, after every in-sync replica has reported the new size.
    GrowVolume(GrowVolume),
    /// Replaces the wrapped key of an encrypted volume.
    RekeyVolume(RekeyVolume),
    /// Creates a remote.
    CreateRemote(Box<StoredRemoteSpec>),
    /// Replaces the settings of a remote.
    ChangeRemote(ChangeRemote),
    /// Deletes a remote, but not its backups.
    DeleteRemote(DeleteRemote),
    /// Creates a volume whose replicas are filled by a client.
    StartImport(StartImport),
    /// Records that the client has sent all data of an import.
    FinishImport(FinishImport),
    /// Allows a client to read a snapshot.
    StartExport(StartExport),
    /// Ends a transfer, and deletes its incomplete volume or its temporary snapshot.
    EndTransfer(EndTransfer),
    /// Queues the backup of a snapshot.
    CreateBackup(NewBackup),
    /// Queues a backup that takes nothing from earlier ones.
    CreateFullBackup(NewBackup),
    /// Creates a volume whose replicas are filled from a backup.
    RestoreBackup(Box<NewJob<BackupRestore>>),
    /// Queues the verification of a backup.
    VerifyBackup(Box<NewJob<Record>>),
    /// Queues the deletion of backups.
    DeleteBackup(NewJob<Deletion>),
    /// Gives a job to a node, or returns it to the queue.
    AssignBackupJob(AssignBackupJob),
    /// Records the end of a job.
    FinishBackupJob(Box<JobEnd>),
    /// Cancels a job.
    CancelBackupJob {
        /// Job ID.
        id: Uuid,
    },
    /// Creates or replaces an annotation.
    SetAnnotation(AnnotationWrite),
    /// Deletes an annotation.
    DeleteAnnotation(DeleteAnnotation),
    /// Turns the checksums of a volume on or off.
    SetChecksums(SetChecksums),
    /// Records that replicas have checksums, and whether their conversion is complete.
    ChecksumsObserved(ChecksumsObserved),
    /// Records the sectors for which an engine has found no good copy.
    LostSectorsObserved(LostSectorsObserved),
    /// Records the verification, damage or repair of a snapshot replica.
    SnapshotChecked(SnapshotChecked),
    /// Records the checksum errors of a pool.
    PoolErrorsObserved(PoolErrorsObserved),
    /// Resets the checksum errors of a pool.
    ClearPoolErrors(ClearPoolErrors),
    /// Starts a scrub that also accepts the content of lost sectors.
    AcceptLostSectors(StartScrub),
    /// Creates a target for a detached volume. The leader then chooses its gateway.
    CreateTarget(StoredTargetSpec),
    /// Replaces the initiators and the nodes of a target.
    ChangeTarget(ChangeTarget),
    /// Asks a target's gateway to hand it over.
    MoveTarget(MoveTarget),
    /// Takes the leader's next step for a target.
    AdvanceTarget(AdvanceTarget),
    /// Starts to delete a target. Its volume is kept.
    DeleteTarget(DeleteTarget),
    /// Takes a snapshot of a detached volume, and queues the job that overwrites it with a backup.
    RestoreInPlace(Box<InPlace>),
    /// Creates an empty standby volume.
    CreateMirror(Box<CreateMirror>),
    /// Changes the role of volumes.
    SwitchMirrors(SwitchMirrors),
    /// Takes the leader's next step for a mirror or a group of them.
    AdvanceMirrors(AdvanceMirrors),
    /// Deletes a mirror. Its volume is kept.
    DeleteMirror {
        /// Volume name.
        name: String,
    },
}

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

impl Apply<'_> {
    /// Dispatches an action. Each arm is boxed, because one future that nests all of them is slow to compile.
    pub(crate) fn action<'a>(&'a mut self, action: &'a Action) -> BoxFuture<'a, ApplyResult> {
        match action {
            Action::InitCluster { id } => Box::pin(self.init_cluster(*id)),
            Action::RaiseFeatureVersion { to } => Box::pin(self.raise_feature_version(*to)),
            Action::AddSigningKey(args) => {
                Box::pin(self.add_signing_key(args.controller, &args.name, args.key))
            }
            Action::AddToken(new) => Box::pin(self.add_token(new)),
            Action::RevokeJoinTokens(args) => Box::pin(self.revoke_join_tokens(&args.role, &args.name)),
            Action::Join(args) => {
                Box::pin(self.join(&args.token, &args.secret, (&args.role, &args.name), &args.key))
            }
            Action::RecoverEnrollment(args) => {
                Box::pin(self.recover_enrollment(&args.role, &args.name, &args.key))
            }
            Action::PrepareCa(rotation) => Box::pin(self.prepare_ca(rotation)),
            Action::RotateCa(rotation) => Box::pin(self.rotate_ca(rotation)),
            Action::DropPreviousCa { current } => Box::pin(self.drop_previous_ca(current)),
            Action::RecoverRevokedKeys { keys } => Box::pin(self.recover_revoked_keys(keys)),
            Action::RenewApiToken(args) => Box::pin(self.renew_api_token(&args.id, &args.ca_fingerprint)),
            Action::LogIn(new) => Box::pin(self.log_in(new)),
            Action::EndSession { name } => Box::pin(self.end_session(name)),
            Action::SetOidc { settings } => Box::pin(self.set_oidc(settings.as_deref())),
            Action::AddApiToken(new) => Box::pin(self.add_api_token(new)),
            Action::DeleteApiToken(args) => Box::pin(self.delete_api_token(&args.name, args.expect)),
            Action::SetAnnotation(write) => Box::pin(self.set_annotation(write)),
            Action::DeleteAnnotation(args) => {
                Box::pin(self.delete_annotation(args.kind, &args.name, args.expect))
            }
            Action::CreateTenant(spec) => Box::pin(self.create_tenant(spec)),
            Action::ChangeTenant(args) => Box::pin(self.change_tenant(&args.spec, args.expect)),
            Action::DeleteTenant(args) => Box::pin(self.delete_tenant(&args.name, args.expect)),
            Action::Note(_) => Box::pin(std::future::ready(Ok(Outcome::Changed))),
            Action::RetireSigningKeys { controller } => Box::pin(self.retire_signing_keys(*controller)),
            Action::RegisterNode(spec) => Box::pin(self.register_node(spec)),
            Action::ChangeNode(args) => {
                Box::pin(self.change_node(&args.name, args.expect, &args.properties, args.address.as_deref()))
            }
            Action::DeleteNode(args) => Box::pin(self.delete_node(&args.name, args.expect, args.force)),
            Action::ExpireNode(args) => Box::pin(self.expire_node(&args.name, &args.offline_since)),
            Action::NodeReported(args) => Box::pin(self.node_reported(&args.name, &args.info)),
            Action::NodeConnection(args) => Box::pin(self.node_connection(&args.name, args.online)),
            Action::CreatePool(spec) => Box::pin(self.create_pool(spec)),
            Action::ChangePool(args) => Box::pin(self.change_pool(
                &args.name,
                &args.node,
                args.expect,
                args.tags.as_deref(),
                args.overprovision_milli,
            )),
            Action::PoolsObserved(args) => Box::pin(self.pools_observed(&args.node, &args.ready)),
            Action::DeletePool(args) => Box::pin(self.delete_pool(
                &args.name,
                &args.node,
                args.expect,
                args.force,
                args.unusable_reason.as_deref(),
            )),
            Action::PoolFailure(args) => Box::pin(self.pool_failure(&args.name, &args.node, args.failed)),
            Action::ReplacePool(args) => Box::pin(self.replace_pool(&args.spec, args.expect, args.force)),
            Action::CreateClass(spec) => Box::pin(self.create_class(spec)),
            Action::ChangeClass(args) => Box::pin(self.change_class(&args.spec, args.expect)),
            Action::DeleteClass(args) => Box::pin(self.delete_class(&args.name, args.expect)),
            Action::CreateVolume(new) => Box::pin(self.create_volume(new)),
            Action::DeleteVolume(args) => match &args.force {
                None => Box::pin(self.delete_volume(&args.name, args.expect, args.absent)),
                Some(force) => Box::pin(self.force_delete_volume(&args.name, args.expect, force)),
            },
            Action::DeleteVolumeAndSnapshots(args) => Box::pin(self.delete_volume_and_snapshots(
                &args.name,
                args.expect,
                args.absent,
                args.force.as_ref(),
            )),
            Action::ProtectVolume(args) => {
                Box::pin(self.protect_volume(&args.name, args.expect, args.protected))
            }
            Action::DeferVolumeDeletion(args) => {
                Box::pin(self.defer_volume_deletion(&args.name, args.expect))
            }
            Action::CreateSnapshots(args) if args.freeze => {
                Box::pin(self.create_frozen_snapshots(args.group, &args.snapshots))
            }
            Action::AdvanceFreeze(args) => Box::pin(self.advance_freeze(args)),
            Action::CreateSnapshots(args) => Box::pin(self.create_snapshots(args.group, &args.snapshots)),
            Action::CommitSnapshots { group } => Box::pin(self.commit_snapshots(*group)),
            Action::FailSnapshots(args) => Box::pin(self.fail_snapshots(args.group, &args.reason)),
            Action::DeleteSnapshot(args) => Box::pin(self.delete_snapshot(args.snapshot, args.expect)),
            Action::SnapshotReplicasObserved(args) => Box::pin(self.snapshot_replicas_observed(
                &args.node,
                &args.deleted,
                &args.created,
                &args.lost,
            )),
            Action::RebuildSnapshotReplica(args) => {
                Box::pin(self.rebuild_snapshot_replica(args.snapshot, args.replica))
            }
            Action::DropSnapshotReplica(args) => {
                Box::pin(self.drop_snapshot_replica(args.snapshot, args.replica))
            }
            Action::CloneVolume(args) => Box::pin(self.clone_volume(args.group, &args.snapshot, &args.into)),
            Action::FailClone(args) => Box::pin(self.fail_clone(args.snapshot, &args.reason)),
            Action::RestoreSnapshot(restore) => Box::pin(self.restore_snapshot(restore)),
            Action::RetryRestore(args) => Box::pin(self.retry_restore(&args.restore, args.expect)),
            Action::RollBack(rollback) => Box::pin(self.roll_back(rollback)),
            Action::UndoRollBack(args) => Box::pin(self.undo_roll_back(args.volume, args.expect)),
            Action::ReplicasObserved(args) => {
                Box::pin(self.replicas_observed(&args.node, &args.ready, &args.deleted))
            }
            Action::ReplicaRepaired(args) => Box::pin(self.replica_repaired(
                &args.node,
                args.volume,
                args.replica,
                &args.description,
                &args.found,
            )),
            Action::ReplicaSlow(args) => Box::pin(self.replica_slow(args)),
            Action::PoolRepaired(args) => {
                Box::pin(self.pool_repaired(&args.node, &args.pool, &args.description, &args.found))
            }
            Action::ChangeView(args) => Box::pin(self.change_view(args.volume, &args.change, &args.caller)),
            Action::Attach(attach) => Box::pin(self.request_attach(attach)),
            Action::Detach(args) => Box::pin(self.request_detach(args)),
            Action::WithdrawDetach(attach) => Box::pin(self.withdraw_detach(attach)),
            Action::ChangeSecondary(args) => {
                Box::pin(self.change_secondary(args.volume, &args.node, args.number, args.change))
            }
            Action::BeginTimeline(new) => Box::pin(self.begin_timeline(new)),
            Action::MarkUnverified { reported } => Box::pin(self.mark_unverified(reported)),
            Action::MarkVerified { volumes } => Box::pin(self.mark_verified(volumes)),
            Action::CompleteRecovery { timeline: history } => Box::pin(self.complete_recovery(*history)),
            Action::AdoptVolume(adoption) => Box::pin(self.adopt_volume(adoption)),
            Action::AcceptRollback(args) => {
                Box::pin(self.accept_rollback(args.volume, args.expect, args.replica))
            }
            Action::PlaceReplica(args) => {
                Box::pin(self.place_replica(args.volume, &args.placement, args.replaces))
            }
            Action::RemoveReplica(args) => Box::pin(self.remove_replica(args.volume, args.replica)),
            Action::CreateSchedule(args) => Box::pin(self.create_schedule(args.id, &args.name, &args.spec)),
            Action::DeleteSchedule(args) => Box::pin(self.delete_schedule(&args.name, args.expect)),
            Action::StartScheduleRun(args) => Box::pin(self.start_schedule_run(args, false)),
            Action::RequestScheduleRun(args) => Box::pin(self.start_schedule_run(args, true)),
            Action::ChangeSchedule(args) => Box::pin(self.change_schedule(args)),
            Action::ContinueScheduleRun(batch) => Box::pin(self.continue_schedule_run(batch)),
            Action::PruneSnapshots(args) => {
                Box::pin(self.prune_snapshots(args.schedule, args.after, &args.expired))
            }
            Action::RekeyVolume(args) => Box::pin(self.rekey_volume(&args.name, &args.old, &args.new)),
            Action::CreateRemote(spec) => Box::pin(self.create_remote(spec)),
            Action::ChangeRemote(args) => Box::pin(self.change_remote(&args.spec, args.expect)),
            Action::DeleteRemote(args) => Box::pin(self.delete_remote(&args.name, args.expect)),
            Action::CreateBackup(job) => Box::pin(self.create_backup(job, false)),
            Action::CreateFullBackup(job) => Box::pin(self.create_backup(job, true)),
            Action::RestoreBackup(job) => Box::pin(self.restore_backup(job)),
            Action::StartImport(args) => Box::pin(self.start_import(args.id, &args.new)),
            Action::StartExport(args) => {
                Box::pin(self.start_export(args.id, &args.snapshot, args.is_temporary))
            }
            Action::FinishImport(args) => {
                Box::pin(self.finish_import(args.id, &args.checksum, args.image_bytes))
            }
            Action::EndTransfer(args) => Box::pin(self.end_transfer(args.id, args.is_expired)),
            Action::VerifyBackup(job) => {
                Box::pin(self.request_backup_job((job.id, &job.remote), Task::Verify(job.subject.clone())))
            }
            Action::DeleteBackup(job) => {
                Box::pin(self.request_backup_job((job.id, &job.remote), Task::Delete(job.subject.clone())))
            }
            Action::AssignBackupJob(args) => {
                Box::pin(self.assign_backup_job(args.id, args.from.as_deref(), args.to.as_deref()))
            }
            Action::FinishBackupJob(end) => Box::pin(self.finish_backup_job(end)),
            Action::CancelBackupJob { id } => Box::pin(self.cancel_backup_job(*id)),
            Action::UpgradeEngines(new) => Box::pin(self.start_engine_rollout(new, false)),
            Action::RollBackEngines(new) => Box::pin(self.start_engine_rollout(new, true)),
            Action::AbortEngineUpgrade(args) => {
                Box::pin(self.abort_engine_upgrade(args.expect, &args.reason))
            }
            Action::AdvanceEngineRollout(args) => {
                Box::pin(self.advance_engine_rollout(args.expect, &args.step))
            }
            Action::StartRebalance { max_moves } => Box::pin(self.start_rebalance(*max_moves)),
            Action::EndRebalance { finished } => Box::pin(self.end_rebalance(*finished)),
            Action::EvacuateNode(args) => Box::pin(self.evacuate_node(&args.name, args.mode)),
            Action::ResizeVolume(args) => {
                Box::pin(self.resize_volume(&args.name, args.expect, args.size, &args.pools))
            }
            Action::CancelResize(args) => Box::pin(self.cancel_resize(&args.name, args.expect)),
            Action::CordonNode(args) => Box::pin(self.cordon_node(&args.name, args.expect, args.cordoned)),
            Action::SetReplicaCount(args) => {
                Box::pin(self.set_replica_count(&args.name, args.expect, args.count))
            }
            Action::SetMinInSync(args) => {
                Box::pin(self.set_min_in_sync(&args.name, args.expect, args.min, args.explicit))
            }
            Action::SetVolumeProperties(args) => {
                Box::pin(self.set_volume_properties(&args.name, args.expect, &args.properties))
            }
            Action::ChangeVolumeClass(args) => {
                Box::pin(self.change_volume_class(&args.name, args.expect, &args.class))
            }
            Action::SetRateLimits(args) => {
                Box::pin(self.set_rate_limits(&args.name, args.expect, args.limits))
            }
            Action::SetTenantCeiling(args) => Box::pin(self.set_ceiling(Kind::Tenant, args)),
            Action::SetClassCeiling(args) => Box::pin(self.set_ceiling(Kind::Class, args)),
            Action::CreateWebhook(spec) => Box::pin(self.create_webhook(spec)),
            Action::AdvanceWebhook(args) => Box::pin(self.advance_webhook(args)),
            Action::DeleteWebhook { name, expect } => Box::pin(self.delete_webhook(name, *expect)),
            Action::MarkInitialized(args) => {
                Box::pin(self.mark_initialized(args.volume, args.expect, &args.caller))
            }
            Action::SetChecksums(args) => Box::pin(self.set_checksums(args)),
            Action::ChecksumsObserved(args) => Box::pin(self.checksums_observed(args)),
            Action::LostSectorsObserved(args) => Box::pin(self.lost_sectors_observed(args)),
            Action::SnapshotChecked(args) => Box::pin(self.snapshot_checked(args)),
            Action::PoolErrorsObserved(args) => Box::pin(self.pool_errors_observed(args)),
            Action::ClearPoolErrors(args) => Box::pin(self.clear_pool_errors(args)),
            Action::StartScrub(args) => Box::pin(self.start_scrub(args, false)),
            Action::AcceptLostSectors(args) => Box::pin(self.start_scrub(args, true)),
            Action::EndScrub(args) => Box::pin(self.end_scrub(&args.volume, args.run, args.overdue)),
            Action::AcknowledgeScrub { volume } => Box::pin(self.acknowledge_scrub(volume)),
            Action::CreateTarget(spec) => Box::pin(self.create_target(spec)),
            Action::ChangeTarget(args) => Box::pin(self.change_target(args)),
            Action::MoveTarget(args) => Box::pin(self.move_target(args)),
            Action::AdvanceTarget(args) => Box::pin(self.advance_target(args)),
            Action::DeleteTarget(args) => Box::pin(self.delete_target(args)),
            Action::RestoreInPlace(args) => Box::pin(self.restore_in_place(args)),
            Action::CreateMirror(args) => Box::pin(self.create_mirror(args)),
            Action::SwitchMirrors(args) => Box::pin(self.switch_mirrors(args)),
            Action::AdvanceMirrors(args) => Box::pin(self.advance_mirrors(args)),
            Action::DeleteMirror { name } => Box::pin(self.delete_mirror(name)),
            Action::GrowVolume(args) => Box::pin(self.grow_volume(args.volume, args.size, args.expect)),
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
