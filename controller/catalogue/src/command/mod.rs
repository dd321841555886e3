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

use serde::{Deserialize, Serialize};
use stor_backup::Record;
use stor_backup::job::Deletion;
use stor_replication::ids::{View, VolumeId};
use uuid::Uuid;

use crate::annotation::AnnotationWrite;
use crate::api_token::NewApiToken;
use crate::ca::CaRotation;
use crate::webhook::{AdvanceWebhook, StoredWebhookSpec};

mod access;
mod annotation;
pub(super) mod attach;
mod backup;
mod checksums;
mod engine;
mod mirror;
mod node;
mod pool;
mod recovery;
mod replica;
mod schedule;
mod snapshot;
mod target;
mod transfer;
mod volume;
mod volume_settings;

pub use access::{
    AddSigningKey, ChangeTenant, DeleteApiToken, DeleteTenant, Join, Note, RecoverEnrollment, RenewApiToken,
    RevokeJoinTokens, StoredTenantSpec,
};
pub use annotation::DeleteAnnotation;
pub use attach::{Attach, ChangeSecondary, Detach, Purpose, SecondaryChange};
pub use backup::{
    AssignBackupJob, BackupRestore, ChangeRemote, DeleteRemote, JobEnd, JobResult, NewBackup, NewJob,
    StoredRemoteSpec,
};
pub use checksums::{
    ChecksumsObserved, ClearPoolErrors, LostSectorsObserved, PoolErrorsObserved, SetChecksums,
    SnapshotChecked,
};
pub use engine::{
    AbortEngineUpgrade, AdvanceEngineRollout, ChangeEnd, LeftOut, NewRollout, RolloutSettings, RolloutStep,
};
pub use mirror::{
    AdvanceMirrors, CreateMirror, InPlace, MirrorStep, RemoteFindings, Switch, SwitchMirrors, SwitchedVolume,
};
pub use node::{
    ChangeNode, CordonNode, DeleteNode, EvacuateNode, EvacuationMode, ExpireNode, NewToken, NodeConnection,
    NodeKind, NodeReported, Probe, ReportedNodeInfo, StoredNodeSpec,
};
pub use pool::{
    ChangePool, DeletePool, Device, DiskIdentity, PoolFailure, PoolKind, PoolRepaired, PoolsObserved,
    ReplacePool, StoredPoolSpec, WipeConfirmation,
};
pub use recovery::{AdoptedOwner, AdoptedReplica, Adoption, NewTimeline};
pub use replica::{
    AcceptRollback, ChangeView, EndScrub, PlaceReplica, RemoveReplica, ReplicaRepaired, ReplicaSlow,
    ReplicasObserved, StartScrub,
};
pub use schedule::{
    ChangeSchedule, CreateSchedule, DeleteSchedule, PruneSnapshots, Retention, RunBatch, ScheduleRun,
    StartScheduleRun, StoredScheduleSpec, Target,
};
pub use snapshot::{
    AdvanceFreeze, CloneSpec, CloneVolume, CreateSnapshots, DeleteSnapshot, DropSnapshotReplica, FailClone,
    FailSnapshots, FreezePhase, NewSnapshot, RebuildSnapshotReplica, Restore, RetryRestore, RollBack,
    SnapshotReplicasObserved, UndoRollBack,
};
pub use target::{AdvanceTarget, ChangeTarget, DeleteTarget, MoveTarget, StoredTargetSpec, TargetStep};
pub use transfer::{EndTransfer, FinishImport, StartExport, StartImport};
pub use volume::{
    ChangeClass, ClassTimeouts, DeferVolumeDeletion, DeleteClass, DeleteVolume, DeleteVolumeAndSnapshots,
    ForcedDelete, MarkInitialized, NewVolume, Placement, RateLimits, ReplicaCount, StoredClassSpec,
    StoredVolumeSpec, VolumeFormat,
};
pub use volume_settings::{
    CancelResize, ChangeVolumeClass, GrowVolume, ProtectVolume, RekeyVolume, ResizeVolume, SetCeiling,
    SetMinInSync, SetRateLimits, SetReplicaCount, SetVolumeProperties,
};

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
        /// Fingerprints, as in [`Action::Join`].
        keys: Vec<String>,
    },
    /// Creates an API token.
    AddApiToken(NewApiToken),
    /// Records that the holder of an API token now pins another CA.
    RenewApiToken(RenewApiToken),
    /// Revokes an API token.
    DeleteApiToken(DeleteApiToken),
    /// Starts a session.
    LogIn(Box<crate::login::Session>),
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
    /// Like [`Action::DeleteVolume`], with all its snapshots. Either everything is deleted, or nothing.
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
