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

use std::future::{Ready, ready};

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use stor_backup::Record;
use stor_backup::job::{Deletion, Task};
use stor_replication::ids::{View, VolumeId};
use uuid::Uuid;

use crate::Time;
pub use crate::context::By;
use crate::context::{Apply, ApplyResult};
use crate::feature_version::{
    ATOMIC_CHANGES, DEFAULT_TRASH, FILLS, GRANTED_ACCESS, NAMED_CAUSES, SHARED_IMAGES, TENANT_TOTALS, USAGE,
};
use crate::objects::{
    annotation, api_token, attachment, backup, ca, ceiling, checksums, class, engine_rollout, enrollment,
    expendable, login, mirror, node, pool, recovery, remote, replica, schedule, scrub, signing_key, snapshot,
    target, tenant, transfer, usage, volume, webhook,
};
use crate::outcome::{Kind, Outcome};

/// The arguments of [`Action::Note`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Note {
    /// Human-readable description of the operation.
    pub name: String,
    /// Outcome of the operation. `None`, as in older logs, means that it succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<String>,
}

/// The payload of a Raft log entry.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Command {
    /// Time of the proposal. Used for events and creation times.
    pub at: Time,
    /// The client that requested the change, for the audit log. `None` for internal commands.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "by")]
    pub principal: Option<By>,
    /// The change to apply.
    pub action: Action,
}

