//! The commands that change the catalogue.
//!
//! A [`Command`] is the payload of a Raft log entry. It carries its timestamp, its IDs and the state that it
//! expects. Applying it therefore needs neither a clock nor random numbers, and a repeated or late command is
//! rejected safely.
//!
//! These types are stored. A field may be added with `#[serde(default)]`, but its serialized name and its
//! meaning must never change.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use stor_attach_token::PublicKey;
use stor_backup::Record;
use stor_backup::job::Deletion;
use stor_replication::ids::{Epoch, ReplicaId, SnapshotId, View, VolumeId};
use stor_replication::volume_row::Change;
use uuid::Uuid;

use super::tenant::StoredTenantSpec;
use crate::annotation::{AnnotationKind, AnnotationWrite};
use crate::api_token::NewApiToken;
use crate::ca::CaRotation;
pub use attach::{Attach, Purpose, SecondaryChange};

pub(super) mod attach;
mod backup;
mod engine;
mod node;
mod pool;
mod recovery;
mod schedule;
mod snapshot;
mod volume;

pub use backup::{BackupRestore, JobEnd, JobResult, NewBackup, NewJob, StoredRemoteSpec};
pub use engine::{ChangeEnd, LeftOut, NewRollout, RolloutSettings, RolloutStep};
pub use node::{EvacuationMode, NewToken, NodeKind, Probe, ReportedNodeInfo, StoredNodeSpec};
pub use pool::{Device, DiskIdentity, PoolKind, StoredPoolSpec, WipeConfirmation};
pub use recovery::{AdoptedOwner, AdoptedReplica, Adoption, NewTimeline};
pub use schedule::{Retention, RunBatch, ScheduleRun, StoredScheduleSpec, Target};
pub use snapshot::{CloneSpec, NewSnapshot, Restore, RollBack};
pub use volume::{
    ClassTimeouts, ForcedDelete, NewVolume, Placement, RateLimits, ReplicaCount, StoredClassSpec,
    StoredVolumeSpec, VolumeFormat,
};

