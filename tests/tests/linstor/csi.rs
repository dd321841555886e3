//! Replay of linstor-csi 1.12 with its default scheduler, `AutoPlaceTopology`. The methods of `Driver` send the
//! requests of its LINSTOR client. golinstor's cache turns every lookup of a resource or snapshot into a request
//! for the whole view.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use stor_tests::clients::run_ok;
use stor_tests::cluster::{CLIENT, POOL};
use stor_tests::filesystem::{FileSystem, Kind};
use stor_tests::history::History;
use stor_tests::wait;

use super::api::{Api, IN_USE, RD, RG, has_flag, is_diskful, is_in_use};
use super::guest::{Guest, SLOTS};
use super::{NODES, check_nothing_is_left, column, items, with_devices};

const GROUP: &str = "sc-0b1c2d3e-4f50-5162-8374-8596a7b8c9d0";
const CLAIM: &str = "pvc-11111111-aaaa-4bbb-8ccc-000000000001";
const RESTORED: &str = "pvc-11111111-aaaa-4bbb-8ccc-000000000002";
const CLONE: &str = "pvc-11111111-aaaa-4bbb-8ccc-000000000003";
const BLOCK_CLAIM: &str = "pvc-11111111-aaaa-4bbb-8ccc-000000000004";
const SNAPSHOT: &str = "snapshot-22222222-aaaa-4bbb-8ccc-000000000001";
const SIZE_KIB: u64 = 8192;
const CACHED: &str = "cached=true&limit=0&offset=0";
const COMPLETED_BY: &str = "Aux/csi-provisioning-completed-by";
const TWO_PRIMARIES: &str = "DrbdOptions/Net/allow-two-primaries";

struct Driver<'a>(Api<'a>);

