//! Read-only API calls.

use super::{Client, Error, EventStream, Filter, MAX_PAGES};
use crate::calls::{BackupRef, Method, segment};
use crate::maintenance::Rebalance;
use crate::objects::{
    Audited, Authority, Backup, BackupJob, CatalogueInfo, Check, Class, Controller, Disk, Engine,
    EngineRollout, Event, IoReport, Mirror, MirrorGroup, Mount, Node, Orphan, Page, Pool, Remote, Replica,
    Schedule, Snapshot, SnapshotBlocks, Status, StopCheck, Target, TargetSecrets, Tenant, Token, Tombstone,
    Volume, Webhook,
};

impl Client {
    /// A summary of the cluster's status.
    pub async fn status(&self) -> Result<Status, Error> {
        self.get("/api/v1/status").await
    }

    /// The moves that would balance the pools, and whether a rebalance is running.
    pub async fn rebalance(&self) -> Result<Rebalance, Error> {
        self.get("/api/v1/rebalance").await
    }

    /// The name and the role of the caller.
    pub async fn identity(&self) -> Result<crate::objects::Identity, Error> {
        self.get("/api/v1/own-token").await
    }

    /// Information about the leader's catalogue.
    pub async fn catalogue(&self) -> Result<CatalogueInfo, Error> {
        self.get("/api/v1/catalogue").await
    }

    /// The cluster's CA and the progress of a CA rotation.
    pub async fn authority(&self) -> Result<Authority, Error> {
        self.get("/api/v1/authority").await
    }

    /// Inconsistencies between the catalogue and the data on the nodes.
    pub async fn differences(&self) -> Result<Vec<Check>, Error> {
        self.list("/api/v1/differences", &Filter::default()).await
    }

    /// All controllers.
    pub async fn controllers(&self) -> Result<Vec<Controller>, Error> {
        self.list("/api/v1/controllers", &Filter::default()).await
    }

    /// All tenants with their quotas and usage.
    pub async fn tenants(&self) -> Result<Vec<Tenant>, Error> {
        self.list("/api/v1/tenants", &Filter::default()).await
    }

    /// One tenant.
    pub async fn tenant(&self, name: &str) -> Result<Tenant, Error> {
        self.get(&format!("/api/v1/tenants/{}", segment(name))).await
    }

    /// All webhooks, without their secrets.
    pub async fn webhooks(&self) -> Result<Vec<Webhook>, Error> {
        self.list("/api/v1/webhooks", &Filter::default()).await
    }

    /// All API tokens, without their secrets.
    pub async fn tokens(&self) -> Result<Vec<Token>, Error> {
        self.list("/api/v1/tokens", &Filter::default()).await
    }

    /// The audit log, oldest entry first.
    pub async fn audit(&self) -> Result<Vec<Audited>, Error> {
        self.list("/api/v1/audit", &Filter::default()).await
    }

    /// All nodes.
    pub async fn nodes(&self) -> Result<Vec<Node>, Error> {
        self.list("/api/v1/nodes", &Filter::default()).await
    }

    /// One node.
    pub async fn node(&self, name: &str) -> Result<Node, Error> {
        self.get(&format!("/api/v1/nodes/{}", segment(name))).await
    }

    /// Block devices, of one node or all.
    pub async fn disks(&self, filter: &Filter) -> Result<Vec<Disk>, Error> {
        self.list("/api/v1/disks", filter).await
    }

    /// File systems that could hold pools, of one node or all.
    pub async fn mounts(&self, filter: &Filter) -> Result<Vec<Mount>, Error> {
        self.list("/api/v1/mounts", filter).await
    }

    /// Orphaned data in the pools of one node or all nodes.
    pub async fn orphans(&self, filter: &Filter) -> Result<Vec<Orphan>, Error> {
        self.list("/api/v1/orphans", filter).await
    }

    /// Pools: one entry for each pool on each node.
    pub async fn pools(&self) -> Result<Vec<Pool>, Error> {
        self.list("/api/v1/pools", &Filter::default()).await
    }

    /// One pool on one node.
    pub async fn pool(&self, name: &str, node: &str) -> Result<Pool, Error> {
        self.get(&format!(
            "/api/v1/pools/{}/nodes/{}",
            segment(name),
            segment(node)
        ))
        .await
    }

    /// All classes.
    pub async fn classes(&self) -> Result<Vec<Class>, Error> {
        self.list("/api/v1/classes", &Filter::default()).await
    }

    /// One class.
    pub async fn class(&self, name: &str) -> Result<Class, Error> {
        self.get(&format!("/api/v1/classes/{}", segment(name))).await
    }

