//! What the status of the cluster is made from.

use stor_api::objects::{Controller, EngineRollout, Node, Pool, Schedule, Tombstone, Volume};
use stor_catalogue::recovery::Timeline;
use stor_catalogue::snapshot::Snapshot;
use stor_catalogue::{node, pool, volume};

use super::ca_rotation::Progress;
use crate::observed::Observations;
use crate::placement::evacuation::Step;

/// The inputs of the cluster status.
#[derive(Debug)]
pub struct StatusInputs<'a> {
    /// The cluster id.
    pub cluster_id: String,
    /// All controllers.
    pub controllers: Vec<Controller>,
    /// All nodes, as API objects.
    pub nodes: &'a [Node],
    /// All pools of all nodes, as API objects.
    pub pools: &'a [Pool],
    /// The catalogue rows of all pools.
    pub pool_rows: &'a [pool::Pool],
    /// The catalogue rows of the volumes that may need attention.
    pub rows: &'a [volume::Volume],
    /// The number of other volumes. They are healthy and have no work in progress.
    pub quiet_volumes: u64,
    /// The API objects for `rows`, in the same order.
    pub volumes: &'a [Volume],
    /// Replicas that still have to be removed from their nodes.
    pub tombstones: &'a [Tombstone],
    /// The catalogue rows of the snapshots that may need attention.
    pub snapshots: &'a [Snapshot],
    /// All snapshot schedules, as API objects.
    pub schedules: &'a [Schedule],
    /// The volumes whose names have had scheduled backups, and have none now.
    pub backups_ended: &'a [String],
    /// The names whose former volume has a standby, and whose present one has none.
    pub standbys_left: &'a [stor_catalogue::protection::Succession],
    /// All targets, as API objects.
    pub targets: &'a [stor_api::objects::Target],
    /// All mirrors, as API objects.
    pub mirrors: &'a [stor_api::objects::Mirror],
    /// All mirror groups, as API objects.
    pub mirror_groups: &'a [stor_api::objects::MirrorGroup],
    /// The damaged backups, ordered by remote.
    pub damaged_backups: &'a [stor_catalogue::backup::Damage],
    /// The leader's latest attempt for each webhook, by name.
    pub webhook_deliveries: &'a [(String, stor_api::objects::WebhookDelivery)],
    /// The latest satellite reports.
    pub observed: &'a Observations,
    /// The catalogue rows of all nodes.
    pub node_rows: &'a [node::Node],
    /// The evacuation plan for replicas that must move.
    pub evacuation: &'a [Step],
    /// The catalogue's timeline.
    pub timeline: Option<Timeline>,
    /// The progress of the CA rotation.
    pub ca_rotation: Option<&'a Progress>,
    /// The current or last engine upgrade or rollback.
    pub engine_rollout: EngineRollout,
}
