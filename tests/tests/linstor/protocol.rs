//! The conventions of the API that clients depend on: errors, lenient input, names, properties, deletions and
//! filters. [`Api::send`] checks the format of every reply.

use anyhow::ensure;
use serde_json::{Value, json};
use stor_tests::cluster::{self, POOL};
use stor_tests::volume::Volume;

use super::api::{Api, RD, RG, is_diskful};
use super::{column, items, listed};

fn with_admin(test: impl FnOnce(&Api<'_>) -> anyhow::Result<()>) -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| test(&Api::admin(cluster)?))
}

#[test]
fn errors_have_linstors_format_and_codes() -> anyhow::Result<()> {
    with_admin(|api| {
        let version = api.get("/v1/controller/version")?;
        ensure!(version["rest_api_version"] == "1.27.0", "{version}");
        api.spawn("DfltRscGrp", "res1")?;
        // golinstor takes a 404 for a missing object, so an unsupported request must not get one.
        for request in [
            "GET /v1/no-such-thing",
            "POST /v1/remotes/s3",
            "POST /v1/nodes/ebs",
            "PUT /v1/files/%2Fetc%2Fx",
            "POST /v1/resource-definitions/res1/drbd-proxy/enable/s1/s2",
        ] {
            api.call(501, request, "{}")?;
        }
        for request in [
            "PATCH /v1/nodes",
            "DELETE /v1/view/resources",
            "POST /v1/controller/version",
        ] {
            ensure!(matches!(api.send(request, "")?.status, 405 | 501), "{request}");
        }
        for body in ["{", "not json", r#"{"name": ["rg1"]}"#] {
            api.call(400, &format!("POST {RG}"), body)?;
        }
        for (code, path) in [
            (300, "/v1/nodes/absent"),
            (310, "/v1/nodes/s1/storage-pools/absent"),
            (317, "/v1/resource-groups/absent"),
            (301, "/v1/resource-definitions/absent"),
            (301, "/v1/resource-definitions/absent/volume-definitions"),
            (301, "/v1/resource-definitions/absent/resources"),
            (302, "/v1/resource-definitions/res1/resources/k1"),
            (303, "/v1/resource-definitions/res1/volume-definitions/1"),
        ] {
            api.fails(code, &format!("GET {path}"), "")?;
        }
        let invalid = api.send(
            &format!("POST {RD}"),
            json!({"resource_definition": {"name": "a/../b"}}),
        )?;
        ensure!(matches!(invalid.error(), Some(200..300)), "{invalid:?}");
        api.fails(
            996,
            &format!("POST {RD}/res1/autoplace"),
            json!({"select_filter": {"place_count": 4}}),
        )?;
        let node = &api.nodes("res1", is_diskful)?[0];
        api.fails(
            502,
            &format!("POST {RD}/res1/resources/{node}"),
            json!({"resource": {}}),
        )?;

        // What Stor cannot do is refused, and changes nothing.
        let state = || {
            anyhow::Ok((
                api.get(&format!("{RD}?with_volume_definitions=true"))?,
                api.nodes("res1", |_| true)?,
            ))
        };
        let before = state()?;
        let spawn = |sizes: Value, filter: Value| json!({"resource_definition_name": "res2", "volume_sizes": sizes, "select_filter": filter});
        for (request, body) in [
            (
                "POST /v1/resource-definitions/res1/volume-definitions",
                json!({"volume_definition": {"size_kib": 8192}}),
            ),
            (
                "PUT /v1/resource-definitions/res1/volume-definitions/0",
                json!({"size_kib": 4096}),
            ),
            (
                "PUT /v1/resource-definitions/res1/volume-definitions/0",
                json!({"size_kib": u64::MAX}),
            ),
            (
                "POST /v1/resource-definitions/res1/snapshots",
                json!({"name": ""}),
            ),
            (
                "POST /v1/resource-groups/DfltRscGrp/spawn",
                spawn(json!([8192, 8192]), json!({})),
            ),
            (
                "POST /v1/resource-groups/DfltRscGrp/spawn",
                spawn(json!([-1]), json!({})),
            ),
            (
                "POST /v1/resource-groups/DfltRscGrp/spawn",
                spawn(json!([8192]), json!({"layer_stack": ["NVME", "STORAGE"]})),
            ),
            (
                "POST /v1/nodes/s1/storage-pools",
                json!({"storage_pool_name": "zfs1", "provider_kind": "ZFS"}),
            ),
            ("DELETE /v1/resource-groups/DfltRscGrp", json!({})),
        ] {
            ensure!(
                api.send(request, &body)?.status >= 400,
                "{request} {body} succeeded"
            );
            ensure!(state()? == before, "{request} {body} changed something");
        }
        Ok(())
    })
}

#[test]
fn input_is_lenient_and_names_ignore_case() -> anyhow::Result<()> {
    with_admin(|api| {
        let filter = json!({
            "place_count": "1", "diskless_on_remaining": null, "layer_stack": ["drbd", "Storage"],
            "storage_pool": "SP01", "node_name_list": null,
        });
        api.call(
            201,
            &format!("POST {RG}/"),
            json!({"name": "My_Group", "select_filter": filter, "unknown": [1]}),
        )?;
        api.fails(522, &format!("POST {RG}"), json!({"name": "MY_GROUP"}))?;
        ensure!(column(&api.get(RG)?, "name") == ["DfltRscGrp", "My_Group"]);

        let definition = json!({"name": "_My__Res", "resource_group_name": "my_group", "props": null});
        let created = api.call(
            201,
            &format!("POST {RD}"),
            json!({"resource_definition": definition}),
        )?;
        ensure!(
            created[0]["obj_refs"]["RscDfn"] == "_My__Res" && created[0]["ret_code"] == 20_447_233,
            "{created}"
        );
        api.call(
            200,
            &format!("POST {RD}/_my__res/volume-definitions"),
            json!({"volume_definition": {"size_kib": "8192"}}),
        )?;
        for body in [
            "",
            "null",
            r#"{"diskless_on_remaining": null, "select_filter": null}"#,
        ] {
            api.call(201, &format!("POST {RD}/_MY__RES/autoplace"), body)?;
            api.call(
                200,
                &format!("PUT {RD}/%5FMy%5f_Res/"),
                if body.len() > 4 { "{}" } else { body },
            )?;
        }
        api.fails(
            501,
            &format!("POST {RD}"),
            json!({"resource_definition": {"name": "_my__res"}}),
        )?;
        let list = api.get(&format!(
            "{RD}/?with_volume_definitions=True&cached=False&limit=0&offset=0"
        ))?;
        ensure!(
            list[0]["name"] == "_My__Res" && list[0]["resource_group_name"] == "My_Group",
            "{list}"
        );
        ensure!(list[0]["volume_definitions"][0]["size_kib"] == 8192, "{list}");
        ensure!(api.resources("_My__Res")?.len() == 1);
        ensure!(api.get("/v1/nodes/S1")?["name"] == "s1");
        api.get("/v1/physical-storage/?cached=true&limit=0&offset=0")?;

        api.call(
            201,
            &format!("POST {RD}/_my__res/snapshots"),
            json!({"name": "Snap_A"}),
        )?;
        let snapshot = api.get(&format!("{RD}/_MY__RES/snapshots/snap_a"))?;
        ensure!(
            snapshot["name"] == "Snap_A" && snapshot["resource_name"] == "_My__Res",
            "{snapshot}"
        );
        // These differ in LINSTOR, so they must not collide.
        for name in ["a_b", "a-b", "a__b", "a_b_", "all"] {
            ensure!(api.spawn("MY_group", name)?[0]["obj_refs"]["RscDfn"] == name);
        }
        ensure!(column(&api.get(RD)?, "name") == ["_My__Res", "a-b", "a__b", "a_b", "a_b_", "all"]);
        Ok(())
    })
}

#[test]
fn properties_are_kept_verbatim_and_merged() -> anyhow::Result<()> {
    with_admin(|api| {
        api.call(
            201,
            &format!("POST {RG}"),
            json!({"name": "rg1", "select_filter": {"place_count": 3}}),
        )?;
        api.call(201, &format!("POST {RG}/rg1/volume-groups"), "{}")?;
        api.spawn("rg1", "res1")?;
        api.call(
            201,
            &format!("POST {RD}"),
            json!({"resource_definition": {"name": "empty"}}),
        )?;
        let long = json!({"keys": vec!["a \"quoted\"\nline\\"; 200]}).to_string();
        for path in [
            "/v1/controller/properties",
            "/v1/nodes/s1",
            "/v1/nodes/s1/storage-pools/sp01",
            "/v1/resource-groups/rg1",
            "/v1/resource-groups/DfltRscGrp",
            "/v1/resource-groups/rg1/volume-groups/0",
            "/v1/resource-definitions/empty",
            "/v1/resource-definitions/res1",
            "/v1/resource-definitions/res1/volume-definitions/0",
            "/v1/resource-definitions/res1/resources/s1",
            "/v1/resource-definitions/res1/resources/s1/volumes/0",
            "/v1/resource-definitions/res1/resource-connections/s1/s2",
            "/v1/node-connections/s1/s2",
        ] {
            let is_controller = path.ends_with("properties");
            let (status, method) = if is_controller {
                (201, "POST")
            } else {
                (200, "PUT")
            };
            let modify = |body: Value| api.call(status, &format!("{method} {path}"), body);
            let read = || {
                let object = api.get(path)?;
                let props = if is_controller { &object } else { &object["props"] };
                anyhow::Ok(props.as_object().cloned().unwrap_or_default())
            };
            let mut expected = read()?;
            let mut check = |added: Value, removed: &[&str]| {
                expected.extend(added.as_object().cloned().unwrap_or_default());
                expected.retain(|key, _| !removed.contains(&key.as_str()));
                let found = read()?;
                ensure!(found == expected, "{path} has {found:?} instead of {expected:?}");
                Ok(())
            };
            let props = json!({
                "Aux/piraeus.io/last-applied": long, "Aux/Größe": "名前 🦀", "Aux/zone": "a", "Aux/Ns/one": "1",
                "Aux/Ns/Deep/two": "2", "Aux/Nsx": "3", "DrbdOptions/Net/max-buffers": "8000",
            });
            modify(json!({"override_props": props}))?;
            check(props, &[])?;
            modify(
                json!({"override_props": {"Aux/zone": "b"}, "delete_props": ["Aux/Größe", "Aux/absent"]}),
            )?;
            check(json!({"Aux/zone": "b"}), &["Aux/Größe"])?;
            modify(json!({"delete_namespaces": ["Aux/Ns"]}))?;
            check(json!({}), &["Aux/Ns/one", "Aux/Ns/Deep/two"])?;
        }
        api.delete("/v1/controller/properties/DrbdOptions/Net/max-buffers")?;
        ensure!(api.get("/v1/controller/properties")?["DrbdOptions/Net/max-buffers"].is_null());
        let node = api.cluster.run(api.cluster.client().node("s1"))?;
        ensure!(
            node.properties.get("zone").is_some_and(|zone| zone == "b"),
            "{node:?}"
        );

        // A new object inherits nothing from a deleted one of the same name.
        api.delete(&format!("{RD}/res1"))?;
        api.spawn("rg1", "res1")?;
        for path in ["", "/volume-definitions/0", "/resources/s1"] {
            ensure!(
                api.get(&format!("{RD}/res1{path}"))?["props"]["Aux/zone"].is_null(),
                "{path}"
            );
        }
        Ok(())
    })
}

#[test]
fn deleting_an_absent_object_is_a_warning() -> anyhow::Result<()> {
    with_admin(|api| {
        api.call(201, &format!("POST {RG}"), json!({"name": "rg1"}))?;
        api.spawn("rg1", "res1")?;
        api.call(
            201,
            &format!("POST {RD}/res1/snapshots"),
            json!({"name": "snap1"}),
        )?;
        let check_absent = |path: &str| {
            let reply = api.send(&format!("DELETE {path}"), "")?;
            ensure!(
                (reply.status, reply.warning()) == (200, Some(3000)),
                "DELETE {path}: {reply:?}"
            );
            Ok(())
        };
        check_absent("/v1/nodes/absent")?;
        check_absent("/v1/nodes/s1/net-interfaces/absent")?;
        let mut paths = vec![format!("{RD}/res1/snapshots/snap1")];
        paths.extend(
            api.nodes("res1", |_| true)?
                .iter()
                .map(|node| format!("{RD}/res1/resources/{node}")),
        );
        paths.extend([
            format!("{RD}/res1/volume-definitions/0"),
            format!("{RD}/res1"),
            format!("{RG}/rg1"),
        ]);
        for path in paths {
            api.delete(&path)?;
            check_absent(&path)?;
        }
        Ok(())
    })
}

#[test]
fn lists_show_native_objects_and_can_be_filtered() -> anyhow::Result<()> {
    with_admin(|api| {
        let cluster = api.cluster;
        cluster.storctl_line("class create gold --replicas 3")?;
        cluster.storctl_line("volume create db1 8Mi --class gold")?;
        cluster.storctl_line("snapshot create db1@nightly")?;
        cluster.storctl_line("node set s2 --property zone=b")?;
        Volume::create(cluster, "db2", 4 << 20, &["s1"])?;
        api.call(
            201,
            &format!("POST {RD}/db2/snapshots"),
            json!({"name": "weekly"}),
        )?;
        api.call(
            200,
            &format!("PUT {RD}/db2"),
            json!({"override_props": {"Aux/owner": "me"}}),
        )?;
        ensure!(api.get(&format!("{RG}/gold"))?["select_filter"]["place_count"] == 3);
        ensure!(api.get(&format!("{RD}/db1/sync-status"))?["synced_on_all"] == true);
        for (path, field, expected) in [
            (RD, "resource_group_name", &["DfltRscGrp", "gold"][..]),
            (
                "/v1/resource-definitions?resource_definitions=DB2&resource_definitions=absent",
                "name",
                &["db2"],
            ),
            ("/v1/resource-definitions?props=Aux%2Fowner", "name", &["db2"]),
            ("/v1/resource-definitions?props=Aux/owner%3Dyou", "name", &[]),
            ("/v1/resource-definitions?limit=1&offset=1", "name", &["db2"]),
            ("/v1/resource-groups?resource_groups=gold", "name", &["gold"]),
            ("/v1/nodes?nodes=s1&nodes=K1", "name", &["k1", "s1"]),
            ("/v1/nodes?props=Aux/zone=b", "name", &["s2"]),
            (
                "/v1/view/resources?resources=db1",
                "node_name",
                &["s1", "s2", "s3"],
            ),
            (
                "/v1/view/resources?nodes=s1&storage_pools=sp01",
                "name",
                &["db1", "db2"],
            ),
            ("/v1/view/resources?nodes=s2&resources=db2", "name", &[]),
            ("/v1/view/resources?storage_pools=absent", "name", &[]),
            (
                "/v1/view/storage-pools?nodes=s1",
                "storage_pool_name",
                &["DfltDisklessStorPool", POOL],
            ),
            (
                "/v1/view/storage-pools?storage_pools=sp01",
                "node_name",
                &["s1", "s2", "s3"],
            ),
            ("/v1/view/snapshots?resources=db2", "name", &["weekly"]),
            ("/v1/view/snapshots?nodes=s3", "name", &["nightly"]),
        ] {
            let found = column(&api.get(path)?, field);
            ensure!(found == expected, "{path}: {found:?}");
        }
        ensure!(column(&listed(cluster, "snapshot list db2")?, "name") == ["weekly"]);

        api.spawn("gold", "Res_1")?;
        for line in [
            "snapshot delete db1@nightly",
            "snapshot delete db2@weekly",
            "volume delete db1 db2 res.1",
            "class delete gold",
        ] {
            cluster.storctl_line(&format!("{line} --yes"))?;
        }
        for path in [RD, "/v1/view/resources", "/v1/view/snapshots"] {
            let left = api.get(path)?;
            ensure!(items(&left).is_empty(), "{path}: {left}");
        }
        ensure!(column(&api.get(RG)?, "name") == ["DfltRscGrp"]);
        Ok(())
    })
}

#[test]
fn protected_volume_is_neither_deleted_nor_rolled_back() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let api = Api::admin(cluster)?;
        api.spawn("DfltRscGrp", "res1")?;
        cluster.storctl_line("volume set res1 --protect")?;
        let refused = |request: String| {
            let before = api.get(&format!("{RD}/res1/volume-definitions"))?;
            let reply = api.send(&request, "")?;
            ensure!(
                reply.error().is_some() && reply.body.to_string().contains("--no-protect"),
                "{request}"
            );
            ensure!(api.get(&format!("{RD}/res1/volume-definitions"))? == before);
            Ok(())
        };
        refused(format!("DELETE {RD}/res1"))?;
        refused(format!("DELETE {RD}/res1/volume-definitions/0"))?;
        cluster.storctl_line("snapshot create res1@snap1")?;
        refused(format!("POST {RD}/res1/snapshot-rollback/snap1"))
    })
}