impl Driver<'_> {
    /// golinstor takes every 404 to mean that the object does not exist.
    fn find(&self, path: &str) -> anyhow::Result<Option<Value>> {
        let reply = self.0.send(&format!("GET {path}"), "")?;
        ensure!(matches!(reply.status, 200 | 404), "GET {path}: {reply:?}");
        Ok((reply.status == 200).then_some(reply.body))
    }

    fn modify(&self, name: &str, body: &Value) -> anyhow::Result<()> {
        self.0.call(200, &format!("PUT {RD}/{name}"), body).map(drop)
    }

    /// Creates an object twice, as concurrent calls of the driver do. The second must fail with `exists`.
    fn create_twice(&self, status: u16, exists: i64, path: &str, body: &Value) -> anyhow::Result<()> {
        self.0.call(status, &format!("POST {path}"), body)?;
        self.0.fails(exists, &format!("POST {path}"), body)
    }

    fn reconcile_group(&self) -> anyhow::Result<()> {
        let path = format!("{RG}/{GROUP}");
        let filter =
            json!({"place_count": 2, "storage_pool_list": [POOL], "layer_stack": ["DRBD", "STORAGE"]});
        if self.find(&path)?.is_none() {
            self.create_twice(201, 522, RG, &json!({"name": GROUP, "select_filter": {}}))?;
            self.0
                .call(200, &format!("PUT {path}"), json!({"select_filter": filter}))?;
        }
        let group = self.0.get(&path)?;
        for (field, value) in filter.as_object().into_iter().flatten() {
            ensure!(group["select_filter"][field] == *value, "{group}");
        }
        Ok(())
    }

    fn create_definition(&self, name: &str) -> anyhow::Result<()> {
        self.reconcile_group()?;
        ensure!(self.find(&format!("{RD}/{name}"))?.is_none());
        let body = json!({"resource_definition": {"name": name, "resource_group_name": GROUP}});
        self.create_twice(201, 501, RD, &body)
    }

    /// The steps that end every kind of provisioning: the size, the placement, and the mark of completion.
    fn finish(&self, name: &str, size_kib: u64, preferred: &str) -> anyhow::Result<()> {
        let (api, volume) = (&self.0, format!("{RD}/{name}/volume-definitions/0"));
        if api.get(&volume)?["size_kib"].as_u64() < Some(size_kib) {
            api.call(200, &format!("PUT {volume}"), json!({"size_kib": size_kib}))?;
        }
        let autoplace = format!("POST {RD}/{name}/autoplace");
        let requisite = column(&api.get(&format!("/v1/nodes?{CACHED}"))?, "name");
        ensure!(requisite == NODES, "{requisite:?}");
        let nodes = api.nodes(name, is_diskful)?;
        if nodes.len() < 2 && !nodes.iter().any(|node| node == preferred) {
            let one_of = |nodes: &[&str]| json!({"select_filter": {"place_count": 1, "additional_place_count": 1, "node_name_list": nodes}});
            if preferred == CLIENT {
                api.fails(996, &autoplace, one_of(&[preferred]))?;
                api.call(201, &autoplace, one_of(&NODES))?;
            } else {
                api.call(201, &autoplace, one_of(&[preferred]))?;
                ensure!(api.resource(name, preferred)?.is_some_and(|it| is_diskful(&it)));
            }
            ensure!(api.nodes(name, is_diskful)?.len() == nodes.len() + 1);
        }
        if api.nodes(name, is_diskful)?.len() < 2 {
            api.call(
                201,
                &autoplace,
                json!({"select_filter": {"node_name_list": requisite}}),
            )?;
        }
        self.modify(
            name,
            &json!({"override_props": {COMPLETED_BY: "linstor-csi/v1.12.0"}}),
        )?;

        let definition = api.get(&format!("{RD}/{name}"))?;
        ensure!(definition["resource_group_name"] == GROUP, "{definition}");
        ensure!(
            definition["props"][COMPLETED_BY].is_string() && !has_flag(&definition, "CLONING"),
            "{definition}"
        );
        let volumes = api.get(&format!("{RD}/{name}/volume-definitions"))?;
        ensure!(
            volumes[0]["volume_number"] == 0 && volumes[0]["size_kib"] == size_kib,
            "{volumes}"
        );
        let nodes = api.nodes(name, is_diskful)?;
        ensure!(nodes.len() == 2, "{name} is on {nodes:?}");
        Ok(())
    }

    fn create(&self, name: &str, file_system: Option<&str>, preferred: &str) -> anyhow::Result<()> {
        self.create_definition(name)?;
        let path = format!("{RD}/{name}/volume-definitions");
        ensure!(self.find(&format!("{path}/0"))?.is_none());
        let mut volume = json!({"volume_number": 0, "size_kib": SIZE_KIB});
        if let Some(kind) = file_system {
            volume["props"] = json!({"FileSystem/Type": kind, "FileSystem/MkfsParams": ""});
        }
        self.create_twice(200, 503, &path, &json!({"volume_definition": volume}))?;
        self.finish(name, SIZE_KIB, preferred)
    }

    fn snapshots(&self, name: &str) -> anyhow::Result<Vec<Value>> {
        let all = self.0.get(&format!("/v1/view/snapshots?{CACHED}"))?;
        Ok(items(&all)
            .iter()
            .filter(|it| it["resource_name"] == name)
            .cloned()
            .collect())
    }

    fn create_snapshot(&self, name: &str) -> anyhow::Result<()> {
        // The driver first looks for a backup of this name.
        self.find("/v1/key-value-store/csi-backup-mapping")?;
        ensure!(self.0.get("/v1/remotes")?.is_object());
        let body = json!({"snapshots": [{"name": SNAPSHOT, "resource_name": name}]});
        self.0
            .call(201, "POST /v1/actions/snapshot/multi", body)
            .map(drop)
    }

    fn restore(&self, source: &str, name: &str, size_kib: u64) -> anyhow::Result<()> {
        self.create_definition(name)?;
        let snapshot = self
            .snapshots(source)?
            .pop()
            .context("the snapshot is not listed")?;
        ensure!(
            snapshot["name"] == SNAPSHOT && has_flag(&snapshot, "SUCCESSFUL"),
            "{snapshot}"
        );
        ensure!(
            snapshot["snapshots"][0]["create_timestamp"].is_u64(),
            "{snapshot}"
        );
        ensure!(
            snapshot["volume_definitions"][0]["size_kib"] == 2 * SIZE_KIB,
            "{snapshot}"
        );
        let node = items(&snapshot["nodes"])
            .last()
            .and_then(Value::as_str)
            .context("no nodes")?;
        ensure!(self.0.get(&format!("/v1/nodes/{node}"))?["connection_status"] == "ONLINE");

        ensure!(self.0.get(&format!("{RD}/{name}/volume-definitions"))? == json!([]));
        let path = |part: &str| format!("{RD}/{source}/snapshot-restore-{part}/{SNAPSHOT}");
        self.create_twice(
            200,
            503,
            &path("volume-definition"),
            &json!({"to_resource": name}),
        )?;
        self.create_twice(
            200,
            502,
            &path("resource"),
            &json!({"to_resource": name, "nodes": [node]}),
        )?;
        let nodes = self.0.nodes(name, |_| true)?;
        ensure!(nodes == [node], "restored on {nodes:?} instead of {node}");
        self.finish(name, size_kib, node)
    }

    fn clone_volume(&self, source: &str, name: &str) -> anyhow::Result<()> {
        let status = format!("{RD}/{source}/clone/{name}");
        ensure!(self.find(&status)?.is_none());
        let body = json!({
            "name": name, "layer_list": ["DRBD", "STORAGE"], "resource_group": GROUP, "delete_props": [COMPLETED_BY],
        });
        let started = self.0.call(201, &format!("POST {RD}/{source}/clone"), body)?;
        ensure!(
            started["location"] == status && started["clone_name"] == name,
            "{started}"
        );
        wait::until(wait::LONG, "the clone is complete", || {
            Ok(self.0.get(&status)?["status"] == "COMPLETE")
        })?;
        ensure!(self.0.get(&format!("{RD}/{name}"))?["props"][COMPLETED_BY].is_null());
        self.finish(name, 2 * SIZE_KIB, "s2")
    }

    fn attach(&self, name: &str, node: &str, rwx_block: bool) -> anyhow::Result<PathBuf> {
        let others = self
            .0
            .nodes(name, |it| is_in_use(it) && it["node_name"] != node)?;
        ensure!(others.len() < 2, "in use on {others:?}");
        if rwx_block && !others.is_empty() {
            self.modify(name, &json!({"override_props": {TWO_PRIMARIES: "yes"}}))?;
        }
        self.0.call(
            200,
            &format!("POST {RD}/{name}/resources/{node}/make-available"),
            r#"{"diskful":false}"#,
        )?;
        let resource = self.0.resource(name, node)?.context("the node has no resource")?;
        let path = resource["volumes"][0]["device_path"].as_str();
        Ok(path.with_context(|| format!("no device in {resource}"))?.into())
    }

    fn detach(&self, name: &str, node: &str) -> anyhow::Result<()> {
        if self.0.nodes(name, is_in_use)?.len() == 1 {
            self.modify(name, &json!({"delete_props": [TWO_PRIMARIES]}))?;
        }
        if self
            .0
            .resource(name, node)?
            .is_some_and(|it| it["volumes"][0]["provider_kind"] == "DISKLESS")
        {
            self.0
                .delete(&format!("{RD}/{name}/resources/{node}?keep_tiebreaker=true"))?;
        }
        Ok(())
    }

    /// Attaches and mounts. The driver never formats a volume.
    fn publish(&self, name: &str, node: &str) -> anyhow::Result<FileSystem> {
        let device = self.attach(name, node, false)?;
        run_ok("blockdev", &["--setrw", &device.to_string_lossy()])?;
        FileSystem::mount_existing(Kind::Ext4, &device, self.0.cluster.scratch().join(name))
    }

    /// Checks the file of a volume that is not in use.
    fn check_file(&self, name: &str, node: &str, expected: &str) -> anyhow::Result<()> {
        let mounted = self.publish(name, node)?;
        let found = fs::read_to_string(mounted.mount_point().join("file"));
        mounted.unmount()?;
        ensure!(found? == expected, "{name} has other data");
        self.detach(name, node)
    }

    fn delete(&self, name: &str) -> anyhow::Result<()> {
        self.modify(
            name,
            &json!({"override_props": {"BalanceResourcesEnabled": "false"}}),
        )?;
        self.0.wait_in_use(name, &[])?;
        for node in [
            self.0.nodes(name, |it| !is_diskful(it))?,
            self.0.nodes(name, is_diskful)?,
        ]
        .concat()
        {
            self.0.delete(&format!("{RD}/{name}/resources/{node}"))?;
        }
        ensure!(items(&self.0.get(&format!("{RD}/{name}/volume-definitions"))?).len() == 1);
        self.0.delete(&format!("{RD}/{name}/volume-definitions/0"))?;
        self.modify(name, &json!({"delete_props": ["BalanceResourcesEnabled"]}))?;
        ensure!(self.0.get(&format!("{RD}/{name}/volume-definitions"))? == json!([]));
        ensure!(self.0.resources(name)?.is_empty());
        self.delete_definition_and_group_if_unused(name)
    }

    fn delete_definition_and_group_if_unused(&self, name: &str) -> anyhow::Result<()> {
        if self
            .snapshots(name)?
            .iter()
            .all(|snapshot| has_flag(snapshot, "DELETE"))
        {
            self.0.get(&format!("{RD}/{name}"))?;
            self.0.delete(&format!("{RD}/{name}"))?;
            if self.0.get(RD)? == json!([]) {
                self.0.delete(&format!("{RG}/{GROUP}"))?;
            } else {
                self.0.fails(501, &format!("DELETE {RG}/{GROUP}"), "")?;
            }
        }
        Ok(())
    }
}

