//! The catalogue's state machine. Applying a command loads the affected rows, validates the command and
//! writes the result. Every rejection happens before the first write, so [`check`] (a dry run) can stop where
//! writing would begin.

mod accept_rollback;
mod annotation;
mod api_token;
mod attachment;
mod audit;
mod backup_job;
mod backup_request;
mod ca_rotation;
mod ceiling;
mod checksums;
mod class_change;
mod clones;
mod cordon;
mod deferred_delete;
mod engine_rollout;
mod enrollment;
mod guards;
mod inherited_damage;
mod last_backup;
mod login;
mod mirror;
mod mirror_step;
mod mirror_switch;
mod multi_attach;
mod node;
mod pool;
mod pool_errors;
mod pool_failure;
mod protection;
mod rebalance;
mod recovery;
mod remote;
mod replica;
mod replica_count;
mod resize_cancel;
mod restore_in_place;
mod revocation;
mod rollback;
mod routine;
mod schedule;
mod schedule_checks;
mod schedule_run;
mod scrub;
mod signing_key;
mod snapshot;
mod snapshot_check;
mod snapshot_freeze;
mod snapshot_replica;
mod snapshot_restore;
mod target;
mod target_gateway;
mod tenant;
mod tombstone;
mod transfer;
mod view_change;
mod volume;
mod volume_delete;
mod volume_format;
mod volume_settings;
mod webhook;

pub use recovery::is_newer_view;

use futures_util::future::BoxFuture;
use sqlx::SqliteConnection;
use stor_backup::job::Task;
use stor_replication::ids::VolumeId;

use super::command::{Action, Command};
use super::outcome::{Kind, Object, Outcome, Rejected, Reply};
use super::row::Volume;
use super::{MAX_EVENTS, sql};
use crate::db::{Arguments, Query, query};
use crate::feature_version::{NEWEST, SCHEDULE_CONTROLS};
use crate::load;

/// Applies the command of log entry `index` inside the caller's transaction. An `Err` is a database error,
/// and the caller must not commit.
pub fn apply<'a>(
    conn: &'a mut SqliteConnection,
    index: u64,
    command: &'a Command,
) -> BoxFuture<'a, Result<Reply, sqlx::Error>> {
    Box::pin(async move {
        let version = supported_version(conn).await?;
        let mut apply = Apply {
            conn,
            feature_version: version,
            index,
            at: &command.at,
            dry_run: false,
            tenant: command
                .principal
                .as_ref()
                .and_then(|principal| principal.tenant.as_deref()),
        };
        let reply = reply(apply.action(&command.action).await)?;
        if let Some(principal) = &command.principal {
            apply.audit(principal, &command.action, &reply).await?;
        }
        Ok(reply)
    })
}

/// Returns the reply that [`apply`] would give now, without writing anything. With `tenant`, only that
/// tenant's objects are visible.
pub fn check<'a>(
    conn: &'a mut SqliteConnection,
    action: &'a Action,
    tenant: Option<&'a str>,
) -> BoxFuture<'a, Result<Reply, sqlx::Error>> {
    Box::pin(async move {
        let version = supported_version(conn).await?;
        let mut apply = Apply {
            conn,
            feature_version: version,
            index: 0,
            at: "",
            dry_run: true,
            tenant,
        };
        reply(apply.action(action).await)
    })
}

/// Loads the cluster feature version. Fails if this controller does not support it.
async fn supported_version(conn: &mut SqliteConnection) -> Result<u32, sqlx::Error> {
    let version = load::feature_version(conn).await?;
    if version <= NEWEST {
        Ok(version)
    } else {
        Err(unsupported_version(version))
    }
}

/// The error for an unsupported feature version. It stops the controller, which would otherwise apply
/// commands differently from the others.
fn unsupported_version(version: u32) -> sqlx::Error {
    let message = format!(
        "the cluster uses feature version {version}, but this controller only supports up to {NEWEST}: \
         upgrade this controller"
    );
    sqlx::Error::Decode(message.into())
}

fn reply(result: ApplyResult) -> Result<Reply, sqlx::Error> {
    match result {
        Ok(outcome) => Ok(Ok(outcome)),
        Err(ApplyError::Rejected(rejected)) => Ok(Err(*rejected)),
        Err(ApplyError::Database(error)) => Err(error),
    }
}

/// The reason why a command was not applied.
enum ApplyError {
    Rejected(Box<Rejected>),
    Database(sqlx::Error),
}

impl From<Rejected> for ApplyError {
    fn from(rejected: Rejected) -> Self {
        Self::Rejected(Box::new(rejected))
    }
}

impl From<sqlx::Error> for ApplyError {
    fn from(error: sqlx::Error) -> Self {
        Self::Database(error)
    }
}

/// The rejections of a command for this object; see [`Rejected`].
impl Object {
    fn not_found(&self) -> ApplyError {
        let object = self.clone();
        Rejected::NotFound { object }.into()
    }

    fn exists(&self, difference: impl Into<String>) -> ApplyError {
        let (object, difference) = (self.clone(), difference.into());
        Rejected::Exists { object, difference }.into()
    }

    fn in_use(&self, by: impl Into<String>) -> ApplyError {
        let (object, by) = (self.clone(), by.into());
        Rejected::InUse { object, by }.into()
    }

    fn wrong_state(&self, state: impl Into<String>) -> ApplyError {
        let (object, state) = (self.clone(), state.into());
        Rejected::State { object, state }.into()
    }