    /// All volumes, or the volumes with a replica or attachment on one node.
    pub async fn volumes(&self, filter: &Filter) -> Result<Vec<Volume>, Error> {
        self.list("/api/v1/volumes", filter).await
    }

    /// One volume with its replicas and attachments.
    pub async fn volume(&self, name: &str) -> Result<Volume, Error> {
        self.get(&format!("/api/v1/volumes/{}", segment(name))).await
    }

    /// Current and recent I/O of one volume or all. Lists the `limit` busiest volumes and nodes; `limit` is
    /// from 1 to 1000.
    pub async fn io(&self, volume: Option<&str>, limit: u32) -> Result<IoReport, Error> {
        let volume = volume.map_or(String::new(), |name| format!("&volume={}", segment(name)));
        self.get(&format!("/api/v1/io?limit={limit}{volume}")).await
    }

    /// Replicas of all volumes, one volume or one node.
    pub async fn replicas(&self, filter: &Filter) -> Result<Vec<Replica>, Error> {
        self.list("/api/v1/replicas", filter).await
    }

    /// Snapshots, of one volume or all.
    pub async fn snapshots(&self, filter: &Filter) -> Result<Vec<Snapshot>, Error> {
        self.list("/api/v1/snapshots", filter).await
    }

    /// One snapshot.
    pub async fn snapshot(&self, volume: &str, name: &str) -> Result<Snapshot, Error> {
        self.get(&format!("/api/v1/{}", snapshot_path(volume, name)))
            .await
    }

    /// The allocated extents of a snapshot, starting at offset `from`. With `since`, the extents that differ
    /// from that snapshot. To continue, call again with the returned `next` as `from`.
    pub async fn snapshot_blocks(
        &self,
        volume: &str,
        name: &str,
        since: Option<&str>,
        from: u64,
    ) -> Result<SnapshotBlocks, Error> {
        let since = since.map_or(String::new(), |since| format!("&since={}", segment(since)));
        let path = format!(
            "/api/v1/{}/blocks?from={from}{since}",
            snapshot_path(volume, name)
        );
        self.get(&path).await
    }

    /// Replicas of deleted volumes that await removal, on one node or all nodes.
    pub async fn tombstones(&self, filter: &Filter) -> Result<Vec<Tombstone>, Error> {
        self.list("/api/v1/tombstones", filter).await
    }

    /// The metrics of the first controller that responds, in the Prometheus text format.
    pub async fn controller_metrics(&self) -> Result<String, Error> {
        self.get_text("/metrics").await
    }

    /// The metrics of the caller's volumes, in the Prometheus text format.
    pub async fn volume_metrics(&self) -> Result<String, Error> {
        self.get_text("/api/v1/metrics").await
    }

    /// Events with a sequence number above `after`, oldest first. 0 starts at the oldest retained event.
    pub async fn events(&self, after: u64) -> Result<Vec<Event>, Error> {
        let mut events: Vec<Event> = Vec::new();
        let mut after = after.to_string();
        for _ in 0..MAX_PAGES {
            let page: Page<Event> = self.get(&format!("/api/v1/events?after={after}")).await?;
            events.extend(page.items);
            match page.next {
                Some(next) if next != after => after = segment(&next),
                _ => return Ok(events),
            }
        }
        Err(Error::Endless {
            path: "/api/v1/events".to_owned(),
        })
    }

    /// Streams events with a sequence number above `after`. Fails over to another controller when the
    /// connection is lost.
    pub fn follow_events(&self, after: u64) -> EventStream {
        EventStream::new(self.clone(), after)
    }

    /// All remotes that the caller may use.
    pub async fn remotes(&self) -> Result<Vec<Remote>, Error> {
        self.list("/api/v1/remotes", &Filter::default()).await
    }

    /// One remote.
    pub async fn remote(&self, name: &str) -> Result<Remote, Error> {
        self.get(&format!("/api/v1/remotes/{}", segment(name))).await
    }

    /// All backups in a remote that match the filter's volume and tenant.
    pub async fn backups(&self, remote: &str, filter: &Filter) -> Result<Vec<Backup>, Error> {
        self.list(&backups_path(remote), filter).await
    }

    /// The backups in the trash of a remote that match the filter's volume and tenant.
    pub async fn deleted_backups(&self, remote: &str, filter: &Filter) -> Result<Vec<Backup>, Error> {
        self.list(&format!("/api/v1/remotes/{}/trash", segment(remote)), filter)
            .await
    }

