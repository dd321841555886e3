//! The disks that a request names for a pool. Each must be free, confirmed for wiping, or already the pool's.

use stor_api::objects::{self, PoolSpec};
use stor_catalogue::outcome::Kind;
use stor_catalogue::pool::{self, Device, DiskIdentity, Pool, WipeConfirmation};
use stor_catalogue::{cluster, node};
use stor_cluster::cluster::{Context, ReadView};
use stor_cluster::operations::pools::disks;
use stor_decisions::status::DiskOwners;
use stor_proto::satellite::Disk;

use crate::problem::Failure;

/// Maximum number of disks in one request. LVM itself allows more.
const MAX_DEVICES: usize = 64;

/// A disk that a request names, as its node reports it now.
#[derive(Debug)]
pub(in crate::handlers) struct Selected {
    /// The name in the request.
    path: String,
    report: Disk,
    shown: objects::Disk,
    /// It holds the pool of the request, and no other.
    pub(in crate::handlers) is_own: bool,
}

/// Returns the ID of the cluster and all pools, from which [`DiskOwners`] is made.
pub(in crate::handlers) async fn catalogue_pools(
    view: &mut ReadView,
) -> Result<(String, Vec<Pool>), Failure> {
    let cluster = cluster::cluster_id(view.rows()).await?;
    let cluster = cluster.map_or_default(|id| id.to_string());
    Ok((cluster, pool::pools(view.rows()).await?))
}

/// Returns the paths of a request in their stored order.
pub(in crate::handlers) fn sorted_paths(spec: &PoolSpec) -> Result<Vec<String>, Failure> {
    if spec.wipe && spec.devices.is_empty() {
        return Err(Failure::invalid("--wipe requires at least one disk"));
    }
    let mut paths = spec.devices.clone();
    paths.sort();
    paths.dedup();
    if paths.len() != spec.devices.len() || paths.len() > MAX_DEVICES {
        return Err(Failure::invalid(format!(
            "a pool can get at most {MAX_DEVICES} disks at a time, and each may be listed only once"
        )));
    }
    Ok(paths)
}

/// Finds the disks of a request on its node, under any of their names.
pub(in crate::handlers) async fn select(ctx: &Context, spec: &PoolSpec) -> Result<Vec<Selected>, Failure> {
    let (paths, node) = (sorted_paths(spec)?, &spec.node);
    if paths.is_empty() {
        return Ok(Vec::new());
    }
    let scan = disks::scan(ctx, node).await;
    let mut view = ctx.read_view().await?;
    if node::node(view.rows(), node).await?.is_none() {
        return Err(Failure::not_found(Kind::Node, node));
    }
    let scan = scan.ok_or_else(|| {
        let title = format!("cannot check the disks of node {node}: the node is not connected");
        Failure::conflict("offline", title).remedy("start its satellite")
    })?;
    let (cluster, pools) = catalogue_pools(&mut view).await?;
    let owners = DiskOwners {
        cluster: &cluster,
        pools: &pools,
        observed: &view.end(),
    };
    let mut selected: Vec<Selected> = Vec::new();
    for path in paths {
        let Some(report) = scan
            .disks
            .iter()
            .find(|disk| disk.path == path || disk.links.contains(&path))
        else {
            if scan.is_late {
                let title = format!("node {node} has not finished scanning its disks");
                return Err(Failure::conflict("state", title)
                    .remedy("retry; if that fails too, check the node for a hung disk"));
            }
            let path: String = path.chars().take(200).collect();
            return Err(
                Failure::part_not_found(&format!("disk {path} on node {node}")).remedy(format!(
                    "list the node's disks with `storctl disk list --node {node}`"
                )),
            );
        };
        if let Some(other) = selected.iter().find(|other| overlap(&other.report, report)) {
            let title = format!(
                "{} and {path} are the same disk, or one contains the other",
                other.path
            );
            return Err(Failure::invalid(title));
        }
        let holds = owners.pools_on(node, report);
        selected.push(Selected {
            path,
            report: report.clone(),
            shown: owners.disk(node, report),
            is_own: matches!(holds[..], [pool] if (&pool.spec.name, &pool.spec.node) == (&spec.name, node)),
        });
    }
    Ok(selected)
}

fn overlap(one: &Disk, other: &Disk) -> bool {
    one.path == other.path || one.path == other.parent || one.parent == other.path
}

impl Selected {
    /// Treats the disk as belonging to no pool, because its pool gives it up.
    pub(in crate::handlers) fn released(mut self) -> Self {
        self.shown.pool = None;
        self
    }

    /// Returns the disk for the catalogue, without permission to wipe it.
    pub(in crate::handlers) fn unchanged(&self) -> Device {
        let disk = &self.report;
        Device {
            path: self.path.clone(),
            size: disk.size_bytes,
            model: disk.model.clone(),
            serial: disk.serial.clone(),
            identity: disk.identity.as_ref().map(|identity| DiskIdentity {
                wwid: identity.wwid.clone(),
                boot_id: identity.boot_id.clone(),
                number: identity.number,
            }),
            wipe_confirmation: None,
        }
    }

    /// Returns the disk for the catalogue. Fails if it is in use, or holds data whose wipe `spec` does not confirm.
    pub(in crate::handlers) fn for_new_data(&self, spec: &PoolSpec) -> Result<Device, Failure> {
        let (disk, shown, node) = (&self.report, &self.shown, &spec.node);
        if disk.in_use.is_empty() {
            return Ok(self.unchanged());
        }
        let reject = |code| Failure::conflict(code, format!("{} on node {node} {}", self.path, shown.in_use));
        if let Some(pool) = shown.pool.as_ref().filter(|pool| pool.in_catalogue) {
            let (name, node) = (&pool.name, &pool.node);
            return Err(reject("disk-in-use").remedy(format!(
                "choose another disk; if this one is no longer needed, delete or replace that pool first: see \
                 `storctl pool describe {name} --node {node}`"
            )));
        }
        if !disk.wipeable {
            return Err(reject("disk-in-use").remedy("choose another disk, or stop using this disk first"));
        }
        if !spec.wipe {
            return Err(reject("disk-in-use")
                .remedy("choose another disk, or use --wipe to permanently erase the data on this disk"));
        }
        if disk.fingerprint.is_empty() {
            return Err(reject("disk-unknown").remedy(format!(
                "upgrade the satellite on {node}: its version cannot verify a disk's contents before wiping it"
            )));
        }
        if !spec.shown.is_empty() && !spec.shown.contains(&shown.version) {
            return Err(reject("disk-changed").remedy(format!(
                "the disk has changed since it was listed: check `storctl disk list --node {node}` and run the \
                 command again"
            )));
        }
        let wipe_confirmation = Some(WipeConfirmation {
            in_use_reason: shown.in_use.clone(),
            fingerprint: disk.fingerprint.clone(),
        });
        Ok(Device {
            wipe_confirmation,
            ..self.unchanged()
        })
    }
}

/// Names the disks for a step of a plan, and says which of them are wiped.
pub(in crate::handlers) fn describe(devices: &[Device]) -> String {
    let paths = |only_wiped: bool| {
        let named = devices
            .iter()
            .filter(|device| !only_wiped || device.wipe_confirmation.is_some());
        named
            .map(|device| device.path.as_str())
            .collect::<Vec<_>>()
            .join(", ")
    };
    match paths(true) {
        wiped if wiped.is_empty() => paths(false),
        wiped => format!("{}, erasing the data on {wiped}", paths(false)),
    }
}
