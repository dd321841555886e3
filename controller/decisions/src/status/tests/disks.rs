//! Tests of which pool a disk belongs to.

use stor_catalogue::pool::PoolIdentity;
use stor_proto::satellite::{Disk, DiskOwner};
use uuid::Uuid;

use super::*;

const ID: Uuid = Uuid::from_u128(1);

fn identified() -> Pool {
    let uuids = vec!["fs".to_owned()];
    Pool {
        identity: Some(PoolIdentity { id: ID, uuids }),
        ..pool_row("s1")
    }
}

fn inactive(uuid: &str, owner: Option<(Uuid, &str)>) -> Disk {
    let owner = owner.map(|(id, cluster)| DiskOwner {
        id: id.to_string(),
        pool: "sp01".into(),
        node: "s1".into(),
        cluster: cluster.into(),
    });
    Disk {
        path: "/dev/sdx".into(),
        in_use: "has a signature".into(),
        wipeable: true,
        uuids: vec![uuid.to_owned()],
        owners: owner.into_iter().collect(),
        ..Disk::default()
    }
}

/// Returns whether the disk can be wiped, and its description.
fn shown(pool: Pool, node: &str, disk: &Disk) -> (bool, String) {
    let owners = status::DiskOwners {
        cluster: "ours",
        pools: &[pool],
        observed: &Cluster::new().observations(),
    };
    let disk = owners.disk(node, disk);
    (disk.wipeable, disk.in_use)
}

#[test]
fn disk_that_the_catalogue_needs_is_not_wipeable_on_any_node() {
    let needed = (
        false,
        "holds pool sp01 of node s1, which is not active on it".to_owned(),
    );
    for node in ["s1", "s2"] {
        assert_eq!(shown(identified(), node, &inactive("fs", None)), needed);
        let tagged = inactive("pv", Some((ID, "ours")));
        assert_eq!(shown(identified(), node, &tagged), needed);
        assert_eq!(
            shown(pool_row("s1"), node, &tagged),
            needed,
            "a pool of an earlier release"
        );
    }
}

#[test]
fn disks_of_former_and_foreign_pools_are_named_and_wipeable() {
    let other = Uuid::from_u128(2);
    let (is_wipeable, text) = shown(identified(), "s1", &inactive("pv", Some((other, "ours"))));
    assert!(is_wipeable && text.ends_with("deleted or replaced"), "{text}");
    let (is_wipeable, text) = shown(pool_row("s1"), "s1", &inactive("pv", Some((other, "theirs"))));
    assert!(
        is_wipeable && text.ends_with("another cluster (theirs)"),
        "{text}"
    );
}

#[test]
fn mounted_clone_on_another_node_is_not_the_pools_disk() {
    let mounted = Disk {
        in_use: "is mounted on /".into(),
        wipeable: false,
        ..inactive("fs", None)
    };
    assert_eq!(
        shown(identified(), "s1", &mounted).1,
        "holds pool sp01 of node s1"
    );
    assert_eq!(shown(identified(), "s2", &mounted).1, "is mounted on /");
}
