//! Tests of scheduled scrubs.

use stor_api::calls;
use stor_catalogue::volume::{NewVolume, Placement, StoredVolumeSpec};
use stor_catalogue::{Action, Command};
use stor_replication::ids::{Lineage, VolumeId};
use uuid::Uuid;

use crate::controllers::{TEST_TIMEOUT, cluster, storage, until_within};
use crate::volumes::spec;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volume_overdue_for_a_scrub_is_scrubbed_automatically() {
    let (_root, controllers) = cluster(1).await;
    let client = controllers[0].client();
    let _satellites = storage(&controllers, 2).await;
    let pools = client.pools().await.unwrap();
    let placement = |pool: &stor_api::objects::Pool| Placement {
        node: pool.node.clone(),
        pool: pool.name.clone(),
        pool_revision: pool.revision,
        provision_limit: u64::MAX >> 1,
    };
    let old = NewVolume {
        id: VolumeId(Uuid::new_v4()),
        name: "old".into(),
        lineage: Lineage(Uuid::new_v4()),
        spec: StoredVolumeSpec {
            size: 1 << 30,
            replicas: Some(2),
            ..StoredVolumeSpec::default()
        },
        min_in_sync: 1,
        placements: pools.iter().map(placement).collect(),
        properties: [].into(),
        format: stor_catalogue::volume::VolumeFormat::default(),
        checksums: false,
    };
    // Use an old timestamp, as in the log of a cluster that has run for years.
    let command = Command {
        at: "2020-01-01T00:00:00.000Z".into(),
        principal: None,
        action: Action::CreateVolume(old),
    };
    let raft = &controllers[0].running.cluster().raft;
    raft.propose_within(command, TEST_TIMEOUT).await.unwrap().unwrap();
    client.send(calls::create_volume(&spec("young"))).await.unwrap();
    let started = async || {
        let events = client.events(0).await.unwrap().into_iter();
        let started = events.filter(|event| event.kind == "scrub-started");
        started.map(|event| event.message).collect::<Vec<_>>()
    };
    // The leader checks once per minute, and its last check may have been before the replicas were ready.
    until_within(3 * TEST_TIMEOUT, "a scrub starts", async || {
        !started().await.is_empty()
    })
    .await;
    assert_eq!(started().await, ["A scrub of volume old started as scheduled."]);
    let scrub = client.volume("old").await.unwrap().scrub.unwrap();
    assert!(scrub.scheduled, "{scrub:?}");
    for controller in controllers {
        controller.running.stop().await;
    }
}
