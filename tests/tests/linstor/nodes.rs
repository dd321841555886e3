//! Nodes, their interfaces and pools, and the requests that move replicas between them.

use std::net::IpAddr;

use anyhow::ensure;
use serde_json::json;
use stor_tests::cluster::{self, CLIENT, POOL};
use stor_tests::history::History;
use stor_tests::volume::Volume;
use stor_tests::wait;

use super::api::{Api, IN_USE, RD, has_flag, is_diskful};
use super::guest::{Guest, SLOTS, verify};
use super::{NODES, by_res, check_nothing_is_left, column, items, with_devices};

#[test]
fn nodes_interfaces_and_pools_are_managed() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let api = Api::admin(cluster)?;
        // golinstor fails on the whole list if one address is a host name.
        cluster.storctl_line("node create named localhost --diskless")?;
        for node in items(&api.get("/v1/nodes")?) {
            for address in column(&node["net_interfaces"], "address") {
                ensure!(address.parse::<IpAddr>().is_ok(), "{node}");
            }
            ensure!(node["type"] == "SATELLITE" && node["uuid"].is_string(), "{node}");
            ensure!(
                (node["connection_status"] == "ONLINE") == (node["name"] != "named"),
                "{node}"
            );
        }
        api.delete("/v1/nodes/named")?;

        let interface = json!({"name": "default", "address": "127.0.0.4", "satellite_port": 3366, "satellite_encryption_type": "plain"});
        let body = json!({"name": "Node4", "type": "Satellite", "props": {"Aux/zone": "a"}, "net_interfaces": [interface]});
        let created = api.call(201, "POST /v1/nodes", &body)?;
        ensure!(
            items(&created)
                .iter()
                .any(|entry| entry["obj_refs"]["JoinToken"].is_string()),
            "{created}"
        );
        api.fails(500, "POST /v1/nodes", &body)?;
        let native = cluster.run(cluster.client().node("node4"))?;
        ensure!(
            native.address == "127.0.0.4" && native.properties["zone"] == "a",
            "{native:?}"
        );
        let node = api.get("/v1/nodes/node4")?;
        ensure!(
            node["name"] == "Node4" && node["connection_status"] == "OFFLINE",
            "{node}"
        );
        let shown = &node["net_interfaces"][0];
        ensure!(
            shown["satellite_port"] == 3366 && shown["satellite_encryption_type"] == "PLAIN",
            "{node}"
        );

        let interfaces = "/v1/nodes/Node4/net-interfaces";
        let second = json!({"name": "data", "address": "127.0.0.5"});
        api.call(201, &format!("POST {interfaces}"), &second)?;
        api.fails(505, &format!("POST {interfaces}"), &second)?;
        api.call(
            200,
            &format!("PUT {interfaces}/data"),
            json!({"address": "127.0.0.6"}),
        )?;
        ensure!(column(&api.get(interfaces)?, "address") == ["127.0.0.4", "127.0.0.6"]);
        api.delete(&format!("{interfaces}/data"))?;
        ensure!(column(&api.get(interfaces)?, "name") == ["default"]);
        api.delete("/v1/nodes/Node4/lost")?;
        ensure!(column(&api.get("/v1/nodes")?, "name") == NODES);

        let (pools, directory) = ("/v1/nodes/s1/storage-pools", cluster.scratch().join("second"));
        std::fs::create_dir(&directory)?;
        let props = json!({"StorDriver/StorPoolName": directory});
        let body = json!({"storage_pool_name": "Pool_2", "provider_kind": "filethin", "props": props});
        api.call(201, &format!("POST {pools}"), &body)?;
        api.fails(510, &format!("POST {pools}"), &body)?;
        let pool = api.get(&format!("{pools}/pool_2"))?;
        ensure!(
            pool["provider_kind"] == "FILE_THIN" && pool["total_capacity"].as_u64() > Some(0),
            "{pool}"
        );
        ensure!(
            pool["props"]["StorDriver/StorPoolName"] == json!(directory),
            "{pool}"
        );
        ensure!(
            pool["free_space_mgr_name"].is_string() && pool["supports_snapshots"] == true,
            "{pool}"
        );
        ensure!(column(&api.get(pools)?, "storage_pool_name") == ["DfltDisklessStorPool", "Pool_2", POOL]);
        ensure!(
            column(&api.get("/v1/storage-pool-definitions")?, "storage_pool_name").contains(&"Pool_2".into())
        );

        api.call(
            201,
            &format!("POST {RD}"),
            json!({"resource_definition": {"name": "res1"}}),
        )?;
        api.call(
            200,
            &format!("POST {RD}/res1/volume-definitions"),
            json!({"volume_definition": {"size_kib": 8192}}),
        )?;
        let resource = json!([{"resource": {"node_name": "s1", "props": {"StorPoolName": "Pool_2"}}}]);
        api.call(201, &format!("POST {RD}/res1/resources"), resource)?;
        ensure!(api.resources("res1")?[0]["volumes"][0]["storage_pool_name"] == "Pool_2");
        for path in [&format!("{pools}/Pool_2"), "/v1/nodes/s1"] {
            ensure!(
                api.send(&format!("DELETE {path}"), "")?.status == 500,
                "{path} is in use"
            );
        }
        api.delete(&format!("{RD}/res1"))?;
        api.delete(&format!("{pools}/Pool_2"))?;
        api.fails(310, &format!("GET {pools}/Pool_2"), "")
    })
}

