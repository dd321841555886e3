//! Live migration in the order of OpenNebula and CloudStack, which ask for the second device before they allow two
//! primaries. The requests are replayed.

use std::fs::File;

use anyhow::ensure;
use serde_json::{Value, json};
use stor_api::objects::NodeState;
use stor_tests::cluster::CLIENT;
use stor_tests::history::History;

use super::api::{Api, IN_USE, RD};
use super::guest::{Guest, SLOTS};
use super::{by_res, check_nothing_is_left, column, listed, with_devices};

const DISK: &str = "OpenNebula-Image-1";

fn two_primaries(value: &str) -> Value {
    json!({"override_props": {"DrbdOptions/Net/allow-two-primaries": value}})
}

#[test]
fn device_that_was_requested_early_appears_with_the_property() -> anyhow::Result<()> {
    with_devices("OpenNebula", |cluster| {
        let api = Api::mapped(cluster)?;
        let resources = format!("{RD}/{DISK}/resources");
        let ask_early = |node: &str| {
            let reply = api.send(&format!("POST {resources}/{node}/make-available"), "{}")?;
            ensure!(
                (reply.status, reply.warning()) == (200, Some(IN_USE)),
                "{reply:?}"
            );
            ensure!(api.resource(DISK, node)?.is_some() && !by_res(cluster, node, DISK).exists());
            Ok(())
        };
        let allow =
            |path: &str, value: &str| api.call(200, &format!("PUT {RD}/{DISK}{path}"), two_primaries(value));
        api.spawn("DfltRscGrp", DISK)?;
        api.call(200, &format!("POST {resources}/s1/make-available"), "{}")?;
        let mut guest = Guest::start(by_res(cluster, "s1", DISK), History::new(0, SLOTS))?;

        // A migration that is given up leaves nothing that the next one would start.
        ask_early("s2")?;
        api.call(200, &format!("POST {resources}/s2/deactivate"), "")?;

        // OpenNebula sets the property on the definition, and CloudStack on the connection.
        for (from, to, path) in [("s1", CLIENT, ""), (CLIENT, "s1", "/resource-connections/k1/s1")] {
            ask_early(to)?;
            guest.check_running()?;
            allow(path, "yes")?;
            let attached = column(&listed(cluster, "volume list")?[0]["attachments"], "node");
            ensure!(attached == [CLIENT, "s1"], "{attached:?}");
            guest = guest.migrate(by_res(cluster, to, DISK), || {
                api.wait_in_use(DISK, &[CLIENT, "s1"])
            })?;
            // The source has only just closed its device, so it may still be reported as open.
            allow(path, "no")?;
            ensure!(!by_res(cluster, from, DISK).exists());
            guest.check_running()?;
        }
        guest.stop()?;
        api.delete(&format!("{RD}/{DISK}"))?;
        check_nothing_is_left(cluster)
    })
}

#[test]
fn abandoned_request_gets_no_device_at_the_cost_of_others() -> anyhow::Result<()> {
    with_devices("OpenNebula", |cluster| {
        let api = Api::mapped(cluster)?;
        let disk = format!("{RD}/abandoned");
        let check_attached = |path: &str| {
            let reply = api.send(&format!("PUT {disk}{path}"), two_primaries("yes"))?;
            let attached = column(&listed(cluster, "volume list")?[0]["attachments"], "node");
            ensure!(
                reply.status == 200 && attached == ["s3"],
                "{attached:?} after {reply:?}"
            );
            Ok(())
        };
        cluster.storctl_line("node cordon s3")?;
        api.spawn("DfltRscGrp", "abandoned")?;
        api.call(200, &format!("POST {disk}/resources/s3/make-available"), "{}")?;
        let idle_guest = File::open(by_res(cluster, "s3", "abandoned"))?;
        api.wait_in_use("abandoned", &["s3"])?;
        let reply = api.send(&format!("POST {disk}/resources/s1/make-available"), "{}")?;
        ensure!(reply.warning() == Some(IN_USE), "{reply:?}");
        check_attached("/resource-connections/s2/s3")?;

        cluster.kill(&["s3"])?;
        cluster.wait_node("s3", NodeState::Offline)?;
        check_attached("")?;
        cluster.start_again(&["s3"])?;
        cluster.wait_node("s3", NodeState::Online)?;
        drop(idle_guest);
        api.delete(&disk)?;
        check_nothing_is_left(cluster)
    })
}
