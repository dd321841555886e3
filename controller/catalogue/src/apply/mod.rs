//! Applies a command: load the rows it touches, decide, write. Every refusal comes before the first write,
//! which is also what makes [`check`] (a dry run) possible: it stops where writing would begin.

mod accept_rollback;
mod api_token;
mod attachment;
mod audit;
mod ca_rotation;
mod clones;
mod deferred_delete;
mod enrollment;
mod multi_attach;
mod node;
mod pool;
mod pool_failure;
mod rebalance;
mod recovery;
mod replica;
mod resize_cancel;
mod revocation;
mod rollback;
mod scrub;
mod signing_key;
mod snapshot;
mod snapshot_replica;
mod snapshot_restore;
mod tenant;
mod tombstone;
mod view_change;
mod volume;
mod volume_settings;

pub use recovery::is_above;

use futures_util::future::BoxFuture;
use sqlx::SqliteConnection;
use stor_replication::ids::VolumeId;

use super::command::{Action, Command};
use super::outcome::{Kind, Object, Outcome, Refused, Reply};
use super::row::Volume;
use super::{EVENTS_KEPT, sql};
use crate::feature_version::NEWEST;
use crate::load;
use crate::query::integer;

/// Applies the command of log entry `index` inside the caller's transaction. An error is one of the
/// database, and the caller must not commit.
pub fn apply<'a>(
    conn: &'a mut SqliteConnection,
    index: u64,
    command: &'a Command,
) -> BoxFuture<'a, Result<Reply, sqlx::Error>> {
    Box::pin(async move {
        let level = level(conn).await?;
        let mut apply = Apply {
            conn,
            level,
            index,
            at: &command.at,
            dry: false,
            tenant: command.by.as_ref().and_then(|by| by.tenant.as_deref()),
        };
        let reply = reply(apply.action(&command.action).await)?;
        if let Some(by) = &command.by {
            apply.audit(by, &command.action, &reply).await?;
        }
        Ok(reply)
    })
}

/// What [`apply`] would answer now, without writing anything; to `tenant`, or to somebody who may know of everything.
pub fn check<'a>(
    conn: &'a mut SqliteConnection,
    action: &'a Action,
    tenant: Option<&'a str>,
) -> BoxFuture<'a, Result<Reply, sqlx::Error>> {
    Box::pin(async move {
        let level = level(conn).await?;
        let mut apply = Apply {
            conn,
            level,
            index: 0,
            at: "",
            dry: true,
            tenant,
        };
        reply(apply.action(action).await)
    })
}

/// By which rules to apply: those that every controller knows, and this one has to.
async fn level(conn: &mut SqliteConnection) -> Result<u32, sqlx::Error> {
    let level = load::level(conn).await?;
    if level <= NEWEST {
        Ok(level)
    } else {
        Err(too_old(level))
    }
}

/// Ends the controller: it would decide otherwise than the others.
fn too_old(level: u32) -> sqlx::Error {
    let why = format!(
        "the cluster decides by rules {level}, and this version knows up to {NEWEST}: upgrade this controller"
    );
    sqlx::Error::Decode(why.into())
}

fn reply(done: Done) -> Result<Reply, sqlx::Error> {
    match done {
        Ok(outcome) => Ok(Ok(outcome)),
        Err(Stop::Refused(refused)) => Ok(Err(*refused)),
        Err(Stop::Database(error)) => Err(error),
    }
}

/// Why applying ended early.
enum Stop {
    Refused(Box<Refused>),
    Database(sqlx::Error),
}

impl From<Refused> for Stop {
    fn from(refused: Refused) -> Self {
        Self::Refused(Box::new(refused))
    }
}

impl From<sqlx::Error> for Stop {
    fn from(error: sqlx::Error) -> Self {
        Self::Database(error)
    }
}

type Done<T = Outcome> = Result<T, Stop>;

/// Weight of an event.
#[derive(Clone, Copy)]
enum Weight {
    Info,
    Warning,
}

/// One command being applied.
struct Apply<'a> {
    conn: &'a mut SqliteConnection,
    /// See [`crate::feature_version`].
    level: u32,
    index: u64,
    at: &'a str,
    dry: bool,
    /// On whose behalf: he knows of nothing else.
    tenant: Option<&'a str>,
}