#[test]
fn replicas_are_toggled_and_evacuated_under_load() -> anyhow::Result<()> {
    with_devices("toggle-disk and evacuate", |cluster| {
        let api = Api::admin(cluster)?;
        let filter = json!({"node_name_list": ["s1", "s2"]});
        let spawn =
            json!({"resource_definition_name": "res1", "volume_sizes": [8192], "select_filter": filter});
        api.call(201, "POST /v1/resource-groups/DfltRscGrp/spawn", spawn)?;
        let volume = Volume::of(cluster, "res1");
        let resources = format!("{RD}/res1/resources");
        let wait_diskful = |expected: &[&str]| {
            wait::until(wait::LONG, &format!("res1 is on {expected:?}"), || {
                Ok(api.nodes("res1", is_diskful)? == expected)
            })?;
            volume.wait_in_sync()
        };
        let diskless = json!([{"resource": {"node_name": "s3", "flags": ["DRBD_DISKLESS"]}}]);
        api.call(201, &format!("POST {resources}"), diskless)?;
        let resource = api.get(&format!("{resources}/s3"))?;
        ensure!(
            has_flag(&resource, "DISKLESS") && has_flag(&resource, "DRBD_DISKLESS"),
            "{resource}"
        );
        let guest = Guest::start(by_res(cluster, "s3", "res1"), History::new(0, SLOTS))?;

        api.call(
            200,
            &format!("PUT {resources}/s3/toggle-disk/diskful/{POOL}"),
            "null",
        )?;
        ensure!(api.nodes("res1", is_diskful)? == ["s1", "s2", "s3"]);
        wait_diskful(&["s1", "s2", "s3"])?;
        api.fails(IN_USE, &format!("DELETE {resources}/s3"), "")?;
        api.call(200, &format!("PUT {resources}/s3/toggle-disk/diskless"), "")?;
        ensure!(api.nodes("res1", |it| !is_diskful(it))? == ["s3"]);
        guest.check_running()?;

        api.call(200, "PUT /v1/nodes/s1/evacuate", "")?;
        ensure!(has_flag(&api.get("/v1/nodes/s1")?, "EVACUATE"));
        wait_diskful(&["s2", "s3"])?;
        let autoplace = (
            format!("POST {RD}/res1/autoplace"),
            json!({"select_filter": {"place_count": 3}}),
        );
        api.fails(996, &autoplace.0, &autoplace.1)?;
        api.call(200, "PUT /v1/nodes/s1/restore", "")?;
        ensure!(!has_flag(&api.get("/v1/nodes/s1")?, "EVACUATE"));
        api.call(201, &autoplace.0, &autoplace.1)?;
        wait_diskful(&["s1", "s2", "s3"])?;

        let history = guest.stop()?;
        api.call(200, &format!("POST {resources}/{CLIENT}/make-available"), "")?;
        verify(by_res(cluster, CLIENT, "res1"), &history)?;
        ensure!(!by_res(cluster, "s3", "res1").exists());
        api.delete(&format!("{RD}/res1"))?;
        check_nothing_is_left(cluster)
    })
}
