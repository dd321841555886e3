//! The operations that only read, as values: one constructor for each, which returns a [`Call`].
//!
//! The HTTP client has a method of the same name for each. That of a list reads every page.

use crate::calls::{BackupRef, Call, Method, calls, get};
use crate::{maintenance, objects};

/// Filter for lists of events, volumes or replicas. A field that is `None` matches everything.
#[derive(Clone, Debug, Default)]
pub struct Filter {
    /// Only objects on this node.
    pub node: Option<String>,
    /// Only objects of this volume.
    pub volume: Option<String>,
    /// Only volumes and snapshots of this tenant.
    pub tenant: Option<String>,
}

impl Filter {
    /// Only objects on this node and of this volume, where those are given.
    pub fn new(node: Option<String>, volume: Option<String>) -> Self {
        let tenant = None;
        Self { node, volume, tenant }
    }

    /// Only objects on this node.
    pub fn node(name: &str) -> Self {
        Self {
            node: Some(name.to_owned()),
            ..Self::default()
        }
    }

    /// Only objects of this volume.
    pub fn volume(name: &str) -> Self {
        Self {
            volume: Some(name.to_owned()),
            ..Self::default()
        }
    }

    fn of(&self, segments: &[&str]) -> Call<()> {
        get(segments)
            .optional("node", self.node.as_deref())
            .optional("volume", self.volume.as_deref())
            .optional("tenant", self.tenant.as_deref())
    }
}