/// The client on whose behalf a command is proposed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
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
    AddSigningKey {
        /// Raft ID of the controller.
        controller: u64,
        /// Controller name, for the event.
        name: String,
        /// The public key.
        key: PublicKey,
    },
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
    RevokeJoinTokens {
        /// "node" or "controller".
        role: String,
        /// Name of the node or controller.
        name: String,
    },
    /// Enrolls a node or controller that presented a join token.
    Join {
        /// Public ID of the join token.
        token: String,
        /// Hash of the secret that was presented.
        secret: String,
        /// "node" or "controller".
        role: String,
        /// Name of the node or controller.
        name: String,
        /// Fingerprint of the key that it will authenticate with.
        key: String,
    },
    /// Recovers the enrollment of a node or controller that has a certificate from the cluster's CA, but
    /// joined after the restored backup was taken.
    #[serde(rename = "recall-member")]
    RecoverEnrollment {
        /// "node" or "controller".
        role: String,
        /// Name of the node or controller.
        name: String,
        /// Fingerprint of its key.
        key: String,
    },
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
    RenewApiToken {
        /// Public ID of the token.
        id: String,
        /// Fingerprint of the CA.
        #[serde(rename = "authority")]
        ca_fingerprint: String,
    },
    /// Revokes an API token.
    DeleteApiToken {
        /// Token name.
        name: String,
        /// Expected revision.
        expect: Option<u64>,
    },
    /// Creates a tenant.
    CreateTenant(StoredTenantSpec),
    /// Changes a tenant's quotas and allowed pools.
    ChangeTenant {
        /// The new settings.
        #[serde(rename = "wish")]
        spec: StoredTenantSpec,
        /// Expected revision.
        expect: Option<u64>,
    },
    /// Deletes a tenant that owns nothing, and revokes its tokens.
    DeleteTenant {
        /// Tenant name.
        name: String,
        /// Expected revision.
        expect: Option<u64>,
    },
    /// Records an operation outside the catalogue in the audit log. Changes nothing else.
    Note {
        /// Human-readable description of the operation.
        name: String,
        /// Outcome of the operation. `None`, as in older logs, means that it succeeded.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        outcome: Option<String>,
    },
    /// Registers a node.
    RegisterNode(StoredNodeSpec),
    /// Sets a node's properties and address. An empty value removes a property.
    ChangeNode {
        /// Node name.
        name: String,
        /// Expected revision.
        expect: Option<u64>,
        /// The properties to set.
        properties: BTreeMap<String, String>,
        /// The new address. Requires [`crate::feature_version::FAULT_RECOVERY`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        address: Option<String>,
    },
    /// Deletes a tenant's offline node that has no attachments and can rejoin. Requires
    /// [`crate::feature_version::NODE_EXPIRY`].
    ExpireNode {
        /// Node name.
        name: String,
        /// When the node went offline. The command is rejected if the node has connected since.
        offline_since: String,
    },
    /// Deletes a node that has no replicas and no attachments.
    DeleteNode {
        /// Node name.
        name: String,
        /// Expected revision.
        expect: Option<u64>,
        /// Also delete the node's pools, and abandon its snapshot replicas and the pending cleanup of deleted
        /// volumes.
        #[serde(default)]
        force: bool,
    },
    /// Records the information from the first message of a satellite's session.
    #[serde(rename = "node-seen")]
    NodeReported {
        /// Node name.
        name: String,
        /// The reported information.
        #[serde(rename = "seen")]
        info: ReportedNodeInfo,
    },
    /// Records that a node connected or went offline, with an event and the time at which it went offline.
    NodeConnection {
        /// Node name.
        name: String,
        /// Whether the node is connected.
        online: bool,
    },
    /// Creates a pool on one node.
    CreatePool(StoredPoolSpec),
    /// Changes a pool on one node. A setting that is `None` is left unchanged.
    ChangePool {
        /// Pool name.
        name: String,
        /// Node name.
        node: String,
        /// Expected revision.
        expect: Option<u64>,
        /// The new tags, which replace all existing ones.
        tags: Option<Vec<String>>,
        /// The new over-provisioning limit, in thousandths.
        overprovision_milli: Option<u64>,
    },
    /// Records that a node has finished creating pools.
    PoolsObserved {
        /// The reporting node. Pools of other nodes are ignored.
        node: String,
        /// Names of the pools that are now usable.
        ready: Vec<String>,
    },
    /// Records that a pool's storage has failed or recovered.
    PoolFailure {
        /// Pool name.
        name: String,
        /// Node name.
        node: String,
        /// Whether the storage has failed.
        failed: bool,
    },
    /// Gives a pool new storage. Everything on the previous storage is lost.
    ReplacePool {
        /// The new storage. The pool keeps its tags and its over-provisioning limit.
        #[serde(rename = "wish")]
        spec: StoredPoolSpec,
        /// The revision at which the pool was observed to have failed.
        expect: u64,
        /// Proceed even if the pool holds the last replica of a volume or snapshot.
        force: bool,
    },
    /// Deletes a pool that has no replicas. Its directory is not removed.
    DeletePool {
        /// Pool name.
        name: String,
        /// Node name.
        node: String,
        /// Expected revision.
        expect: Option<u64>,
        /// Abandon the pool's snapshot replicas and the pending cleanup of deleted volumes.
        #[serde(default)]
        force: bool,
        /// The reason why the node cannot use the pool, if it reported one. Used in the event for a pool that
        /// never became ready.
        #[serde(default)]
        #[serde(rename = "refused")]
        unusable_reason: Option<String>,
    },
    /// Creates a class, which is a template for volumes.
    CreateClass(StoredClassSpec),
    /// Replaces the settings of a class. Its volumes keep their placement rules.
    ChangeClass {
        /// The new settings, with the name of the class.
        #[serde(flatten)]
        spec: StoredClassSpec,
        /// Expected revision.
        expect: Option<u64>,
    },
    /// Deletes a class. Volumes created from it are not changed.
    DeleteClass {
        /// Class name.
        name: String,
        /// Expected revision.
        expect: Option<u64>,
    },
    /// Creates a volume, with replicas at the locations that placement chose.
    CreateVolume(NewVolume),
    /// Marks a detached volume and its replicas for removal.
    DeleteVolume {
        /// Volume name.
        name: String,
        /// Expected revision.
        expect: Option<u64>,
        /// Every node has reported, and none has data of the volume. Deleting it loses nothing, even if its
        /// row is unverified.
        #[serde(default)]
        #[serde(rename = "gone")]
        absent: bool,
        /// Delete the volume immediately, and record its replicas as tombstones.
        #[serde(default)]
        force: Option<ForcedDelete>,
    },
    /// Like [`Action::DeleteVolume`], with all its snapshots. Either everything is deleted, or nothing.
    DeleteVolumeAndSnapshots {
        /// Volume name.
        name: String,
        /// Expected revision.
        expect: Option<u64>,
        /// No node has data of the volume.
        absent: bool,
        /// Delete the volume immediately.
        force: Option<ForcedDelete>,
    },
    /// Sets or lifts the protection of a volume against deletion and rollback.
    ProtectVolume {
        /// Volume name.
        name: String,
        /// Expected revision.
        expect: Option<u64>,
        /// `false` lifts the protection.
        protected: bool,
    },
    /// Deletes a detached volume but keeps its snapshots. The volume can no longer be attached, and is
    /// removed with its last snapshot.
    #[serde(rename = "retire-volume")]
    DeferVolumeDeletion {
        /// Volume name.
        name: String,
        /// Expected revision.
        expect: Option<u64>,
    },
    /// Creates a group of snapshots at one point in time. Either all become ready, or none.
    CreateSnapshots {
        /// Group ID, generated by the proposer.
        #[serde(rename = "batch")]
        group: Uuid,
        /// The snapshots to create.
        snapshots: Vec<NewSnapshot>,
    },
    /// Commits a snapshot group: every engine of the group has paused writes, so the snapshots may be taken.
    #[serde(rename = "go-snapshots")]
    CommitSnapshots {
        /// Group ID.
        #[serde(rename = "batch")]
        group: Uuid,
    },
    /// Fails a snapshot group that timed out or cannot be created.
    FailSnapshots {
        /// Group ID.
        #[serde(rename = "batch")]
        group: Uuid,
        /// Human-readable reason.
        #[serde(rename = "why")]
        reason: String,
    },
    /// Marks a snapshot and its snapshot replicas for removal.
    DeleteSnapshot {
        /// Snapshot ID.
        snapshot: SnapshotId,
        /// Expected revision.
        expect: Option<u64>,
    },
    /// Records the snapshot replicas that a node has deleted, created or lost.
    #[serde(rename = "copies-observed")]
    SnapshotReplicasObserved {
        /// The reporting node. Snapshot replicas of other nodes are ignored.
        node: String,
        /// Snapshot replicas whose deletion is complete.
        #[serde(rename = "gone")]
        deleted: Vec<(SnapshotId, ReplicaId)>,
        /// Snapshot replicas whose creation or rebuild is complete.
        #[serde(default)]
        #[serde(rename = "made")]
        created: Vec<(SnapshotId, ReplicaId)>,
        /// Snapshot replicas that should exist but are missing.
        #[serde(default)]
        lost: Vec<(SnapshotId, ReplicaId)>,
    },
    /// Rebuilds a missing replica of a ready snapshot from another snapshot replica.
    #[serde(rename = "recopy-snapshot")]
    RebuildSnapshotReplica {
        /// Snapshot ID.
        snapshot: SnapshotId,
        /// The volume replica that lacks the snapshot.
        replica: ReplicaId,
    },
    /// Deletes a snapshot replica from a pool in which its volume no longer has a replica.
    #[serde(rename = "drop-copy")]
    DropSnapshotReplica {
        /// Snapshot ID.
        snapshot: SnapshotId,
        /// The replica number that identifies the snapshot replica.
        replica: ReplicaId,
    },
    /// Clones a volume through a temporary snapshot, which is deleted when the clone is complete.
    CloneVolume {
        /// Snapshot group ID, generated by the proposer.
        #[serde(rename = "batch")]
        group: Uuid,
        /// The temporary snapshot.
        snapshot: NewSnapshot,
        /// The volume to create from the snapshot.
        into: CloneSpec,
    },
    /// Fails a clone whose volume cannot be created. The temporary snapshot's data is removed, and the reason
    /// stays visible for a while.
    FailClone {
        /// ID of the temporary snapshot.
        snapshot: SnapshotId,
        /// Human-readable reason.
        #[serde(rename = "why")]
        reason: String,
    },
    /// Creates a volume from a snapshot.
    RestoreSnapshot(Restore),
    /// Places the replicas of a restore again. Only a volume that has never been usable is changed.
    RetryRestore {
        /// The same volume and snapshot, with new placements.
        restore: Restore,
        /// The volume's revision.
        expect: u64,
    },
    /// Rolls a detached volume back to one of its snapshots.
    RollBack(RollBack),
    /// Undoes an unfinished rollback, which returns the volume to its previous state.
    UndoRollBack {
        /// Volume ID.
        volume: VolumeId,
        /// The volume's epoch as read by the proposer.
        expect: Epoch,
    },
    /// Records the replicas that a node has created or deleted.
    ReplicasObserved {
        /// The reporting node. Replicas of other nodes are ignored.
        node: String,
        /// Replicas that exist and are being served.
        ready: Vec<(VolumeId, ReplicaId)>,
        /// Replicas whose deletion is complete.
        #[serde(rename = "gone")]
        deleted: Vec<(VolumeId, ReplicaId)>,
    },
    /// Reports that a node recovered from corrupt replica metadata. Only records an event, and only once.
    #[serde(rename = "replica-mended")]
    ReplicaRepaired {
        /// The reporting node.
        node: String,
        /// Volume ID.
        volume: VolumeId,
        /// Replica number.
        replica: ReplicaId,
        /// Describes the corruption, its location and the repair.
        #[serde(rename = "what")]
        description: String,
        /// When the node found the corruption, RFC 3339.
        found: String,
    },
    /// Reports that a node repaired a pool after an interrupted LVM command. Only records an event, and only
    /// once.
    #[serde(rename = "pool-mended")]
    PoolRepaired {
        /// The reporting node.
        node: String,
        /// Pool name.
        pool: String,
        /// Describes the problem and the repair.
        #[serde(rename = "what")]
        description: String,
        /// When the node found the problem, RFC 3339.
        found: String,
    },
    /// Changes a volume's view at the request of its engine's node; see [`Change`].
    ChangeView {
        /// Volume ID.
        volume: VolumeId,
        /// The requested change. It cannot be an attach, which requires [`Action::Attach`].
        change: Change,
        /// The requesting node, which must be the owner.
        caller: String,
    },
    /// Attaches a volume on a node, which authorizes the node to run its engine.
    Attach(Attach),
    /// Detaches a volume from its owner.
    Detach {
        /// Volume ID.
        volume: VolumeId,
        /// The volume's epoch as read by the proposer.
        expect: Epoch,
        /// Detach immediately, without confirmation; the next engine fences the old one. Otherwise the engine
        /// is asked to stop and reports when it has.
        force: bool,
    },
    /// Withdraws the pending detach of an attachment that has these settings.
    WithdrawDetach(Attach),
    /// Changes a secondary attachment.
    #[serde(rename = "change-guest")]
    ChangeSecondary {
        /// Volume ID.
        volume: VolumeId,
        /// The secondary's node.
        node: String,
        /// The attachment number, so that a later attachment on the same node is not affected.
        number: u64,
        /// The change to apply.
        change: SecondaryChange,
    },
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
    AcceptRollback {
        /// Volume ID.
        volume: VolumeId,
        /// Expected revision of the volume's row.
        expect: u64,
        /// The replica whose data is kept. All others are rebuilt from it.
        replica: ReplicaId,
    },
    /// Adds a replica to a volume, which may be in use.
    PlaceReplica {
        /// Volume ID.
        volume: VolumeId,
        /// The node and pool of the new replica.
        placement: Placement,
        /// The replica to replace. It is removed once the new replica is in sync.
        replaces: Option<ReplicaId>,
    },
    /// Removes a replica as soon as no data would be lost.
    #[serde(rename = "leave-replica")]
    RemoveReplica {
        /// Volume ID.
        volume: VolumeId,
        /// Replica number.
        replica: ReplicaId,
    },
    /// Creates a snapshot schedule.
    CreateSchedule {
        /// Schedule ID, generated by the proposer.
        id: Uuid,
        /// Schedule name.
        name: String,
        /// The settings.
        spec: StoredScheduleSpec,
    },
    /// Deletes a snapshot schedule. Its snapshots are kept.
    DeleteSchedule {
        /// Schedule name.
        name: String,
        /// Expected revision.
        expect: Option<u64>,
    },
    /// Starts a run of a schedule.
    StartScheduleRun {
        /// Schedule ID.
        schedule: Uuid,
        /// The run.
        run: ScheduleRun,
    },
    /// Requests the next snapshots of a run.
    ContinueScheduleRun(RunBatch),
    /// Applies a schedule's retention rules to one volume.
    PruneSnapshots {
        /// Schedule ID.
        schedule: Uuid,
        /// The schedule's snapshot that became ready or failed. It identifies the volume.
        after: SnapshotId,
        /// The snapshots that no rule keeps.
        expired: Vec<SnapshotId>,
    },
    /// Starts to hand attachments over to engines of their satellites' builds.
    UpgradeEngines(NewRollout),
    /// Starts to hand attachments back to engines of their previous builds.
    RollBackEngines(NewRollout),
    /// Stops the running engine upgrade, and starts to roll back the engines that it has changed.
    AbortEngineUpgrade {
        /// Expected revision of the rollout.
        expect: Option<u64>,
        /// Why the upgrade stops.
        reason: String,
    },
    /// Takes the next step of the running engine upgrade or rollback.
    AdvanceEngineRollout {
        /// Expected revision of the rollout.
        expect: u64,
        /// The step.
        step: RolloutStep,
    },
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
    EvacuateNode {
        /// Node name.
        name: String,
        /// The kind of evacuation. `None` cancels it, and the node accepts replicas again.
        #[serde(rename = "leaving")]
        mode: Option<EvacuationMode>,
    },
    /// Stops or resumes the placement of new replicas on a node.
    CordonNode {
        /// Node name.
        name: String,
        /// Expected revision.
        expect: Option<u64>,
        /// `false` uncordons the node.
        cordoned: bool,
    },
    /// Records a volume's desired number of replicas. Other commands add and remove the replicas.
    SetReplicaCount {
        /// Volume name.
        name: String,
        /// Expected revision.
        expect: Option<u64>,
        /// The new count.
        count: ReplicaCount,
    },
    /// Starts growing a volume. The size replaces the target of a pending resize.
    ResizeVolume {
        /// Volume name.
        name: String,
        /// Expected revision.
        expect: Option<u64>,
        /// The new size, in bytes.
        size: u64,
        /// The proposer's assumptions about the pools of the volume's replicas.
        pools: Vec<Placement>,
    },
    /// Cancels a pending resize: the volume keeps its size.
    CancelResize {
        /// Volume name.
        name: String,
        /// Expected revision.
        expect: Option<u64>,
    },
    /// Sets the minimum number of in-sync replicas that a volume needs to accept writes.
    #[serde(rename = "set-least-in-sync")]
    SetMinInSync {
        /// Volume name.
        name: String,
        /// Expected revision.
        expect: Option<u64>,
        /// The new minimum.
        #[serde(rename = "least")]
        min: u8,
        /// A user chose the minimum, so it does not follow the replica count.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        explicit: bool,
    },
    /// Sets descriptive properties of a volume. An empty value removes a property.
    #[serde(rename = "describe-volume")]
    SetVolumeProperties {
        /// Volume name.
        name: String,
        /// Expected revision.
        expect: Option<u64>,
        /// The properties to set.
        properties: BTreeMap<String, String>,
    },
    /// Changes a volume's class, and discards the placement settings given at its creation.
    #[serde(rename = "reclass-volume")]
    ChangeVolumeClass {
        /// Volume name.
        name: String,
        /// Expected revision.
        expect: Option<u64>,
        /// Name of the new class.
        class: String,
    },
    /// Sets a volume's I/O rate limits.
    #[serde(rename = "limit-volume")]
    SetRateLimits {
        /// Volume name.
        name: String,
        /// Expected revision.
        expect: Option<u64>,
        /// The new limits.
        limits: RateLimits,
    },
    /// Marks a volume as initialized, because its owner reports that a workload uses it.
    #[serde(rename = "use-volume")]
    MarkInitialized {
        /// Volume ID.
        volume: VolumeId,
        /// Epoch of the node's engine.
        expect: Epoch,
        /// The reporting node.
        caller: String,
    },
    /// Starts a scrub, which compares all replicas of a volume.
    StartScrub {
        /// Volume name.
        volume: String,
        /// Whether the scrub was started by the schedule and not by a user.
        scheduled: bool,
        /// Repair mismatches where the correct data is known.
        #[serde(rename = "mend")]
        repair: bool,
        /// The node whose replica is authoritative where the correct data is not known.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        prefer: Option<String>,
        /// Read rate limit of each replica, in bytes per second.
        rate: u64,
    },
    /// Ends the running scrub.
    EndScrub {
        /// Volume name.
        volume: String,
        /// The scrub run to end. `None` ends any running scrub.
        run: Option<u64>,
        /// `true` if the scrub timed out, `false` if a user cancelled it.
        overdue: bool,
    },
    /// Acknowledges the scrub findings of a volume.
    AcknowledgeScrub {
        /// Volume name.
        volume: String,
    },
    /// Completes a resize, after every in-sync replica has reported the new size.
    GrowVolume {
        /// Volume ID.
        volume: VolumeId,
        /// The new size, in bytes.
        size: u64,
        /// The view in which those replicas were in sync. `None` skips the check.
        #[serde(default)]
        expect: Option<View>,
    },
    /// Replaces the wrapped key of an encrypted volume.
    RekeyVolume {
        /// Volume name.
        name: String,
        /// The wrapped key that the client has read.
        old: String,
        /// The new wrapped key.
        new: String,
    },
    /// Creates a remote.
    CreateRemote(Box<StoredRemoteSpec>),
    /// Replaces the settings of a remote.
    ChangeRemote {
        /// The new settings.
        spec: Box<StoredRemoteSpec>,
        /// The revision from which they were derived.
        expect: u64,
    },
    /// Deletes a remote, but not its backups.
    DeleteRemote {
        /// Remote name.
        name: String,
        /// Expected revision.
        expect: Option<u64>,
    },
    /// Creates a volume whose replicas are filled by a client.
    StartImport {
        /// Transfer ID.
        id: Uuid,
        /// The volume.
        new: NewVolume,
    },
    /// Records that the client has sent all data of an import.
    FinishImport {
        /// Transfer ID.
        id: Uuid,
        /// The content checksum that every replica must have.
        checksum: String,
        /// Length of the image in bytes.
        image_bytes: u64,
    },
    /// Allows a client to read a snapshot.
    StartExport {
        /// Transfer ID.
        id: Uuid,
        /// The snapshot.
        snapshot: NewSnapshot,
        /// The snapshot is created now, and deleted when the transfer ends.
        is_temporary: bool,
    },
    /// Ends a transfer, and deletes its incomplete volume or its temporary snapshot.
    EndTransfer {
        /// Transfer ID.
        id: Uuid,
        /// The client has stopped without ending it.
        is_expired: bool,
    },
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
    AssignBackupJob {
        /// Job ID.
        id: Uuid,
        /// The job's node as read by the proposer.
        from: Option<String>,
        /// The new node.
        to: Option<String>,
    },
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
    DeleteAnnotation {
        /// The kind of the object.
        kind: AnnotationKind,
        /// The name of the object.
        name: String,
        /// Expected revision.
        expect: Option<u64>,
    },
}
