//! Scrubs that nobody asked for.

use stor_catalogue::command::{NewVolume, Placement, VolumeWish};
use stor_catalogue::{Action, Command};
use stor_replication::ids::{Lineage, VolumeId};
use uuid::Uuid;

use crate::controllers::{PATIENCE, cluster, storage, until_within};
use crate::volumes::spec;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_that_nobody_compared_for_long_is_scrubbed_by_itself() {
    let (_root, controllers) = cluster(1).await;
    let client = controllers[0].client();
    let _satellites = storage(&controllers, 2).await;
    let pools = client.pools().await.unwrap();
    let placement = |pool: &stor_api::objects::Pool| Placement {
        node: pool.node.clone(),
        pool: pool.name.clone(),
        pool_revision: pool.revision,
        promise_limit: u64::MAX >> 1,
    };
    let old = NewVolume {
        id: VolumeId(Uuid::new_v4()),
        name: "old".into(),
        lineage: Lineage(Uuid::new_v4()),
        wish: VolumeWish {
            size: 1 << 30,
            replicas: Some(2),
            ..VolumeWish::default()
        },
        min_in_sync: 1,
        placements: pools.iter().map(placement).collect(),
    };
    // As it is in the log of a cluster that has run for years.
    let command = Command {
        at: "2020-01-01T00:00:00.000Z".into(),
        by: None,
        action: Action::CreateVolume(old),
    };
    let raft = &controllers[0].running.cluster().raft;
    raft.propose_within(command, PATIENCE).await.unwrap().unwrap();
    client.create_volume(&spec("young")).await.unwrap();
    let began = async || {
        let events = client.events(0).await.unwrap().into_iter();
        let began = events.filter(|event| event.kind == "scrub-started");
        began.map(|event| event.message).collect::<Vec<_>>()
    };
    // The leader looks once a minute, and may have looked before the replicas were there.
    until_within(3 * PATIENCE, "a scrub begins", async || !began().await.is_empty()).await;
    assert_eq!(began().await, ["A scrub of volume old began, as it is due."]);
    let scrub = client.volume("old").await.unwrap().scrub.unwrap();
    assert!(scrub.scheduled, "{scrub:?}");
    for controller in controllers {
        controller.running.stop().await;
    }
}
