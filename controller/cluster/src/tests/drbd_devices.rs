//! Tests of the DRBD name and the file system in the desired state, and of the commands of a switchover.

use futures_util::FutureExt as _;
use stor_api::name::linstor::{DRBD_NAME_PROPERTY, FILESYSTEM_PROPERTY};
use stor_proto::Features;
use stor_proto::satellite::Desired;
use stor_proto::satellite::from_controller::Kind;

use super::*;
use crate::cluster::{ChangeQueue, DesiredChanges};
use crate::security::attach_tokens::Issuer;
use crate::session::desired_updates::{DesiredUpdates, Update};

fn shared(node: &str, epoch: u64) -> Action {
    Action::Attach(Attach {
        shared: true,
        ..attach(1, node, epoch)
    })
}

fn set(name: &str, filesystem: &str) -> Action {
    let properties = [(DRBD_NAME_PROPERTY, name), (FILESYSTEM_PROPERTY, filesystem)];
    Action::SetVolumeProperties(SetVolumeProperties {
        name: "v1".into(),
        expect: None,
        properties: properties.map(|(key, value)| (key.into(), value.into())).into(),
    })
}

fn sent(update: Update) -> Desired {
    let Update::Send(message) = update else {
        panic!("{update:?}");
    };
    match *message {
        Kind::Desired(whole) => whole,
        Kind::DesiredDelta(delta) => delta.changed.unwrap(),
        other => panic!("{other:?}"),
    }
}

fn device(desired: &Desired) -> [&str; 2] {
    [&desired.engines[0].drbd_name, &desired.engines[0].filesystem]
}

#[tokio::test]
async fn valid_device_properties_reach_the_attached_nodes() {
    let mut c = with_volume().await;
    c.run(shared("k1", 0)).await.unwrap();
    c.run(shared("s1", 1)).await.unwrap();
    let (signer, _) = stor_attach_token::Signer::generate().unwrap();
    let mut sessions = ["k1", "s1"].map(|node| {
        (
            (node, Issuer::new(&signer, node)),
            DesiredUpdates::new(Features::SUPPORTED, false),
        )
    });
    for (name, filesystem, expected) in [
        ("", "", ["", ""]),
        ("V1", "xfs", ["V1", "xfs"]),
        ("V1", "zfs", ["V1", ""]),
        ("v2", "xfs", ["", ""]),
    ] {
        c.run(set(name, filesystem)).await.unwrap();
        for (session, updates) in &mut sessions {
            let queue = ChangeQueue::default();
            queue.add(DesiredChanges::unmarked(id(1)));
            assert!(queue.wait_for(DesiredChanges::is_due).now_or_never().is_some());
            let desired = sent(updates.next(&mut c.conn, *session, queue.take()).await.unwrap());
            assert_eq!(device(&desired), expected);
            // A higher revision would make the next whole state look stale.
            assert_eq!(desired.revision, c.desired(session.0).await);
        }
    }
}

#[tokio::test]
async fn offline_resync_has_no_drbd_name() {
    let mut c = with_volume().await;
    c.run(set("V1", "xfs")).await.unwrap();
    let resync = Attach {
        purpose: Purpose::Maintenance,
        transport: "none".into(),
        ..attach(1, "s1", 0)
    };
    c.run(Action::Attach(resync)).await.unwrap();
    let volumes = [c.volume("v1").await];
    let desired = crate::session::desired::desired("s1", 1, Vec::new(), &volumes, &BTreeMap::new());
    assert_eq!(device(&desired), ["", ""]);
}

/// A switchover relies on this to attach the old primary again.
#[tokio::test]
async fn shared_attach_with_an_old_epoch_adds_a_secondary_but_never_a_primary() {
    let mut c = with_volume().await;
    c.run(shared("s1", 0)).await.unwrap();
    let detach = Change::Detach {
        expect: Epoch(1),
        clean: true,
        milestone: Milestone(0),
    };
    c.run(change(1, detach, "s1")).await.unwrap();
    std::assert_matches!(c.run(shared("k1", 0)).await, Err(Rejected::View { .. }));
    c.run(shared("s1", 1)).await.unwrap();
    c.run(shared("k1", 0)).await.unwrap();
    assert!(c.volume("v1").await.secondaries.contains_key("k1"));
}