/// Declares the commands. A row has the variant of [`Action`] with its arguments, the method of [`Apply`] that applies
/// it, and, if the previous release lacks it, `since` and the feature version from which it may enter the log.
macro_rules! commands {
    ($(
        $(#[$attribute:meta])*
        $variant:ident
        $(($arguments:ident: $type:ty))?
        $({ $($(#[$field_attribute:meta])* $field:ident: $field_type:ty,)* })?
        => $method:ident($($passed:expr),*) $(, since $version:expr)?;
    )*) => {
        /// A change to the catalogue. An `expect` field holds the object's revision as read by the proposer; `None`
        /// skips the check.
        #[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
        #[serde(rename_all = "kebab-case", tag = "action")]
        pub enum Action {
            $($(#[$attribute])* $variant $(($type))? $({ $($(#[$field_attribute])* $field: $field_type,)* })?,)*
        }

        impl Action {
            /// The feature version from which this command may enter the log. An older controller would stop on it,
            /// or ignore one of its fields.
            ///
            /// A field does not count if the command must work without it and every controller ignores it below its
            /// version.
            #[expect(unused_variables, reason = "few versions depend on the arguments")]
            pub fn required_version(&self) -> u32 {
                match self {
                    $(Self::$variant $(($arguments))? $({ $($field,)* })? => 0 $(+ $version)?,)*
                }
            }
        }

        impl Apply<'_> {
            /// Dispatches an action. Each arm is boxed, because one future that nests all of them is slow to compile.
            pub(crate) fn action<'a>(&'a mut self, action: &'a Action) -> BoxFuture<'a, ApplyResult> {
                match action {
                    $(Action::$variant $(($arguments))? $({ $($field,)* })? => Box::pin(self.$method($($passed),*)),)*
                }
            }
        }
    };
}

/// The feature version of a command that needs `version` only with some arguments.
fn version_if(is_needed: bool, version: u32) -> u32 {
    if is_needed { version } else { 0 }
}

commands! {
    /// Creates or replaces an annotation.
    SetAnnotation(write: annotation::AnnotationWrite) => set_annotation(write);
    /// Deletes an annotation.
    DeleteAnnotation(args: annotation::DeleteAnnotation)
        => delete_annotation(args.kind, &args.name, args.expect);

    /// Creates an API token.
    AddApiToken(new: api_token::NewApiToken)
        => add_api_token(new), since version_if(new.role == api_token::Role::Join, GRANTED_ACCESS);
    /// Records that the holder of an API token now pins another CA.
    RenewApiToken(args: api_token::RenewApiToken) => renew_api_token(&args.id, &args.ca_fingerprint);
    /// Revokes an API token.
    DeleteApiToken(args: api_token::DeleteApiToken) => delete_api_token(&args.name, args.expect);

    /// Attaches a volume on a node, which authorizes the node to run its engine.
    Attach(attach: attachment::Attach) => request_attach(attach);
    /// Detaches a volume from its owner.
    Detach(args: attachment::Detach) => request_detach(args);
    /// Withdraws the pending detach of an attachment that has these settings.
    WithdrawDetach(attach: attachment::Attach) => withdraw_detach(attach);
    /// Changes a secondary attachment.
    #[serde(rename = "change-guest")]
    ChangeSecondary(args: attachment::ChangeSecondary)
        => change_secondary(args.volume, &args.node, args.number, args.change);

    /// Queues the backup of a snapshot.
    CreateBackup(job: backup::NewBackup) => create_backup(job, false);
    /// Queues a backup that takes nothing from earlier ones.
    CreateFullBackup(job: backup::NewBackup) => create_backup(job, true);
    /// Creates a volume whose replicas are filled from a backup.
    RestoreBackup(job: Box<backup::NewJob<backup::BackupRestore>>) => restore_backup(job), since version_if(job.subject.view_ends.is_some(), FILLS);
    /// Creates a volume whose replicas are filled from an NBD export.
    ImportExport(job: Box<backup::NewJob<backup::ExportImport>>) => import_export(job), since FILLS;
    /// Gives a volume whose replicas fill the job that the catalogue has lost.
    ResumeFill(job: Box<backup::NewJob<backup::Resumption>>) => resume_fill(job), since FILLS;
    /// Records that replicas no longer need their source.
    ReplicasFilled(args: backup::ReplicasFilled) => replicas_filled(args), since FILLS;
    /// Queues the verification of a backup.
    VerifyBackup(job: Box<backup::NewJob<Record>>)
        => request_backup_job((job.id, &job.remote), Task::Verify(job.subject.clone()));
    /// Queues the deletion of backups, also of those in the trash.
    DeleteBackup(job: backup::NewJob<Deletion>) => delete_backup(job);
    /// Deletes a backup so that the deletion can be undone. Its job ends at once.
    TrashBackup(args: backup::TrashBackup) => trash_backup(args), since DEFAULT_TRASH;
    /// Takes a backup out of the trash.
    UndeleteBackup(args: Box<backup::UndeleteBackup>) => undelete_backup(args), since DEFAULT_TRASH;
    /// Gives a job to a node, or returns it to the queue.
    AssignBackupJob(args: backup::AssignBackupJob)
        => assign_backup_job(args.id, args.from.as_deref(), args.to.as_deref());
    /// Records the end of a job.
    FinishBackupJob(end: Box<backup::JobEnd>) => finish_backup_job(end);
    /// Cancels a job.
    CancelBackupJob {
        /// Job ID.
        id: Uuid,
    } => cancel_backup_job(*id);
    /// Takes a snapshot of a detached volume, and queues the job that overwrites it with a backup.
    RestoreInPlace(args: Box<backup::InPlace>) => restore_in_place(args);

    /// Prepares a CA rotation. The key of the new CA is then distributed to every controller.
    #[serde(rename = "prepare-authority")]
    PrepareCa(rotation: ca::CaRotation) => prepare_ca(rotation);
    /// Makes the prepared CA the issuer. The previous CA remains trusted.
    #[serde(rename = "succeed-authority")]
    RotateCa(rotation: ca::CaRotation) => rotate_ca(rotation);
    /// Finishes a CA rotation: the previous CA is no longer trusted.
    #[serde(rename = "drop-authority")]
    DropPreviousCa {
        /// Certificate (PEM) of the issuing CA, as read by the proposer.
        #[serde(rename = "stays")]
        current: String,
    } => drop_previous_ca(current);
    /// Recovers keys that nodes report as revoked before the catalogue was restored from a backup.
    #[serde(rename = "recall-revoked")]
    RecoverRevokedKeys {
        /// Fingerprints, as in [`Action::Join`].
        keys: Vec<String>,
    } => recover_revoked_keys(keys);

    /// Sets the I/O ceiling for each volume of a tenant.
    SetTenantCeiling(args: ceiling::SetCeiling) => set_ceiling(Kind::Tenant, args);
    /// Sets the I/O ceiling for each volume of a class.
    SetClassCeiling(args: ceiling::SetCeiling) => set_ceiling(Kind::Class, args);

    /// Turns the checksums of a volume on or off.
    SetChecksums(args: checksums::SetChecksums) => set_checksums(args);
    /// Records that replicas have checksums, and whether their conversion is complete.
    ChecksumsObserved(args: checksums::ChecksumsObserved) => checksums_observed(args);
    /// Records the sectors for which an engine has found no good copy.
    LostSectorsObserved(args: checksums::LostSectorsObserved) => lost_sectors_observed(args);

    /// Creates a class, which is a template for volumes.
    CreateClass(spec: class::StoredClassSpec)
        => create_class(spec), since version_if(spec.keep_deleted == Some(0), DEFAULT_TRASH);
    /// Replaces the settings of a class. Its volumes keep their placement rules.
    ChangeClass(args: class::ChangeClass)
        => change_class(&args.spec, args.expect), since version_if(args.spec.keep_deleted == Some(0), DEFAULT_TRASH);
    /// Deletes a class. Volumes created from it are not changed.
    DeleteClass(args: class::DeleteClass) => delete_class(&args.name, args.expect);

    /// Sets the cluster ID. Ignored if the cluster already has one.
    InitCluster {
        /// Cluster ID.
        id: Uuid,
    } => init_cluster(*id);
    /// Gives the cluster a name.
    RenameCluster {
        /// The new name.
        name: String,
    } => rename_cluster(name);
    /// Records the name of another cluster, unless a later one is known.
    RecordClusterName {
        /// ID of that cluster.
        id: Uuid,
        /// The name in its site file.
        name: stor_backup::site::ClusterName,
    } => record_cluster_name(*id, name);
    /// Raises the cluster feature version, once every controller supports it.
    #[serde(rename = "raise-level")]
    RaiseFeatureVersion {
        /// The new version; see [`crate::feature_version`].
        to: u32,
    } => raise_feature_version(*to);
    /// Records an operation outside the catalogue in the audit log. Changes nothing else.
    Note(args: Note) => note(args);
    /// Applies several commands in order. If one is rejected, none has an effect.
    Together {
        /// The commands. Each gets its own entry in the audit log.
        actions: Vec<Action>,
    } => together(actions), since actions.iter().map(Self::required_version).fold(ATOMIC_CHANGES, u32::max);
    /// Starts a rebalance, or changes its limit.
    StartRebalance {
        /// How many replicas may move at a time.
        max_moves: u32,
    } => start_rebalance(*max_moves);
    /// Ends the rebalance. Moves that have started are completed.
    EndRebalance {
        /// `true` if no moves remain, `false` if the rebalance was cancelled.
        finished: bool,
    } => end_rebalance(*finished);

    /// Starts to hand attachments over to engines of their satellites' builds.
    UpgradeEngines(new: engine_rollout::NewRollout) => start_engine_rollout(new, false);
    /// Starts to hand attachments back to engines of their previous builds.
    RollBackEngines(new: engine_rollout::NewRollout) => start_engine_rollout(new, true);
    /// Stops the running engine upgrade, and starts to roll back the engines that it has changed.
    AbortEngineUpgrade(args: engine_rollout::AbortEngineUpgrade)
        => abort_engine_upgrade(args.expect, &args.reason);
    /// Takes the next step of the running engine upgrade or rollback.
    AdvanceEngineRollout(args: engine_rollout::AdvanceEngineRollout)
        => advance_engine_rollout(args.expect, &args.step);

    /// Adds a join token.
    AddToken(new: enrollment::NewToken) => add_token(new);
    /// Revokes all join tokens for a name.
    #[serde(rename = "end-tokens")]
    RevokeJoinTokens(args: enrollment::RevokeJoinTokens) => revoke_join_tokens(&args.role, &args.name);
    /// Enrolls a node or controller that presented a join token.
    Join(args: enrollment::Join) => join(&args.token, &args.secret, (&args.role, &args.name), &args.key);
    /// Recovers the enrollment of a node or controller that has a certificate from the cluster's CA, but
    /// joined after the restored backup was taken.
    #[serde(rename = "recall-member")]
    RecoverEnrollment(args: enrollment::RecoverEnrollment)
        => recover_enrollment(&args.role, &args.name, &args.key);

    /// Deletes for good what only the default trash has kept.
    GiveUp(args: expendable::GiveUp) => give_up(args), since DEFAULT_TRASH;

    /// Starts a session.
    LogIn(new: Box<login::Session>) => log_in(new);
    /// Ends a session, and those that it has opened.
    EndSession {
        /// Session ID, or `user:NAME` or `subject:ID` for all sessions of a user.
        name: String,
    } => end_session(name);
    /// Replaces or removes the OpenID provider.
    SetOidc {
        /// Its settings.
        settings: Option<Box<stor_api::objects::OidcSettings>>,
        /// The revision of the settings from which the new ones were derived.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        expect: Option<u64>,
    } => set_oidc(settings.as_deref(), *expect);

    /// Creates an empty standby volume.
    CreateMirror(args: Box<mirror::CreateMirror>) => create_mirror(args);
    /// Changes the role of volumes.
    SwitchMirrors(args: mirror::SwitchMirrors) => switch_mirrors(args);
    /// Takes the leader's next step for a mirror or a group of them.
    AdvanceMirrors(args: mirror::AdvanceMirrors) => advance_mirrors(args);
    /// Deletes a mirror. Its volume is kept.
    DeleteMirror {
        /// Volume name.
        name: String,
    } => delete_mirror(name);
    /// Creates or changes a mirror group, if it still has the revision in the argument.
    SetMirrorGroup(group: Box<mirror::MirrorGroup>) => set_mirror_group(group);
    /// Deletes a mirror group and the mirrors of its members.
    DeleteMirrorGroup(args: mirror::DeleteMirrorGroup) => delete_mirror_group(args);
    /// Creates a volume from the applied snapshot of each of several standbys, or none.
    CloneStandbys(args: mirror::CloneStandbys) => clone_standbys(args);

    /// Registers a node.
    RegisterNode(spec: node::StoredNodeSpec) => register_node(spec);
    /// Sets a node's properties and address. An empty value removes a property.
    ChangeNode(args: node::ChangeNode)
        => change_node(&args.name, args.expect, &args.properties, args.address.as_deref());
    /// Deletes a tenant's offline node that has no attachments and can rejoin.
    ExpireNode(args: node::ExpireNode) => expire_node(&args.name, &args.offline_since);
    /// Deletes a node that has no replicas and no attachments.
    DeleteNode(args: node::DeleteNode) => delete_node(&args.name, args.expect, args.force);
    /// Records the information from the first message of a satellite's session.
    #[serde(rename = "node-seen")]
    NodeReported(args: node::NodeReported) => node_reported(&args.name, &args.info);
    /// Records that a node connected or went offline, with an event and the time at which it went offline.
    NodeConnection(args: node::NodeConnection) => node_connection(&args.name, args.online);
    /// Records an event for a node or controller that is refused.
    PeerRefused(args: node::PeerRefused) => peer_refused(args), since NAMED_CAUSES;
    /// Starts or cancels the evacuation of a node.
    #[serde(rename = "empty-node")]
    EvacuateNode(args: node::EvacuateNode) => evacuate_node(&args.name, args.mode);
    /// Stops or resumes the placement of new replicas on a node.
    CordonNode(args: node::CordonNode) => cordon_node(&args.name, args.expect, args.cordoned);

    /// Creates a pool on one node.
    CreatePool(spec: pool::StoredPoolSpec) => create_pool(spec);
    /// Changes a pool on one node. A setting that is `None` is left unchanged.
    ChangePool(args: pool::ChangePool)
        => change_pool(&args.name, &args.node, args.expect, args.tags.as_deref(), args.overprovision_milli);
    /// Records that a node has finished creating pools.
    PoolsObserved(args: pool::PoolsObserved) => pools_observed(&args.node, &args.ready);
    /// Records that a pool's storage has failed or recovered.
    PoolFailure(args: pool::PoolFailure) => pool_failure(&args.name, &args.node, args.failed);
    /// Gives a pool new storage. Everything on the previous storage is lost.
    ReplacePool(args: pool::ReplacePool) => replace_pool(&args.spec, args.expect, args.force);
    /// Records what identifies the storage of a pool.
    PoolIdentified(args: pool::PoolIdentified) => pool_identified(args);
    /// Has a node give its thin pool more space.
    ExtendPool(args: pool::ExtendPool) => extend_pool(args);
    /// Records the result of an extension.
    PoolExtended(args: pool::PoolExtended) => pool_extended(args);
    /// Deletes a pool that has no replicas. Its directory is not removed.
    DeletePool(args: pool::DeletePool)
        => delete_pool(&args.name, &args.node, args.expect, args.force, args.unusable_reason.as_deref());
    /// Reports that a node repaired a pool after an interrupted LVM command. Only records an event, and only
    /// once.
    #[serde(rename = "pool-mended")]
    PoolRepaired(args: pool::PoolRepaired)
        => pool_repaired(&args.node, &args.pool, &args.description, &args.found);
    /// Records the checksum errors of a pool.
    PoolErrorsObserved(args: pool::PoolErrorsObserved) => pool_errors_observed(args);
    /// Resets the checksum errors of a pool.
    ClearPoolErrors(args: pool::ClearPoolErrors) => clear_pool_errors(args);

    /// Starts a new timeline and marks all volumes as possibly stale. This is the first entry after a restore
    /// from a backup.
    #[serde(rename = "begin-history")]
    BeginTimeline(new: recovery::NewTimeline) => begin_timeline(new);
    /// Marks volumes as possibly stale, because replicas or engines report newer views than the catalogue has.
    #[serde(rename = "doubt-volumes")]
    MarkUnverified {
        /// Each volume with its reported view.
        #[serde(rename = "seen")]
        reported: Vec<(VolumeId, View)>,
    } => mark_maybe_stale(reported);
    /// Marks volumes as verified: every node that could hold a newer view has reported, and none has one.
    #[serde(rename = "trust-volumes")]
    MarkVerified {
        /// Each volume with the view that was verified.
        volumes: Vec<(VolumeId, View)>,
    } => mark_verified(volumes);
    /// Completes the recovery: every node has reported, and no data remains that this timeline does not know.
    #[serde(rename = "settle-history")]
    CompleteRecovery {
        /// Timeline ID.
        #[serde(rename = "history")]
        timeline: Uuid,
    } => complete_recovery(*timeline);
    /// Lets the access of a restored catalogue work again.
    ResumeAccess => resume_access(), since GRANTED_ACCESS;
    /// Rebuilds a volume's row from the state that its replicas report.
    AdoptVolume(adoption: recovery::Adoption) => adopt_volume(adoption);

    /// Creates a remote.
    CreateRemote(spec: Box<remote::StoredRemoteSpec>) => create_remote(spec);
    /// Replaces the settings of a remote.
    ChangeRemote(args: remote::ChangeRemote) => change_remote(&args.spec, args.expect);
    /// Grants a remote to a tenant, and gives it the backups of another tenant of its name.
    HandOverBackups(args: remote::HandOverBackups) => hand_over_backups(args), since GRANTED_ACCESS;
    /// Deletes a remote, but not its backups.
    DeleteRemote(args: remote::DeleteRemote) => delete_remote(&args.name, args.expect);

    /// Records the replicas that a node has created or deleted.
    ReplicasObserved(args: replica::ReplicasObserved)
        => replicas_observed(&args.node, &args.ready, &args.deleted);
    /// Reports that a node recovered from corrupt replica metadata. Only records an event, and only once.
    #[serde(rename = "replica-mended")]
    ReplicaRepaired(args: replica::ReplicaRepaired)
        => replica_repaired(&args.node, args.volume, args.replica, &args.description, &args.found);
    /// Reports that an engine finds a replica persistently slow. Only records an event.
    ReplicaSlow(args: replica::ReplicaSlow) => replica_slow(args);
    /// Changes a volume's view at the request of its engine's node; see [`replica::ChangeView::change`].
    ChangeView(args: replica::ChangeView) => change_view(args.volume, &args.change, &args.caller);
    /// Continues a detached volume from a rolled-back or stale replica, and discards the later writes.
    AcceptRollback(args: replica::AcceptRollback) => accept_rollback(args.volume, args.expect, args.replica);
    /// Adds a replica to a volume, which may be in use.
    PlaceReplica(args: replica::PlaceReplica) => place_replica(args.volume, &args.placement, args.replaces);
    /// Lets the new replica of a move replace another replica. The former source stays.
    RedirectMove(args: replica::RedirectMove) => redirect_move(args);
    /// Removes a replica as soon as no data would be lost.
    #[serde(rename = "leave-replica")]
    RemoveReplica(args: replica::RemoveReplica) => remove_replica(args.volume, args.replica);

    /// Creates a snapshot schedule.
    CreateSchedule(args: schedule::CreateSchedule) => create_schedule(args.id, &args.name, &args.spec);
    /// Changes, pauses or resumes a schedule. It keeps its snapshots and backups.
    ChangeSchedule(args: schedule::ChangeSchedule) => change_schedule(args);
    /// Lets a schedule from a restored catalogue delete again what its retention does not keep.
    ConfirmRetention {
        /// Schedule name.
        name: String,
    } => confirm_retention(name);
    /// Starts a run of a schedule on request, even if the schedule is paused.
    RequestScheduleRun(args: schedule::StartScheduleRun) => start_schedule_run(args, true);
    /// Deletes a snapshot schedule. Its snapshots are kept.
    DeleteSchedule(args: schedule::DeleteSchedule) => delete_schedule(&args.name, args.expect);
    /// Starts a run of a schedule.
    StartScheduleRun(args: schedule::StartScheduleRun) => start_schedule_run(args, false);
    /// Requests the next snapshots of a run.
    ContinueScheduleRun(batch: schedule::RunBatch) => continue_schedule_run(batch);
    /// Plans the runs of a schedule from now, because a wrong clock has left it with a time in the future.
    RewindSchedule(args: schedule::RewindSchedule) => rewind_schedule(args);
    /// Applies a schedule's retention rules to one volume.
    PruneSnapshots(args: schedule::PruneSnapshots)
        => prune_snapshots(args.schedule, args.after, &args.expired);

    /// Starts a scrub, which compares all replicas of a volume.
    StartScrub(args: scrub::StartScrub) => start_scrub(args, false);
    /// Ends the running scrub.
    EndScrub(args: scrub::EndScrub) => end_scrub(&args.volume, args.run, args.overdue);
    /// Acknowledges the scrub findings of a volume.
    AcknowledgeScrub {
        /// Volume name.
        volume: String,
    } => acknowledge_scrub(volume);
    /// Starts a scrub that also accepts the content of lost sectors.
    AcceptLostSectors(args: scrub::StartScrub) => start_scrub(args, true);

    /// Registers a controller's signing key for attach tokens, and retires its previous key. Only the public
    /// key is stored, so the log, snapshots and backups contain no secret.
    #[serde(rename = "add-signer")]
    AddSigningKey(args: signing_key::AddSigningKey) => add_signing_key(args.controller, &args.name, args.key);
    /// Retires the signing keys of a removed controller. Tokens signed with them cannot open a new epoch.
    #[serde(rename = "retire-signers")]
    RetireSigningKeys {
        /// Raft ID of the controller.
        controller: u64,
    } => retire_signing_keys(*controller);

    /// Creates a group of snapshots at one point in time. Either all become ready, or none.
    CreateSnapshots(args: snapshot::CreateSnapshots) => request_snapshots(args);
    /// Records what the nodes have reported about the file system freezes of a snapshot group.
    AdvanceFreeze(args: snapshot::AdvanceFreeze) => advance_freeze(args);
    /// Commits a snapshot group: every engine of the group has paused writes, so the snapshots may be taken.
    #[serde(rename = "go-snapshots")]
    CommitSnapshots {
        /// Group ID.
        #[serde(rename = "batch")]
        group: Uuid,
    } => commit_snapshots(*group);
    /// Fails a snapshot group that timed out or cannot be created.
    FailSnapshots(args: snapshot::FailSnapshots) => fail_snapshots(args.group, &args.reason);
    /// Marks a snapshot and its snapshot replicas for removal.
    DeleteSnapshot(args: snapshot::DeleteSnapshot) => delete_snapshot(args.snapshot, args.expect);
    /// Records the snapshot replicas that a node has deleted, created or lost.
    #[serde(rename = "copies-observed")]
    SnapshotReplicasObserved(args: snapshot::SnapshotReplicasObserved)
        => snapshot_replicas_observed(&args.node, &args.deleted, &args.created, &args.lost);
    /// Rebuilds a missing replica of a ready snapshot from another snapshot replica.
    #[serde(rename = "recopy-snapshot")]
    RebuildSnapshotReplica(args: snapshot::RebuildSnapshotReplica)
        => rebuild_snapshot_replica(args.snapshot, args.replica);
    /// Deletes a snapshot replica from a pool in which its volume no longer has a replica.
    #[serde(rename = "drop-copy")]
    DropSnapshotReplica(args: snapshot::DropSnapshotReplica)
        => drop_snapshot_replica(args.snapshot, args.replica);
    /// Clones a volume through a temporary snapshot, which is deleted when the clone is complete.
    CloneVolume(args: snapshot::CloneVolume) => clone_volume(args.group, &args.snapshot, &args.into);
    /// Fails a clone whose volume cannot be created. The temporary snapshot's data is removed, and the reason
    /// stays visible for a while.
    FailClone(args: snapshot::FailClone) => fail_clone(args.snapshot, &args.reason);
    /// Lets tenants create volumes from a snapshot, or ends that.
    ChangeSnapshotGrants(args: snapshot::ChangeGrants) => change_snapshot_grants(args), since SHARED_IMAGES;
    /// Creates a volume from a snapshot.
    RestoreSnapshot(restore: snapshot::Restore) => restore_snapshot(restore);
    /// Places the replicas of a restore again. Only a volume that has never been usable is changed.
    RetryRestore(args: snapshot::RetryRestore) => retry_restore(&args.restore, args.expect);
    /// Rolls a detached volume back to one of its snapshots.
    RollBack(rollback: snapshot::RollBack)
        => roll_back(rollback), since version_if(rollback.keep_seconds > 0, DEFAULT_TRASH);
    /// Gives a detached volume the content again that a finished rollback has overwritten.
    Reinstate(args: snapshot::Reinstate) => reinstate(args), since DEFAULT_TRASH;
    /// Undoes an unfinished rollback, which returns the volume to its previous state.
    UndoRollBack(args: snapshot::UndoRollBack) => undo_roll_back(args.volume, args.expect);
    /// Records the verification, damage or repair of a snapshot replica.
    SnapshotChecked(args: snapshot::SnapshotChecked) => snapshot_checked(args);

    /// Creates a target for a detached volume. The leader then chooses its gateway.
    CreateTarget(spec: target::StoredTargetSpec) => create_target(spec);
    /// Replaces the initiators and the nodes of a target.
    ChangeTarget(args: target::ChangeTarget) => change_target(args);
    /// Asks a target's gateway to hand it over.
    MoveTarget(args: target::MoveTarget) => move_target(args);
    /// Takes the leader's next step for a target.
    AdvanceTarget(args: target::AdvanceTarget) => advance_target(args);
    /// Starts to delete a target. Its volume is kept.
    DeleteTarget(args: target::DeleteTarget) => delete_target(args);

    /// Creates a tenant.
    CreateTenant(spec: tenant::StoredTenantSpec) => create_tenant(spec), since version_if(spec.total.is_limited(), TENANT_TOTALS);
    /// Changes a tenant's quotas and allowed pools.
    ChangeTenant(args: tenant::ChangeTenant) => change_tenant(&args.spec, args.expect), since version_if(args.spec.total.is_limited(), TENANT_TOTALS);
    /// Deletes a tenant that owns nothing, and revokes its tokens.
    DeleteTenant(args: tenant::DeleteTenant) => delete_tenant(&args.name, args.expect);

    /// Creates a volume whose replicas are filled by a client.
    StartImport(args: transfer::StartImport) => start_import(args.id, &args.new);
    /// Records that the client has sent all data of an import.
    FinishImport(args: transfer::FinishImport) => finish_import(args.id, &args.checksum, args.image_bytes);
    /// Allows a client to read a snapshot.
    StartExport(args: transfer::StartExport) => start_export(args.id, &args.snapshot, args.is_temporary);
    /// Ends a transfer, and deletes its incomplete volume or its temporary snapshot.
    EndTransfer(args: transfer::EndTransfer) => end_transfer(args.id, args.is_expired);

    /// Replaces the space that a tenant has in the pools, or in one remote.
    RecordSpace(args: usage::RecordSpace) => record_space(args), since USAGE;
    /// Adds the I/O that a pool has counted to this month.
    RecordIo(args: usage::RecordIo) => record_io(args), since USAGE;
    /// Records that the space of the tenants has not changed.
    ExtendUsage => extend_usage(), since USAGE;

    /// Creates a volume, with replicas at the locations that placement chose.
    CreateVolume(new: volume::NewVolume) => create_volume(new);
    /// Marks a detached volume and its replicas for removal.
    DeleteVolume(args: volume::DeleteVolume) => request_deletion(args);
    /// Like [`Action::DeleteVolume`], with all its snapshots. Either everything is deleted, or nothing.
    DeleteVolumeAndSnapshots(args: volume::DeleteVolumeAndSnapshots)
        => delete_volume_and_snapshots(&args.name, args.expect, args.absent, args.force.as_ref());
    /// Sets or lifts the protection of a volume against deletion and rollback.
    ProtectVolume(args: volume::ProtectVolume) => protect_volume(&args.name, args.expect, args.protected);
    /// Deletes a detached volume but keeps its snapshots. The volume can no longer be attached, and is
    /// removed with its last snapshot.
    #[serde(rename = "retire-volume")]
    DeferVolumeDeletion(args: volume::DeferVolumeDeletion) => defer_volume_deletion(&args.name, args.expect);
    /// Deletes a detached volume so that the deletion can be undone. Deleting it under its new name purges it.
    TrashVolume(args: volume::TrashVolume)
        => trash_volume(args), since version_if(args.is_expendable, DEFAULT_TRASH);
    /// Takes a volume out of the trash.
    UndeleteVolume(args: volume::NameVolume) => undelete_volume(args);
    /// Advances the clock of the trash.
    AgeTrash {
        /// The time that the leader has counted.
        seconds: u64,
    } => age_trash(*seconds);
    /// Forgets that a schedule has backed up a volume of this name.
    AcceptNoBackups {
        /// Volume name.
        name: String,
    } => accept_no_backups(name);
    /// Renames a detached volume.
    RenameVolume(args: volume::NameVolume) => rename_volume(args);
    /// Gives a detached volume and its snapshots to another tenant.
    GiveVolume(args: volume::GiveVolume) => give_volume(args), since SHARED_IMAGES;
    /// Records a volume's desired number of replicas. Other commands add and remove the replicas.
    SetReplicaCount(args: volume::SetReplicaCount) => set_replica_count(&args.name, args.expect, args.count);
    /// Starts growing a volume. The size replaces the target of a pending resize.
    ResizeVolume(args: volume::ResizeVolume)
        => resize_volume(&args.name, args.expect, args.size, &args.pools);
    /// Cancels a pending resize: the volume keeps its size.
    CancelResize(args: volume::CancelResize) => cancel_resize(&args.name, args.expect);
    /// Sets the minimum number of in-sync replicas that a volume needs to accept writes.
    #[serde(rename = "set-least-in-sync")]
    SetMinInSync(args: volume::SetMinInSync)
        => set_min_in_sync(&args.name, args.expect, args.min, args.explicit);
    /// Sets descriptive properties of a volume. An empty value removes a property.
    #[serde(rename = "describe-volume")]
    SetVolumeProperties(args: volume::SetVolumeProperties)
        => set_volume_properties(&args.name, args.expect, &args.properties);
    /// Changes a volume's class, and discards the placement settings given at its creation.
    #[serde(rename = "reclass-volume")]
    ChangeVolumeClass(args: volume::ChangeVolumeClass)
        => change_volume_class(&args.name, args.expect, &args.class);
    /// Sets a volume's I/O rate limits.
    #[serde(rename = "limit-volume")]
    SetRateLimits(args: volume::SetRateLimits) => set_rate_limits(&args.name, args.expect, args.limits);
    /// Marks a volume as initialized, because its owner reports that a workload uses it.
    #[serde(rename = "use-volume")]
    MarkInitialized(args: volume::MarkInitialized)
        => mark_initialized(args.volume, args.expect, &args.caller);
    /// Completes a resize, after every in-sync replica has reported the new size.
    GrowVolume(args: volume::GrowVolume) => grow_volume(args.volume, args.size, args.expect);
    /// Replaces the wrapped key of an encrypted volume.
    RekeyVolume(args: volume::RekeyVolume) => rekey_volume(args);

    /// Creates a webhook.
    CreateWebhook(spec: webhook::StoredWebhookSpec) => create_webhook(spec);
    /// Replaces the outbox of a webhook.
    AdvanceWebhook(args: webhook::AdvanceWebhook) => advance_webhook(args);
    /// Deletes a webhook and its undelivered message.
    DeleteWebhook {
        /// Webhook name.
        name: String,
        /// The expected revision.
        expect: Option<u64>,
    } => delete_webhook(name, *expect);
}

impl Action {
    /// The commands of [`Self::Together`], or else this one.
    pub fn parts(&self) -> &[Self] {
        match self {
            Self::Together { actions } => actions,
            _ => std::slice::from_ref(self),
        }
    }
}

impl Apply<'_> {
    /// The audit log records every command, so a note has nothing else to do.
    #[expect(clippy::unused_self, reason = "the table calls methods")]
    fn note(&self, _: &Note) -> Ready<ApplyResult> {
        ready(Ok(Outcome::Changed))
    }
}
