//! The pools on disks that are not in use, according to their LVM tags. They may belong to any node or cluster.

use std::io::ErrorKind;

use super::command::Lvm;
use super::report;
use crate::pool::disk::lsblk::{Disk, LVM_SIGNATURE};
use crate::pool::subprocess::CommandError;

/// A pool, as the tags of its thin pool name it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Owner {
    /// The pool id.
    pub id: String,
    /// The pool's name.
    pub pool: String,
    /// The name of its node.
    pub node: String,
    /// The id of its cluster. It may be empty.
    pub cluster: String,
}

/// Fills in the owners of the physical volumes that could be wiped. If LVM cannot tell them, none can be wiped.
pub(in crate::pool) fn add(disks: &mut [Disk]) {
    let is_candidate = |disk: &&mut Disk| disk.leftover.is_some() && disk.signature == LVM_SIGNATURE;
    let candidates: Vec<&mut Disk> = disks.iter_mut().filter(is_candidate).collect();
    if candidates.is_empty() {
        return;
    }
    let paths: Vec<&str> = candidates.iter().map(|disk| disk.path.as_str()).collect();
    let found = match report::thin_pools_by_disk(&Lvm::default().limited_to(&paths)) {
        // Without LVM, nothing is wiped.
        Err(CommandError::Start { source, .. }) if source.kind() == ErrorKind::NotFound => return,
        found => found,
    };
    for disk in candidates {
        match &found {
            Ok(pools) => {
                let on_disk = pools.iter().filter(|(uuid, _)| disk.uuids.contains(uuid));
                disk.owners = on_disk.filter_map(|(_, pool)| owner(pool)).collect();
            }
            Err(error) => disk.exclude(format!("has an LVM signature that cannot be examined: {error}")),
        }
    }
}

fn owner(pool: &report::Lv) -> Option<Owner> {
    let tag = |key| pool.tagged(key).map(str::to_owned);
    Some(Owner {
        id: tag("stor.id")?,
        pool: tag("stor.pool")?,
        node: tag("stor.node")?,
        cluster: tag("stor.cluster").unwrap_or_default(),
    })
}