    fn over_quota(&self, reason: String) -> ApplyError {
        let object = self.clone();
        Rejected::Quota { object, reason }.into()
    }
}

fn stale_placement(reason: impl Into<String>) -> ApplyError {
    let reason = reason.into();
    Rejected::PlacementStale { reason }.into()
}

type ApplyResult<T = Outcome> = Result<T, ApplyError>;

/// The severity of an event.
#[derive(Clone, Copy)]
enum Severity {
    Info,
    Warning,
}

/// The context in which one command is applied.
struct Apply<'a> {
    conn: &'a mut SqliteConnection,
    /// The cluster feature version; see [`crate::feature_version`].
    feature_version: u32,
    index: u64,
    at: &'a str,
    dry_run: bool,
    /// The tenant that issued the command, if any. Only its objects are visible.
    tenant: Option<&'a str>,
}

impl Apply<'_> {
    /// Dispatches an action. Each arm is boxed, because one future that nests all of them is slow to compile.
    fn action<'a>(&'a mut self, action: &'a Action) -> BoxFuture<'a, ApplyResult> {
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

    async fn init_cluster(&mut self, id: uuid::Uuid) -> ApplyResult {
        if load::cluster_id(self.conn).await?.is_some() {
            return Ok(Outcome::Unchanged);
        }
        if self.dry_run {
            return Ok(Outcome::Created);
        }
        self.run(sql::INSERT_CLUSTER, (id, self.at)).await?;
        let object = Object::new(Kind::Cluster, id.to_string());
        self.info("cluster-created", &object, "The cluster was created.")
            .await?;
        Ok(Outcome::Created)
    }

    async fn raise_feature_version(&mut self, to: u32) -> ApplyResult {
        if to > NEWEST {
            return Err(unsupported_version(to).into());
        }
        let id = load::cluster_id(self.conn).await?;
        let Some(id) = id.filter(|_| self.feature_version < to) else {
            return Ok(Outcome::Unchanged);
        };
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        self.run(sql::SET_FEATURE_VERSION, to).await?;
        if self.feature_version < SCHEDULE_CONTROLS && to >= SCHEDULE_CONTROLS {
            self.seed_recent_backups().await?;
        }
        // Do not report an upgrade for a newly created cluster.
        if !load::nodes(self.conn).await?.is_empty() {
            let object = Object::new(Kind::Cluster, id.to_string());
            let message = "All controllers are upgraded; the features of the new version are enabled.";
            self.info("upgrade-finished", &object, message).await?;
        }
        Ok(Outcome::Changed)
    }

    /// Rejects a command that not every controller supports yet.
    fn require_feature_version(&self, version: u32, object: &Object) -> ApplyResult<()> {
        if self.feature_version >= version {
            return Ok(());
        }
        Err(Rejected::until_upgraded(object.clone()).into())
    }

    /// Runs a statement that changes rows.
    fn run(&mut self, statement: &'static str, arguments: impl Arguments) -> BoxFuture<'_, ApplyResult<()>> {
        self.execute(query(statement, arguments))
    }

    /// The part of [`Self::run`] that is compiled only once.
    fn execute(&mut self, query: Query) -> BoxFuture<'_, ApplyResult<()>> {
        Box::pin(async move { Ok(query.execute(self.conn).await.map(drop)?) })
    }

    async fn info(&mut self, kind: &str, object: &Object, message: &str) -> ApplyResult<()> {
        self.event(Severity::Info, kind, object, message).await
    }

    async fn warn(&mut self, kind: &str, object: &Object, message: &str) -> ApplyResult<()> {
        self.event(Severity::Warning, kind, object, message).await
    }

    async fn event(
        &mut self,
        severity: Severity,
        kind: &str,
        object: &Object,
        message: &str,
    ) -> ApplyResult<()> {
        let severity_name = match severity {
            Severity::Info => "info",
            Severity::Warning => "warning",
        };
        self.run(
            sql::INSERT_EVENT,
            (
                self.at,
                severity_name,
                kind,
                format!("{}/{}", object.kind.word(), object.name),
                message,
            ),
        )
        .await?;
        self.run(sql::TRIM_EVENTS, MAX_EVENTS).await
    }

    /// Marks the desired state of a node as possibly changed.
    async fn touch(&mut self, node: &str) -> ApplyResult<()> {
        self.run(sql::TOUCH_NODE, (self.index, node)).await
    }

    async fn touch_replica_nodes(&mut self, volume: &Volume) -> ApplyResult<()> {
        for member in volume.row.replicas.values() {
            self.touch(&member.node).await?;
        }
        Ok(())
    }

    async fn require_volume(&mut self, id: VolumeId) -> ApplyResult<Volume> {
        let found = load::volume(self.conn, id).await?;
        let found = found.filter(|volume| self.can_see(volume.spec.tenant.as_deref()));
        found.ok_or_else(|| Object::new(Kind::Volume, id.to_string()).not_found())
    }
}

/// Optimistic concurrency control: rejects the command if the object's revision is not the expected one.
fn expect_revision(object: &Object, expect: Option<u64>, current: u64) -> ApplyResult<()> {
    match expect {
        Some(expected) if expected != current => Err(Rejected::Revision {
            object: object.clone(),
            expected,
            current,
        }
        .into()),
        _ => Ok(()),
    }
}
