//! Every setting has an effect, is refused or returns a warning.

use anyhow::ensure;
use serde_json::{Value, json};
use stor_api::objects::ChecksumState;
use stor_tests::cluster::{self, POOL};
use stor_tests::volume::Volume;

use super::api::{Api, RD, RG, is_diskful};
use crate::backups::{fill, refused};

const RATIO: &str = "MaxOversubscriptionRatio";
const TWO_PRIMARIES: &str = "DrbdOptions/Net/allow-two-primaries";

/// Sends a request that must succeed, either with a warning that has the given text or without any.
fn check(api: &Api<'_>, request: &str, body: &Value, warning: Option<&str>) -> anyhow::Result<()> {
    let reply = api.send(request, body)?;
    let is_expected = reply.warning().is_some() == warning.is_some()
        && reply.body.to_string().contains(warning.unwrap_or_default());
    ensure!(
        reply.status < 300 && is_expected,
        "{request} {body}: {}",
        reply.body
    );
    Ok(())
}

#[test]
fn property_gets_a_warning_wherever_it_has_no_effect() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let api = Api::admin(cluster)?;
        api.spawn("DfltRscGrp", "res1")?;
        let node = api.nodes("res1", is_diskful)?.remove(0);
        for (request, effective) in [
            ("POST /v1/controller/properties".to_owned(), &[TWO_PRIMARIES][..]),
            ("PUT /v1/nodes/s1".to_owned(), &["AutoplaceTarget"]),
            (format!("PUT /v1/nodes/s1/storage-pools/{POOL}"), &[RATIO]),
            ("PUT /v1/node-connections/s1/s2".to_owned(), &[]),
            (format!("PUT {RG}/DfltRscGrp"), &[TWO_PRIMARIES]),
            (format!("PUT {RD}/res1"), &[TWO_PRIMARIES, "StorPoolName"]),
            (
                format!("PUT {RD}/res1/volume-definitions/0"),
                &[TWO_PRIMARIES, "StorPoolName"],
            ),
            (
                format!("PUT {RD}/res1/resource-connections/s1/s2"),
                &[TWO_PRIMARIES],
            ),
            (format!("PUT {RD}/res1/resources/{node}"), &[]),
        ] {
            for (key, value) in [
                (RATIO, "1"),
                ("MaxFreeCapacityOversubscriptionRatio", "1"),
                (TWO_PRIMARIES, "yes"),
                ("AutoplaceTarget", "true"),
                ("StorPoolName", POOL),
                ("DrbdOptions/Net/protocol", "A"),
                ("Of/A/Later/Release", "1"),
                ("Aux/owner", "me"),
            ] {
                let warning = Some(key).filter(|key| !effective.contains(key) && !key.starts_with("Aux/"));
                check(&api, &request, &json!({"override_props": {key: value}}), warning)?;
            }
        }
        Ok(())
    })
}

#[test]
fn ignored_fields_and_removed_replicas_are_reported() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let api = Api::admin(cluster)?;
        api.spawn("DfltRscGrp", "res1")?;
        Volume::of(cluster, "res1").wait_in_sync()?;
        // The remedy of `linstor advise` for two replicas.
        let tie_breaker = json!({"select_filter": {"place_count": 1, "diskless_type": "DRBD_DISKLESS"}});
        api.call(501, &format!("POST {RD}/res1/autoplace"), tie_breaker)?;
        let filter = json!({"place_count": 1, "storage_pool_diskless_list": ["x"]});
        let modify = format!("PUT {RD}/res1");
        check(
            &api,
            &format!("POST {RG}"),
            &json!({"name": "one", "select_filter": filter}),
            Some("storage_pool_diskless_list"),
        )?;
        check(&api, &modify, &json!({"drbd_port": 7001}), Some("drbd_port"))?;
        check(&api, &modify, &json!({"drbd_port": 0, "name": "res1"}), None)?;
        check(
            &api,
            &modify,
            &json!({"resource_group": "one"}),
            Some("remove the replica of res1 on node"),
        )?;
        let interface = json!({"name": "fast", "address": "127.0.0.9"});
        check(
            &api,
            "POST /v1/nodes/s1/net-interfaces",
            &interface,
            Some("no effect"),
        )
    })
}

#[test]
fn checksums_of_a_resource_are_those_of_its_class() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let api = Api::admin(cluster)?;
        cluster.storctl_line("class create plain --checksums off")?;
        for (group, name, state) in [
            ("DfltRscGrp", "res1", ChecksumState::On),
            ("plain", "res2", ChecksumState::Off),
        ] {
            api.spawn(group, name)?;
            Volume::of(cluster, name).wait_checksums("has its setting", |status| status.state == state)?;
        }
        Ok(())
    })
}

#[test]
fn deleted_resource_comes_back_from_the_trash_of_its_class() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let api = Api::admin(cluster)?;
        cluster.storctl_line("class create kept --keep-deleted 1d --replicas 2")?;
        api.spawn("kept", "res1")?;
        fill(Volume::of(cluster, "res1"), 1, 1)?;
        check(
            &api,
            &format!("PUT {RD}/res1"),
            &json!({"override_props": {"Aux/owner": "me"}}),
            None,
        )?;
        refused(cluster, "volume rename res1 res2", "LINSTOR")?;
        let id = Volume::of(cluster, "res1").get()?.id;
        api.delete(&format!("{RD}/res1"))?;
        ensure!(api.get(RD)? == json!([]) && api.resources("res1")?.is_empty());
        // The name is free.
        api.spawn("DfltRscGrp", "res1")?;
        api.delete(&format!("{RD}/res1"))?;

        refused(cluster, "volume undelete res1", "the trash has 2 volumes")?;
        cluster.storctl_line(&format!("volume undelete {id}"))?;
        let definition = api.get(&format!("{RD}/res1"))?;
        ensure!(definition["props"]["Aux/owner"] == "me", "{definition}");
        ensure!(api.nodes("res1", is_diskful)?.len() == 2);
        Ok(())
    })
}