#[test]
fn claims_are_provisioned_moved_copied_and_deleted() -> anyhow::Result<()> {
    with_devices("linstor-csi", |cluster| {
        let driver = Driver(Api::with_token(cluster, "token create csi --role operator")?);
        let api = &driver.0;
        let pools = api.get(&format!("/v1/view/storage-pools?{CACHED}"))?;
        let has_room =
            |pool: &&Value| pool["storage_pool_name"] == POOL && pool["free_capacity"].as_u64() > Some(0);
        ensure!(items(&pools).iter().filter(has_room).count() == 3, "{pools}");

        driver.create(CLAIM, Some("ext4"), "s2")?;
        let mounted = driver.publish(CLAIM, "s2")?;
        fs::write(mounted.mount_point().join("file"), "first")?;
        api.fails(
            IN_USE,
            &format!("POST {RD}/{CLAIM}/resources/{CLIENT}/make-available"),
            "null",
        )?;
        mounted.unmount()?;
        driver.detach(CLAIM, "s2")?;

        let mounted = driver.publish(CLAIM, CLIENT)?;
        let file = mounted.mount_point().join("file");
        ensure!(fs::read_to_string(&file)? == "first");
        api.call(
            200,
            &format!("PUT {RD}/{CLAIM}/volume-definitions/0"),
            json!({"size_kib": 2 * SIZE_KIB}),
        )?;
        for resource in api.resources(CLAIM)? {
            // The driver reports a volume with a score of 0 as abnormal.
            ensure!(
                resource["layer_object"]["drbd"]["promotion_score"].as_i64() > Some(0),
                "{resource}"
            );
            let storage = items(&resource["volumes"][0]["layer_data_list"])
                .last()
                .context("no layers")?;
            ensure!(
                !is_diskful(&resource) || storage["data"]["usable_size_kib"] == 2 * SIZE_KIB,
                "{resource}"
            );
        }
        driver.create_snapshot(CLAIM)?;
        fs::write(&file, "second")?;
        run_ok("sync", &["--file-system", &file.to_string_lossy()])?;
        driver.clone_volume(CLAIM, CLONE)?;
        mounted.unmount()?;
        driver.detach(CLAIM, CLIENT)?;
        driver.check_file(CLONE, "s3", "second")?;

        // A VolumeSnapshot outlives its claim.
        driver.delete(CLAIM)?;
        driver.restore(CLAIM, RESTORED, 3 * SIZE_KIB)?;
        api.delete(&format!("{RD}/{CLAIM}/snapshots/{SNAPSHOT}"))?;
        driver.delete_definition_and_group_if_unused(CLAIM)?;
        driver.check_file(RESTORED, CLIENT, "first")?;

        driver.delete(CLONE)?;
        driver.delete(RESTORED)?;
        ensure!(driver.find(&format!("{RG}/{GROUP}"))?.is_none());
        check_nothing_is_left(cluster)
    })
}