/// Passes every read to the macro `$define`: those of one object, and then the lists.
macro_rules! table {
    ($define:ident) => { $define! { {
        /// A summary of the cluster's status.
        status() -> objects::Status = get(&["status"]);
        /// The cluster's I/O and space during the last day.
        history() -> objects::ClusterHistory = get(&["history"]);
        /// The moves that would balance the pools, and whether a rebalance is running.
        rebalance() -> maintenance::Rebalance = get(&["rebalance"]);
        /// The name and the role of the caller.
        identity() -> objects::Identity = get(&["own-token"]);
        /// The ways to log in. This needs no token.
        login_methods() -> objects::LoginMethods = get(&["login"]);
        /// Information about the leader's catalogue.
        catalogue() -> objects::CatalogueInfo = get(&["catalogue"]);
        /// The cluster's CA and the progress of a CA rotation.
        authority() -> objects::Authority = get(&["authority"]);
        /// The settings of the OpenID provider. They are not found if there is none.
        oidc() -> serde_json::Value = get(&["oidc"]);
        /// The OpenAPI document.
        openapi() -> serde_json::Value = get(&["openapi.json"]);
        /// One tenant.
        tenant(name: &str) -> objects::Tenant = get(&["tenants", name]);
        /// What the tenants use.
        usage(query: &objects::UsageQuery) -> objects::Page<objects::Usage> = get(&["usage"])
            .optional("month", query.month.as_deref())
            .optional("tenant", query.tenant.as_deref())
            .optional("by", query.by.as_ref().map(objects::word));
        /// One node.
        node(name: &str) -> objects::Node = get(&["nodes", name]);
        /// Checks whether the machine of a node or controller can be stopped without an outage.
        ok_to_stop(name: &str) -> objects::StopCheck = get(&["nodes", name, "ok-to-stop"]);
        /// One pool on one node.
        pool(name: &str, node: &str) -> objects::Pool = get(&["pools", name, "nodes", node]);
        /// One class.
        class(name: &str) -> objects::Class = get(&["classes", name]);
        /// One volume with its replicas and attachments.
        volume(name: &str) -> objects::Volume = get(&["volumes", name]);
        /// Gets a volume in the trash by its former name, its name in the trash or its ID.
        deleted_volume(volume: &str) -> objects::Volume = get(&["trash", volume]);
        /// Current and recent I/O of one volume or all. Lists the `limit` busiest volumes and nodes; `limit` is
        /// from 1 to 1000.
        io(volume: Option<&str>, limit: u32) -> objects::IoReport =
            get(&["io"]).query("limit", &limit.to_string()).optional("volume", volume);
        /// The same for the volumes of one tenant.
        io_of_tenant(tenant: &str, limit: u32) -> objects::IoReport =
            get(&["io"]).query("limit", &limit.to_string()).query("tenant", tenant);
        /// One snapshot.
        snapshot(volume: &str, name: &str) -> objects::Snapshot = get(&["snapshots", volume, name]);
        /// The allocated extents of a snapshot, starting at offset `from`. With `since`, the extents that differ
        /// from that snapshot. To continue, call again with the returned `next` as `from`.
        snapshot_blocks(volume: &str, name: &str, since: Option<&str>, from: u64) -> objects::SnapshotBlocks =
            get(&["snapshots", volume, name, "blocks"]).query("from", &from.to_string()).optional("since", since);
        /// One remote.
        remote(name: &str) -> objects::Remote = get(&["remotes", name]);
        /// One backup.
        describe_backup(backup: BackupRef<'_>) -> objects::Backup = backup.call(Method::GET, &[]);
        /// One backup job.
        backup_job(id: &str) -> objects::BackupJob = get(&["backup-jobs", id]);
        /// The current or last engine upgrade or rollback.
        engine_rollout() -> objects::EngineRollout = get(&["engines", "rollout"]);
        /// One snapshot schedule.
        schedule(name: &str) -> objects::Schedule = get(&["schedules", name]);
        /// One mirror.
        mirror(name: &str) -> objects::Mirror = get(&["mirrors", name]);
        /// One block target.
        target(name: &str) -> objects::Target = get(&["targets", name]);
        /// The secrets of a target's initiators. Only administrators may read them.
        target_secrets(name: &str) -> objects::TargetSecrets = get(&["targets", name, "secrets"]);
        /// The annotation of one object.
        annotation(kind: &str, name: &str) -> objects::Annotation = get(&["annotations", kind, name]);
    } {
        /// Inconsistencies between the catalogue and the data on the nodes.
        differences() -> objects::Check = get(&["differences"]);
        /// All controllers.
        controllers() -> objects::Controller = get(&["controllers"]);
        /// All tenants with their quotas and usage.
        tenants() -> objects::Tenant = get(&["tenants"]);
        /// The snapshots that are granted to tenants.
        images() -> objects::Image = get(&["images"]);
        /// All webhooks, without their secrets.
        webhooks() -> objects::Webhook = get(&["webhooks"]);
        /// All API tokens, without their secrets.
        tokens() -> objects::Token = get(&["tokens"]);
        /// All sessions.
        sessions() -> objects::Session = get(&["sessions"]);
        /// The audit log, oldest entry first.
        audit() -> objects::Audited = get(&["audit"]);
        /// The retained events, oldest first.
        event_log() -> objects::Event = get(&["events"]);
        /// All nodes.
        nodes() -> objects::Node = get(&["nodes"]);
        /// Block devices, of one node or all.
        disks(filter: &Filter) -> objects::Disk = filter.of(&["disks"]);
        /// File systems that could hold pools, of one node or all.
        mounts(filter: &Filter) -> objects::Mount = filter.of(&["mounts"]);
        /// Orphaned data in the pools of one node or all nodes.
        orphans(filter: &Filter) -> objects::Orphan = filter.of(&["orphans"]);
        /// Pools: one entry for each pool on each node.
        pools() -> objects::Pool = get(&["pools"]);
        /// All classes.
        classes() -> objects::Class = get(&["classes"]);
        /// All volumes, or the volumes with a replica or attachment on one node.
        volumes(filter: &Filter) -> objects::Volume = filter.of(&["volumes"]);
        /// The volumes without a backup of data from the last `age`.
        volumes_without_backup(filter: &Filter, age: std::time::Duration) -> objects::Volume =
            filter.of(&["volumes"]).query("no_backup_within", &format!("{}s", age.as_secs()));
        /// The volumes in the trash.
        deleted_volumes(filter: &Filter) -> objects::Volume = filter.of(&["trash"]);
        /// Replicas of all volumes, one volume or one node.
        replicas(filter: &Filter) -> objects::Replica = filter.of(&["replicas"]);
        /// Replicas of deleted volumes that await removal, on one node or all nodes.
        tombstones(filter: &Filter) -> objects::Tombstone = filter.of(&["tombstones"]);
        /// Attachments of all volumes, one volume or one node.
        attachments(filter: &Filter) -> objects::Attachment = filter.of(&["attachments"]);
        /// The engines of attached volumes.
        engines(filter: &Filter) -> objects::Engine = filter.of(&["engines"]);
        /// Snapshots, of one volume or all.
        snapshots(filter: &Filter) -> objects::Snapshot = filter.of(&["snapshots"]);
        /// All remotes that the caller may use.
        remotes() -> objects::Remote = get(&["remotes"]);
        /// All backups in a remote that match the filter's volume and tenant.
        backups(remote: &str, filter: &Filter) -> objects::Backup = filter.of(&["remotes", remote, "backups"]);
        /// The backups in the trash of a remote that match the filter's volume and tenant.
        deleted_backups(remote: &str, filter: &Filter) -> objects::Backup = filter.of(&["remotes", remote, "trash"]);
        /// The unfinished and the recent backup jobs that match the filter's volume, oldest first.
        backup_jobs(filter: &Filter) -> objects::BackupJob = filter.of(&["backup-jobs"]);
        /// All snapshot schedules.
        schedules() -> objects::Schedule = get(&["schedules"]);
        /// All mirrors.
        mirrors() -> objects::Mirror = get(&["mirrors"]);
        /// All mirror groups.
        mirror_groups() -> objects::MirrorGroup = get(&["mirror-groups"]);
        /// All block targets.
        targets() -> objects::Target = get(&["targets"]);
        /// The block targets that match a filter. An evacuated node keeps its targets until they serve elsewhere.
        targets_matching(filter: &Filter) -> objects::Target = filter.of(&["targets"]);
        /// The annotations of one kind of object.
        annotations(kind: &str) -> objects::Annotation = get(&["annotations", kind]);
    } } };
}
#[cfg(feature = "client")]
pub(crate) use table;

macro_rules! constructors {
    ({ $($objects:tt)* } { $($(#[$doc:meta])* $list:ident $arguments:tt -> $item:ty = $call:expr;)* }) => {
        calls! { $($objects)* $($(#[$doc])* $list $arguments -> objects::Page<$item> = $call;)* }
    };
}
table!(constructors);

/// The last `limit` events of an object such as `volume/db1`, or else of the cluster, newest first.
pub fn recent_events(object: Option<&str>, limit: usize) -> Call<objects::Page<objects::Event>> {
    event_log().newest_first().limit(limit).optional("object", object)
}