impl Apply<'_> {
    /// Each arm is boxed: one future that nests all of them is slow to compile.
    fn action<'a>(&'a mut self, action: &'a Action) -> BoxFuture<'a, Done> {
        match action {
            Action::InitCluster { id } => Box::pin(self.init_cluster(*id)),
            Action::RaiseLevel { to } => Box::pin(self.raise_level(*to)),
            Action::AddSigner {
                controller,
                name,
                key,
            } => Box::pin(self.add_signer(*controller, name, *key)),
            Action::AddToken(new) => Box::pin(self.add_token(new)),
            Action::EndTokens { role, name } => Box::pin(self.end_tokens(role, name)),
            Action::Join {
                token,
                secret,
                role,
                name,
                key,
            } => Box::pin(self.join(token, secret, (role, name), key)),
            Action::RecallMember { role, name, key } => Box::pin(self.recall_member(role, name, key)),
            Action::PrepareAuthority(of) => Box::pin(self.prepare_authority(of)),
            Action::SucceedAuthority(of) => Box::pin(self.succeed_authority(of)),
            Action::DropAuthority { stays } => Box::pin(self.drop_authority(stays)),
            Action::RecallRevoked { keys } => Box::pin(self.recall_revoked(keys)),
            Action::RenewApiToken { id, authority } => Box::pin(self.renew_api_token(id, authority)),
            Action::AddApiToken(new) => Box::pin(self.add_api_token(new)),
            Action::DeleteApiToken { name, expect } => Box::pin(self.delete_api_token(name, *expect)),
            Action::CreateTenant(wish) => Box::pin(self.create_tenant(wish)),
            Action::ChangeTenant { wish, expect } => Box::pin(self.change_tenant(wish, *expect)),
            Action::DeleteTenant { name, expect } => Box::pin(self.delete_tenant(name, *expect)),
            Action::Note { .. } => Box::pin(std::future::ready(Ok(Outcome::Changed))),
            Action::RetireSigners { controller } => Box::pin(self.retire_signers(*controller)),
            Action::RegisterNode(wish) => Box::pin(self.register_node(wish)),
            Action::ChangeNode {
                name,
                expect,
                properties,
                address,
            } => Box::pin(self.change_node(name, *expect, properties, address.as_deref())),
            Action::DeleteNode { name, expect, force } => Box::pin(self.delete_node(name, *expect, *force)),
            Action::NodeSeen { name, seen } => Box::pin(self.node_seen(name, seen)),
            Action::NodeConnection { name, online } => Box::pin(self.node_connection(name, *online)),
            Action::CreatePool(wish) => Box::pin(self.create_pool(wish)),
            Action::ChangePool {
                name,
                node,
                expect,
                tags,
                overprovision_milli,
            } => Box::pin(self.change_pool(name, node, *expect, tags.as_deref(), *overprovision_milli)),
            Action::PoolsObserved { node, ready } => Box::pin(self.pools_observed(node, ready)),
            Action::DeletePool {
                name,
                node,
                expect,
                force,
                refused,
            } => Box::pin(self.delete_pool(name, node, *expect, *force, refused.as_deref())),
            Action::PoolFailure { name, node, failed } => Box::pin(self.pool_failure(name, node, *failed)),
            Action::ReplacePool { wish, expect, force } => Box::pin(self.replace_pool(wish, *expect, *force)),
            Action::CreateClass(wish) => Box::pin(self.create_class(wish)),
            Action::DeleteClass { name, expect } => Box::pin(self.delete_class(name, *expect)),
            Action::CreateVolume(new) => Box::pin(self.create_volume(new)),
            Action::DeleteVolume {
                name,
                expect,
                gone,
                force: None,
            } => Box::pin(self.delete_volume(name, *expect, *gone)),
            Action::DeleteVolume {
                name,
                expect,
                gone: _,
                force: Some(force),
            } => Box::pin(self.delete_volume_now(name, *expect, force)),
            Action::RetireVolume { name, expect } => Box::pin(self.retire_volume(name, *expect)),
            Action::CreateSnapshots { batch, snapshots } => {
                Box::pin(self.create_snapshots(*batch, snapshots))
            }
            Action::GoSnapshots { batch } => Box::pin(self.go_snapshots(*batch)),
            Action::FailSnapshots { batch, why } => Box::pin(self.fail_snapshots(*batch, why)),
            Action::DeleteSnapshot { snapshot, expect } => Box::pin(self.delete_snapshot(*snapshot, *expect)),
            Action::CopiesObserved {
                node,
                gone,
                made,
                lost,
            } => Box::pin(self.copies_observed(node, gone, made, lost)),
            Action::RecopySnapshot { snapshot, replica } => {
                Box::pin(self.recopy_snapshot(*snapshot, *replica))
            }
            Action::DropCopy { snapshot, replica } => Box::pin(self.drop_copy(*snapshot, *replica)),
            Action::CloneVolume {
                batch,
                snapshot,
                into,
            } => Box::pin(self.clone_volume(*batch, snapshot, into)),
            Action::FailClone { snapshot, why } => Box::pin(self.fail_clone(*snapshot, why)),
            Action::RestoreSnapshot(restore) => Box::pin(self.restore_snapshot(restore)),
            Action::RetryRestore { restore, expect } => Box::pin(self.retry_restore(restore, *expect)),
            Action::RollBack(back) => Box::pin(self.roll_back(back)),
            Action::UndoRollBack { volume, expect } => Box::pin(self.undo_roll_back(*volume, *expect)),
            Action::ReplicasObserved { node, ready, gone } => {
                Box::pin(self.replicas_observed(node, ready, gone))
            }
            Action::ReplicaMended {
                node,
                volume,
                replica,
                what,
                found,
            } => Box::pin(self.replica_mended(node, *volume, *replica, what, found)),
            Action::PoolMended {
                node,
                pool,
                what,
                found,
            } => Box::pin(self.pool_mended(node, pool, what, found)),
            Action::ChangeView {
                volume,
                change,
                caller,
            } => Box::pin(self.change_view(*volume, change, caller)),
            Action::Attach(attach) => Box::pin(self.attach(attach)),
            Action::Detach {
                volume,
                expect,
                force,
            } => Box::pin(self.detach(*volume, *expect, *force)),
            Action::ChangeGuest {
                volume,
                node,
                number,
                change,
            } => Box::pin(self.change_guest(*volume, node, *number, *change)),
            Action::BeginHistory(new) => Box::pin(self.begin_history(new)),
            Action::DoubtVolumes { seen } => Box::pin(self.doubt_volumes(seen)),
            Action::TrustVolumes { volumes } => Box::pin(self.trust_volumes(volumes)),
            Action::SettleHistory { history } => Box::pin(self.settle_history(*history)),
            Action::AdoptVolume(adoption) => Box::pin(self.adopt_volume(adoption)),
            Action::AcceptRollback {
                volume,
                expect,
                replica,
            } => Box::pin(self.accept_rollback(*volume, *expect, *replica)),
            Action::PlaceReplica {
                volume,
                placement,
                replaces,
            } => Box::pin(self.place_replica(*volume, placement, *replaces)),
            Action::LeaveReplica { volume, replica } => Box::pin(self.leave_replica(*volume, *replica)),
            Action::StartRebalance { max_moves } => Box::pin(self.start_rebalance(*max_moves)),
            Action::EndRebalance { finished } => Box::pin(self.end_rebalance(*finished)),
            Action::EmptyNode { name, leaving } => Box::pin(self.empty_node(name, *leaving)),
            Action::ResizeVolume {
                name,
                expect,
                size,
                pools,
            } => Box::pin(self.resize_volume(name, *expect, *size, pools)),
            Action::CancelResize { name, expect } => Box::pin(self.cancel_resize(name, *expect)),
            Action::SetLeastInSync { name, expect, least } => {
                Box::pin(self.set_least_in_sync(name, *expect, *least))
            }
            Action::DescribeVolume {
                name,
                expect,
                properties,
            } => Box::pin(self.describe_volume(name, *expect, properties)),
            Action::ReclassVolume { name, expect, class } => {
                Box::pin(self.reclass_volume(name, *expect, class))
            }
            Action::LimitVolume { name, expect, limits } => {
                Box::pin(self.limit_volume(name, *expect, *limits))
            }
            Action::UseVolume {
                volume,
                expect,
                caller,
            } => Box::pin(self.use_volume(*volume, *expect, caller)),
            Action::StartScrub {
                volume,
                scheduled,
                mend,
                prefer,
                rate,
            } => Box::pin(self.start_scrub(volume, *scheduled, *mend, prefer.as_deref(), *rate)),
            Action::EndScrub { volume, run, overdue } => Box::pin(self.end_scrub(volume, *run, *overdue)),
            Action::AcknowledgeScrub { volume } => Box::pin(self.acknowledge_scrub(volume)),
            Action::GrowVolume { volume, size, expect } => {
                Box::pin(self.grow_volume(*volume, *size, *expect))
            }
        }
    }

    async fn init_cluster(&mut self, id: uuid::Uuid) -> Done {
        if load::cluster_id(self.conn).await?.is_some() {
            return Ok(Outcome::Unchanged);
        }
        if self.dry {
            return Ok(Outcome::Created);
        }
        sqlx::query(sql::INSERT_CLUSTER)
            .bind(id.to_string())
            .bind(self.at)
            .execute(&mut *self.conn)
            .await?;
        let object = Object::new(Kind::Cluster, id.to_string());
        self.event(
            Weight::Info,
            "cluster-created",
            &object,
            "The cluster was created.",
        )
        .await?;
        Ok(Outcome::Created)
    }

    async fn raise_level(&mut self, to: u32) -> Done {
        if to > NEWEST {
            return Err(too_old(to).into());
        }
        let id = load::cluster_id(self.conn).await?;
        let Some(id) = id.filter(|_| self.level < to) else {
            return Ok(Outcome::Unchanged);
        };
        if self.dry {
            return Ok(Outcome::Changed);
        }
        sqlx::query(sql::SET_LEVEL)
            .bind(to)
            .execute(&mut *self.conn)
            .await?;
        // A cluster that has just begun was not upgraded.
        if !load::nodes(self.conn).await?.is_empty() {
            let object = Object::new(Kind::Cluster, id.to_string());
            let message = "All controllers have the new version, and decide by its rules from now on.";
            self.event(Weight::Info, "upgrade-finished", &object, message)
                .await?;
        }
        Ok(Outcome::Changed)
    }

    /// Refuses a command that not every controller supports yet.
    fn need_level(&self, level: u32, object: &Object) -> Done<()> {
        if self.level >= level {
            return Ok(());
        }
        Err(Refused::State {
            object: object.clone(),
            state: "cannot be changed in this way until every controller is upgraded".into(),
        }
        .into())
    }

    async fn event(&mut self, weight: Weight, kind: &str, object: &Object, message: &str) -> Done<()> {
        let severity = match weight {
            Weight::Info => "info",
            Weight::Warning => "warning",
        };
        sqlx::query(sql::INSERT_EVENT)
            .bind(self.at)
            .bind(severity)
            .bind(kind)
            .bind(format!("{}/{}", object.kind.word(), object.name))
            .bind(message)
            .execute(&mut *self.conn)
            .await?;
        sqlx::query(sql::TRIM_EVENTS)
            .bind(integer(EVENTS_KEPT))
            .execute(&mut *self.conn)
            .await?;
        Ok(())
    }

    /// Notes that a node may have to hold something else now.
    async fn touch(&mut self, node: &str) -> Done<()> {
        sqlx::query(sql::TOUCH_NODE)
            .bind(integer(self.index))
            .bind(node)
            .execute(&mut *self.conn)
            .await?;
        Ok(())
    }

    async fn touch_replica_nodes(&mut self, volume: &Volume) -> Done<()> {
        for member in volume.row.replicas.values() {
            self.touch(&member.node).await?;
        }
        Ok(())
    }

    async fn need_volume(&mut self, id: VolumeId) -> Done<Volume> {
        let found = load::volume(self.conn, id).await?;
        let found = found.filter(|volume| self.sees(volume.wish.tenant.as_deref()));
        Ok(found.ok_or_else(|| Refused::NoSuch {
            object: Object::new(Kind::Volume, id.to_string()),
        })?)
    }
}

/// Optimistic concurrency: refuses when the object moved on.
fn expect_revision(object: &Object, expect: Option<u64>, current: u64) -> Done<()> {
    match expect {
        Some(expected) if expected != current => Err(Refused::Revision {
            object: object.clone(),
            expected,
            current,
        }
        .into()),
        _ => Ok(()),
    }
}

/// JSON of a list or map without floats or odd keys: its serialisation can't fail.
fn json<T: serde::Serialize>(value: &T) -> Done<String> {
    serde_json::to_string(value).map_err(|error| Stop::Database(sqlx::Error::Encode(Box::new(error))))
}
