//! Read-only API calls.

use super::{Client, Error, EventStream, Filter, MAX_PAGES, mutation};
use crate::maintenance::Rebalance;
use crate::objects::{
    Audited, Authority, CatalogueInfo, Check, Class, Controller, Disk, Event, IoReport, Mount, Node, Orphan,
    Page, Pool, Replica, Snapshot, SnapshotBlocks, Status, Tenant, Token, Tombstone, Volume,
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
        self.get(&format!("/api/v1/tenants/{}", mutation::segment(name)))
            .await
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
        self.get(&format!("/api/v1/nodes/{}", mutation::segment(name)))
            .await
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
            mutation::segment(name),
            mutation::segment(node)
        ))
        .await
    }

    /// All classes.
    pub async fn classes(&self) -> Result<Vec<Class>, Error> {
        self.list("/api/v1/classes", &Filter::default()).await
    }

    /// One class.
    pub async fn class(&self, name: &str) -> Result<Class, Error> {
        self.get(&format!("/api/v1/classes/{}", mutation::segment(name)))
            .await
    }

    /// All volumes, or the volumes with a replica or attachment on one node.
    pub async fn volumes(&self, filter: &Filter) -> Result<Vec<Volume>, Error> {
        self.list("/api/v1/volumes", filter).await
    }

    /// One volume with its replicas and attachments.
    pub async fn volume(&self, name: &str) -> Result<Volume, Error> {
        self.get(&format!("/api/v1/volumes/{}", mutation::segment(name)))
            .await
    }

    /// Current and recent I/O of one volume or all. Lists the `limit` busiest volumes and nodes; `limit` is
    /// from 1 to 1000.
    pub async fn io(&self, volume: Option<&str>, limit: u32) -> Result<IoReport, Error> {
        let volume = volume.map_or(String::new(), |name| {
            format!("&volume={}", mutation::segment(name))
        });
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
        self.get(&format!("/api/v1/{}", mutation::snapshot(volume, name)))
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
        let since = since.map_or(String::new(), |since| {
            format!("&since={}", mutation::segment(since))
        });
        let path = format!(
            "/api/v1/{}/blocks?from={from}{since}",
            mutation::snapshot(volume, name)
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
                Some(next) if next != after => after = mutation::segment(&next),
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
}