#[test]
fn snapshot_of_existing_claim_is_restored_on_one_node() -> anyhow::Result<()> {
    with_devices("linstor-csi", |cluster| {
        let driver = Driver(Api::mapped(cluster)?);
        driver.create(CLAIM, Some("ext4"), CLIENT)?;
        let mounted = driver.publish(CLAIM, CLIENT)?;
        fs::write(mounted.mount_point().join("file"), "first")?;
        mounted.unmount()?;
        driver.finish(CLAIM, 2 * SIZE_KIB, CLIENT)?;
        driver.create_snapshot(CLAIM)?;
        driver.restore(CLAIM, RESTORED, 2 * SIZE_KIB)?;
        driver.check_file(RESTORED, "s1", "first")?;
        driver.0.delete(&format!("{RD}/{CLAIM}/snapshots/{SNAPSHOT}"))?;
        driver.delete(CLAIM)?;
        driver.delete(RESTORED)?;
        check_nothing_is_left(cluster)
    })
}

/// KubeVirt's live migration, on a ReadWriteMany block claim.
#[test]
fn guest_migrates_while_two_primaries_are_allowed() -> anyhow::Result<()> {
    with_devices("linstor-csi", |cluster| {
        let driver = Driver(Api::mapped(cluster)?);
        let api = &driver.0;
        driver.create(BLOCK_CLAIM, None, "s1")?;
        let mut guest = Guest::start(driver.attach(BLOCK_CLAIM, "s1", true)?, History::new(0, SLOTS))?;
        api.wait_in_use(BLOCK_CLAIM, &["s1"])?;
        for (from, to) in [("s1", CLIENT), (CLIENT, "s1")] {
            let device = driver.attach(BLOCK_CLAIM, to, true)?;
            guest = guest.migrate(device, || api.wait_in_use(BLOCK_CLAIM, &[CLIENT, "s1"]))?;
            api.wait_in_use(BLOCK_CLAIM, &[to])?;
            driver.detach(BLOCK_CLAIM, from)?;
            guest.wait_primary(cluster, BLOCK_CLAIM, to)?;
            let future_link = format!("/dev/drbd/by-res/{BLOCK_CLAIM}/0");
            let with_device = api.nodes(BLOCK_CLAIM, |it| it["volumes"][0]["device_path"] != future_link)?;
            ensure!(with_device == [to], "{with_device:?}");
            api.fails(
                IN_USE,
                &format!("POST {RD}/{BLOCK_CLAIM}/resources/{from}/make-available"),
                "{}",
            )?;
        }
        guest.stop()?;
        driver.detach(BLOCK_CLAIM, "s1")?;
        driver.delete(BLOCK_CLAIM)?;
        check_nothing_is_left(cluster)
    })
}
