//! The disks of nodes, and the pools that they belong to.

use prost::Message as _;
use stor_api::objects::{Disk, DiskPool};
use stor_catalogue::pool::Pool;
use stor_proto::satellite as proto;

use crate::observed::Observations;

/// What is needed to tell whose a disk is.
#[derive(Clone, Copy, Debug)]
pub struct DiskOwners<'a> {
    /// The ID of this cluster.
    pub cluster: &'a str,
    /// All pools of the catalogue.
    pub pools: &'a [Pool],
    /// The latest satellite reports.
    pub observed: &'a Observations,
}

impl<'a> DiskOwners<'a> {
    /// Returns the pools of the catalogue that have data on a disk of `node`, those of that node first.
    pub fn pools_on(&self, node: &str, disk: &proto::Disk) -> Vec<&'a Pool> {
        // A disk that nothing uses here may have come from another node, or be shared with it. One in use is this
        // node's, even if it was cloned from the same image as another node's.
        let may_be = |pool: &&Pool| pool.spec.node == node || disk.wipeable;
        let candidates = self.pools.iter().filter(may_be);
        let mut found: Vec<_> = candidates
            .filter(|pool| self.has_data(pool, node, disk))
            .collect();
        found.sort_by_key(|pool| pool.spec.node != node);
        found
    }

    fn has_data(&self, pool: &Pool, node: &str, disk: &proto::Disk) -> bool {
        let Some(identity) = &pool.identity else {
            // The pool has not been open since an earlier release, so only its tags can tell.
            let is_named = |owner: &proto::DiskOwner| {
                (&owner.pool, &owner.node) == (&pool.spec.name, &pool.spec.node) && !self.is_foreign(owner)
            };
            return pool.ready && disk.owners.iter().any(is_named) || self.is_open_on(pool, node, disk);
        };
        disk.owners
            .iter()
            .any(|owner| owner.id.parse() == Ok(identity.id))
            || disk.uuids.iter().any(|uuid| identity.uuids.contains(uuid))
            || self.is_open_on(pool, node, disk)
    }

    /// Without udev, a node does not know the UUID of a disk that is in use.
    fn is_open_on(&self, pool: &Pool, node: &str, disk: &proto::Disk) -> bool {
        let report = self.observed.node(node).and_then(|report| report.pool(pool));
        let is_in_use = !disk.in_use.is_empty() && !disk.wipeable && disk.uuids.is_empty();
        is_in_use && report.is_some_and(|report| !report.storage_failed && report.disks.contains(&disk.path))
    }

    fn is_foreign(&self, owner: &proto::DiskOwner) -> bool {
        !owner.cluster.is_empty() && owner.cluster != self.cluster
    }

    /// Builds the API object for a disk of `node`. One that the catalogue needs is not wipeable.
    pub fn disk(&self, node: &str, disk: &proto::Disk) -> Disk {
        let mut details = Disk {
            node: node.to_owned(),
            path: disk.path.clone(),
            size_bytes: disk.size_bytes,
            model: disk.model.clone(),
            serial: disk.serial.clone(),
            rotational: disk.rotational,
            in_use: disk.in_use.clone(),
            wipeable: disk.wipeable,
            version: disk_version(disk),
            kind: disk.kind.clone(),
            links: disk.links.clone(),
            pool: None,
        };
        let mut pool = DiskPool::default();
        let note = if let Some(Pool { spec, .. }) = self.pools_on(node, disk).first() {
            (pool.name, pool.node, pool.in_catalogue) = (spec.name.clone(), spec.node.clone(), true);
            details.wipeable = false;
            if disk.wipeable {
                ", which is not active on it"
            } else {
                ""
            }
            .to_owned()
        } else if let Some(owner) = disk.owners.first() {
            (pool.name, pool.node) = (owner.pool.clone(), owner.node.clone());
            pool.other_cluster = self.is_foreign(owner).then(|| owner.cluster.clone());
            match &pool.other_cluster {
                Some(cluster) => format!(" of another cluster ({cluster})"),
                None => ", which was deleted or replaced".to_owned(),
            }
        } else {
            return details;
        };
        details.in_use = format!("holds pool {} of node {}{note}", pool.name, pool.node);
        details.pool = Some(pool);
        details
    }

    /// The block devices that online nodes report, sorted by node and path.
    pub fn disks(&self, node: Option<&str>) -> Vec<Disk> {
        let mut disks: Vec<_> = self
            .observed
            .nodes()
            .filter(|(name, _)| node.is_none_or(|wanted| wanted == *name) && self.observed.online(name))
            .flat_map(|(name, report)| report.disks.iter().map(move |disk| self.disk(name, disk)))
            .collect();
        disks.sort_by(|a, b| (&a.node, &a.path).cmp(&(&b.node, &b.path)));
        disks
    }
}

/// The fingerprint of a disk as its node reports it. For an unused disk, it also covers the contents.
fn disk_version(disk: &proto::Disk) -> String {
    // udev removes and adds links while the disk stays the same.
    let disk = proto::Disk {
        links: Vec::new(),
        ..disk.clone()
    };
    let digest = blake3::hash(&disk.encode_to_vec()).to_hex();
    digest.chars().take(32).collect()
}
