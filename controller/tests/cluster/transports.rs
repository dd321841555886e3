//! Tests of the choice of an attachment's transport.

use stor_api::calls;
use stor_api::objects::{AttachmentSpec, NodeKind};
use stor_proto::satellite::{Hello, TransportProbe};

use crate::controllers::{cluster, node, storage, trust, until};
use crate::satellite::{Satellite, hello};
use crate::volumes::{on, spec};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_at_its_ublk_limit_uses_nbd_unless_ublk_is_requested() {
    check_choices(
        "",
        &[
            ("a", false, None, "ublk"),
            ("b", true, None, "nbd"),
            ("c", true, Some("ublk"), "ublk"),
        ],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ublk_with_a_limitation_is_used_only_if_requested_or_already_attached() {
    check_choices(
        "it cannot grow",
        &[
            ("a", false, None, "nbd"),
            ("b", false, Some("ublk"), "ublk"),
            ("b", false, None, "ublk"),
        ],
    )
    .await;
}

/// Each case has a volume, whether ublk is exhausted, and the requested and the expected transport.
async fn check_choices(ublk_limitation: &str, cases: &[(&str, bool, Option<&str>, &str)]) {
    let (_root, controllers) = cluster(1).await;
    let (client, peers) = (controllers[0].client(), vec![controllers[0].peer]);
    let _storage = storage(&controllers, 2).await;
    client
        .send(calls::create_node(&node("k1", NodeKind::Diskless)))
        .await
        .unwrap();
    let transports = [("ublk", ublk_limitation), ("nbd", "")].map(|(name, remedy)| TransportProbe {
        name: name.into(),
        available: true,
        remedy: remedy.into(),
    });
    let hello = Hello {
        transports: transports.into(),
        ..hello("k1")
    };
    let k1 = Satellite::start_as(hello, peers.clone(), trust(&client, &peers, "k1").await);
    for &(volume, is_exhausted, requested, expected) in cases {
        k1.state.lock().unwrap().ublk_exhausted = is_exhausted;
        until("the leader has the report", async || {
            let observed = controllers[0].running.cluster().observed.snapshot();
            let report = observed.node("k1");
            report.is_some_and(|report| report.ublk_exhausted == is_exhausted)
        })
        .await;
        client.send(calls::create_volume(&spec(volume))).await.unwrap();
        let request = AttachmentSpec {
            transport: requested.map(str::to_owned),
            ..on("k1")
        };
        client.send(calls::attach(volume, &request)).await.unwrap();
        let attachments = client.volume(volume).await.unwrap().attachments;
        assert_eq!(attachments[0].transport, expected, "{volume}");
    }
}