    /// One page of the backups in a remote. `after` is the `next` of the previous page, or empty.
    pub async fn backups_page(&self, remote: &str, after: &str) -> Result<Page<Backup>, Error> {
        self.get(&format!("{}?after={}", backups_path(remote), segment(after)))
            .await
    }

    /// One backup.
    pub async fn describe_backup(&self, backup: BackupRef<'_>) -> Result<Backup, Error> {
        self.send(backup.call(Method::GET, &[]).returning()).await
    }

    /// The unfinished and the recent backup jobs that match the filter's volume, oldest first.
    pub async fn backup_jobs(&self, filter: &Filter) -> Result<Vec<BackupJob>, Error> {
        self.list("/api/v1/backup-jobs", filter).await
    }

    /// One backup job.
    pub async fn backup_job(&self, id: &str) -> Result<BackupJob, Error> {
        self.get(&format!("/api/v1/backup-jobs/{}", segment(id))).await
    }

    /// The engines of attached volumes.
    pub async fn engines(&self, filter: &Filter) -> Result<Vec<Engine>, Error> {
        self.list("/api/v1/engines", filter).await
    }

    /// The current or last engine upgrade or rollback.
    pub async fn engine_rollout(&self) -> Result<EngineRollout, Error> {
        self.get("/api/v1/engines/rollout").await
    }

    /// Like [`Client::volumes`], but only those without a backup of data from the last `age`.
    pub async fn volumes_without_backup(
        &self,
        filter: &Filter,
        age: std::time::Duration,
    ) -> Result<Vec<Volume>, Error> {
        self.list(
            &format!("/api/v1/volumes?no_backup_within={}s", age.as_secs()),
            filter,
        )
        .await
    }

    /// Lists the volumes in the trash.
    pub async fn deleted_volumes(&self, filter: &Filter) -> Result<Vec<Volume>, Error> {
        self.list("/api/v1/trash", filter).await
    }

    /// Gets a volume in the trash by its former name, its name in the trash or its ID.
    pub async fn deleted_volume(&self, volume: &str) -> Result<Volume, Error> {
        self.get(&format!("/api/v1/trash/{}", segment(volume))).await
    }

    /// Checks whether the machine of a node or controller can be stopped without an outage.
    pub async fn ok_to_stop(&self, name: &str) -> Result<StopCheck, Error> {
        self.get(&format!("/api/v1/nodes/{}/ok-to-stop", segment(name)))
            .await
    }

    /// All snapshot schedules.
    pub async fn schedules(&self) -> Result<Vec<Schedule>, Error> {
        self.list("/api/v1/schedules", &Filter::default()).await
    }

    /// One snapshot schedule.
    pub async fn schedule(&self, name: &str) -> Result<Schedule, Error> {
        self.get(&format!("/api/v1/schedules/{}", segment(name))).await
    }

    /// All sessions.
    pub async fn sessions(&self) -> Result<Vec<crate::objects::Session>, Error> {
        self.list("/api/v1/sessions", &Filter::default()).await
    }

    /// All mirrors.
    pub async fn mirrors(&self) -> Result<Vec<Mirror>, Error> {
        self.list("/api/v1/mirrors", &Filter::default()).await
    }

    /// All mirror groups.
    pub async fn mirror_groups(&self) -> Result<Vec<MirrorGroup>, Error> {
        self.list("/api/v1/mirror-groups", &Filter::default()).await
    }

    /// One mirror.
    pub async fn mirror(&self, name: &str) -> Result<Mirror, Error> {
        self.get(&format!("/api/v1/mirrors/{}", segment(name))).await
    }

    /// All block targets.
    pub async fn targets(&self) -> Result<Vec<Target>, Error> {
        self.list("/api/v1/targets", &Filter::default()).await
    }

    /// The block targets that match a filter. An evacuated node keeps its targets until they serve elsewhere.
    pub async fn targets_matching(&self, filter: &Filter) -> Result<Vec<Target>, Error> {
        self.list("/api/v1/targets", filter).await
    }

    /// One block target.
    pub async fn target(&self, name: &str) -> Result<Target, Error> {
        self.get(&format!("/api/v1/targets/{}", segment(name))).await
    }

    /// The secrets of a target's initiators. Only administrators may read them.
    pub async fn target_secrets(&self, name: &str) -> Result<TargetSecrets, Error> {
        self.get(&format!("/api/v1/targets/{}/secrets", segment(name)))
            .await
    }
}

fn snapshot_path(volume: &str, name: &str) -> String {
    format!("snapshots/{}/{}", segment(volume), segment(name))
}

fn backups_path(remote: &str) -> String {
    format!("/api/v1/remotes/{}/backups", segment(remote))
}
