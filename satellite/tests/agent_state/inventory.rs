//! Tests of the local inventory of pools and replicas.

use std::fs;
use std::path::Path;

use stor_replication::ids::ReplicaId;
use stor_satellite::agent::inventory::{Inventory, InventoryChange, InventoryError, PoolRecord};
use tempfile::TempDir;
use uuid::Uuid;

use super::volume_id;

#[test]
fn inventory_remembers_created_replicas() {
    let directory = TempDir::new().unwrap();
    let path = directory.path().join("known.json");
    let mut inventory = Inventory::load(&path).unwrap();
    let pool = PoolRecord {
        path: "/data".into(),
        id: Uuid::from_u128(3),
        thin: false,
        disks: Vec::new(),
        revision: 5,
        cache: None,
    };
    let later = PoolRecord {
        revision: 0,
        ..pool.clone()
    };
    let changes = [
        InventoryChange::Pool("sp01".to_owned(), pool),
        InventoryChange::Created(volume_id(1), ReplicaId(0)),
        InventoryChange::Created(volume_id(2), ReplicaId(1)),
    ];
    inventory.change(changes).unwrap();
    inventory
        .change([InventoryChange::Deleted(volume_id(2), ReplicaId(1))])
        .unwrap();
    let inventory = Inventory::load(&path).unwrap();
    assert!(inventory.was_created(volume_id(1), ReplicaId(0)));
    assert!(!inventory.was_created(volume_id(1), ReplicaId(1)));
    assert!(!inventory.was_created(volume_id(2), ReplicaId(1)));
    let id = inventory
        .pool("sp01", Path::new("/data"))
        .map(|inventory| inventory.id);
    assert_eq!(id, Some(Uuid::from_u128(3)));
    assert_eq!(inventory.pool("sp01", Path::new("/elsewhere")), None);
    // A new pool has the same name, so the previous pool must be released first.
    let mut inventory = inventory;
    inventory
        .change([InventoryChange::Pool("sp01".to_owned(), later)])
        .unwrap();
    assert_eq!(inventory.superseded_pool("sp01", 0), None);
    assert_eq!(inventory.superseded_pool("sp01", 5), None);
    let previous = inventory.superseded_pool("sp01", 9).unwrap();
    assert_eq!(previous.path, Path::new("/data"));
    for (content, newer) in [
        ("{", false),
        ("{\"version\":1}", false),
        ("{\"version\":3}", true),
    ] {
        fs::write(&path, content).unwrap();
        let error = Inventory::load(&path).unwrap_err();
        assert_eq!(
            matches!(error, InventoryError::Newer { .. }),
            newer,
            "{content}: {error}"
        );
        assert_eq!(
            matches!(error, InventoryError::Corrupt { .. }),
            !newer,
            "{content}: {error}"
        );
        assert_eq!(
            fs::read_to_string(&path).unwrap(),
            content,
            "the unreadable file must be preserved"
        );
    }
}
