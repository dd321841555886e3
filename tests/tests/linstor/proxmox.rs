//! Replay of linstor-proxmox 8.3. Each method of `Plugin` sends the requests of the storage method of the same
//! name. The plugin sends no token over plain HTTP, and accepts only one status for each request.
//!
//! `proxmox_library` runs the real plugin for everyday work. The replay remains for CI, which has no checkout, and for
//! races and outages, which need requests at exact moments.

use std::fs::File;
use std::io::{Seek as _, SeekFrom};
use std::path::PathBuf;
use std::thread;

use anyhow::{Context as _, ensure};
use serde_json::json;
use stor_api::objects::{AttachmentState, NodeState};
use stor_tests::block::{self, BLOCK};
use stor_tests::cluster::{CLIENT, Cluster, POOL};
use stor_tests::history::History;
use stor_tests::volume::Volume;
use stor_tests::{process, wait};

use super::api::{Api, IN_USE, RD, RG, is_diskful};
use super::guest::{Guest, SLOTS, verify};
use super::{by_res, check_nothing_is_left, dev, with_devices};

pub(super) const GROUP: &str = "pve_Rg";
pub(super) const DISK: &str = "pm-1a2b3c4d";
pub(super) const OTHER_DISK: &str = "vm-101-disk-0";
pub(super) const SNAPSHOT: &str = "snap_pm-1a2b3c4d_Before";
const SIZE_KIB: u64 = 8192;

pub(super) struct Plugin<'a>(pub(super) Api<'a>);

impl<'a> Plugin<'a> {
    pub(super) fn new(cluster: &'a Cluster) -> anyhow::Result<Self> {
        let api = Api::mapped(cluster)?;
        // The administrator's part, as the `linstor` command sends it.
        let filter = json!({"place_count": "2", "storage_pool_list": [POOL]});
        api.call(
            201,
            &format!("POST {RG}"),
            json!({"name": GROUP, "select_filter": filter}),
        )?;
        api.call(201, &format!("POST {RG}/{GROUP}/volume-groups"), "{}")?;
        Ok(Self(api))
    }

    /// Probes a controller, as every storage method does first.
    fn connect(&self) -> anyhow::Result<&Api<'a>> {
        let response = self.0.raw("GET /health", "")?;
        ensure!(response.status == 200, "{response:?}");
        Ok(&self.0)
    }

    pub(super) fn status(&self) -> anyhow::Result<()> {
        let request = "POST /v1/queries/resource-groups/query-all-size-info";
        let all = self
            .connect()?
            .call(200, request, json!({"ignore_cache_older_than_sec": 60}))?;
        let space = &all["result"][GROUP]["space_info"];
        let (total, available) = (
            space["capacity_in_kib"].as_u64(),
            space["available_size_in_kib"].as_u64(),
        );
        ensure!(total >= available && available > Some(0), "{all}");
        Ok(())
    }

    pub(super) fn alloc_image(
        &self,
        name: &str,
        vmid: &str,
        local: Option<&str>,
        two_primaries: &str,
    ) -> anyhow::Result<()> {
        let api = self.connect()?;
        ensure!(api.resources(name)?.is_empty());
        api.get(&format!("{RG}/{GROUP}"))?;
        let body = json!({
            "resource_definition_name": name,
            "definitions_only": local.is_some(),
            "volume_sizes": [SIZE_KIB],
            "resource_definition_props": {
                "DrbdOptions/ExactSize": "False",
                "DrbdOptions/Net/allow-two-primaries": two_primaries,
            },
        });
        api.call(201, &format!("POST {RG}/{GROUP}/spawn"), body)?;
        if let Some(node) = local {
            // The plugin ignores a failure, which a node without a pool must report.
            let request = format!("POST {RD}/{name}/resources/{node}/make-available");
            let reply = api.send(&request, json!({"diskful": true}))?;
            ensure!((reply.status == 200) == (node != CLIENT), "{reply:?}");
            api.call(201, &format!("POST {RD}/{name}/autoplace"), "{}")?;
        }
        api.call(
            200,
            &format!("PUT {RD}/{name}"),
            json!({"override_props": {"Aux/pm/vmid": vmid}}),
        )?;
        let nodes = api.nodes(name, is_diskful)?;
        let is_local = local.is_none_or(|local| local == CLIENT || nodes.iter().any(|node| node == local));
        ensure!(nodes.len() == 2 && is_local, "{name} is on {nodes:?}");
        Ok(())
    }

    /// Proxmox calls this before it activates a cloud-init disk, and for `qm rescan`.
    pub(super) fn path(&self, name: &str, node: &str) -> anyhow::Result<PathBuf> {
        let link = by_res(self.0.cluster, node, name);
        if link.exists() {
            return Ok(link);
        }
        let api = self.connect()?;
        if api.resource(name, node)?.is_none() {
            let request = format!("POST {RD}/{name}/resources/{node}/make-available");
            api.call(200, &request, json!({"diskful": false}))?;
        }
        let view = api.get(&format!("/v1/view/resources?resources={name}&nodes={node}"))?;
        let path = view[0]["volumes"][0]["device_path"]
            .as_str()
            .context("no device_path")?;
        Ok(match path.strip_prefix("/dev/drbd/") {
            Some(rest) => dev(api.cluster, node).join("drbd").join(rest),
            None => path.into(),
        })
    }

    /// Returns the path that QEMU opens. The plugin does not wait for it.
    pub(super) fn activate_volume(&self, name: &str, node: &str) -> anyhow::Result<PathBuf> {
        let api = self.connect()?;
        let body = json!({"override_props": {"DrbdOptions/ExactSize": "False"}});
        api.call(200, &format!("PUT {RD}/{name}"), body)?;
        let definition = api.get(&format!("{RD}/{name}"))?;
        ensure!(definition["layer_data"][0]["type"] == "DRBD", "{definition}");
        let request = format!("POST {RD}/{name}/resources/{node}/make-available");
        api.call(200, &request, json!({"diskful": false}))?;
        ensure!(by_res(api.cluster, node, name).exists(), "{node} has no link");
        let path = self.path(name, node)?;
        ensure!(path.exists(), "{} does not exist", path.display());
        Ok(path)
    }

    /// Only a diskless resource is removed. A diskful node keeps its device.
    fn deactivate_volume(&self, name: &str, node: &str) -> anyhow::Result<()> {
        let api = self.connect()?;
        if api
            .resource(name, node)?
            .is_some_and(|it| it["volumes"][0]["provider_kind"] == "DISKLESS")
        {
            api.delete(&format!("{RD}/{name}/resources/{node}?keep_tiebreaker=True"))?;
            ensure!(api.resource(name, node)?.is_none());
            ensure!(!by_res(api.cluster, node, name).exists());
        }
        Ok(())
    }

    fn volume_resize(&self, name: &str, size_kib: u64) -> anyhow::Result<()> {
        let request = format!("PUT {RD}/{name}/volume-definitions/0");
        self.connect()?
            .call(200, &request, json!({"size_kib": size_kib}))
            .map(drop)
    }

    pub(super) fn free_image(&self, name: &str) -> anyhow::Result<()> {
        self.connect()?.wait_in_use(name, &[])?;
        self.0.delete(&format!("{RD}/{name}"))
    }

    fn migrate(&self, guest: Guest, from: &str, to: &str) -> anyhow::Result<Guest> {
        let mut both = [from, to];
        both.sort_unstable();
        let guest = guest.migrate(self.activate_volume(DISK, to)?, || {
            self.0.wait_in_use(DISK, &both)
        })?;
        self.deactivate_volume(DISK, from)?;
        guest.wait_primary(self.0.cluster, DISK, to)?;
        self.0.wait_in_use(DISK, &[to])?;
        Ok(guest)
    }
}

#[test]
fn guest_migrates_to_diskless_node_and_back() -> anyhow::Result<()> {
    with_devices("the Proxmox plugin", |cluster| {
        let plugin = Plugin::new(cluster)?;
        plugin.status()?;
        plugin.alloc_image(DISK, "100", Some("s1"), "yes")?;
        let guest = Guest::start(plugin.activate_volume(DISK, "s1")?, History::new(0, SLOTS))?;
        let guest = plugin.migrate(guest, "s1", CLIENT)?;
        plugin.migrate(guest, CLIENT, "s1")?.stop()?;
        plugin.free_image(DISK)?;
        check_nothing_is_left(cluster)
    })
}

/// Proxmox tells QEMU about the new size as soon as the plugin returns. QEMU refuses to outgrow its device.
#[test]
fn device_has_grown_when_resize_returns() -> anyhow::Result<()> {
    with_devices("the Proxmox plugin", |cluster| {
        let plugin = Plugin::new(cluster)?;
        plugin.alloc_image(DISK, "100", Some("s1"), "yes")?;
        let (mut history, mut size_kib) = (History::new(0, SLOTS), SIZE_KIB);
        for node in ["s1", CLIENT] {
            let path = plugin.activate_volume(DISK, node)?;
            let (mut device, guest) = (File::open(&path)?, Guest::start(path, history)?);
            // The reply and the growth can race, so one attempt shows little.
            for _ in 0..5 {
                size_kib += SIZE_KIB;
                plugin.volume_resize(DISK, size_kib)?;
                let size = device.seek(SeekFrom::End(0))?;
                ensure!(
                    size == size_kib * 1024,
                    "the device on {node} still has {size} bytes"
                );
            }
            history = guest.stop()?;
        }
        plugin.free_image(DISK)
    })
}

#[test]
fn device_outlasts_a_refused_deletion_and_a_detach_that_activation_withdraws() -> anyhow::Result<()> {
    with_devices("the Proxmox plugin", |cluster| {
        let (plugin, volume) = (Plugin::new(cluster)?, Volume::of(cluster, DISK));
        plugin.alloc_image(DISK, "100", None, "yes")?;
        let device = plugin.activate_volume(DISK, CLIENT)?;
        let epoch = volume.attachment(CLIENT)?.epoch;
        let check_attached = |after: &str| {
            let now = volume.attachment(CLIENT)?;
            ensure!(
                (now.state, now.epoch) == (AttachmentState::Attached, epoch),
                "after {after}: {now:?}"
            );
            Ok(())
        };

        // The paused satellite cannot report that the device is open, so the deletion requests a detach.
        let refuse_deletion = |meanwhile: &dyn Fn(File) -> anyhow::Result<Option<File>>| {
            let satellite = cluster.pid(CLIENT).context("the client node is not running")?;
            process::pause(satellite, &cluster.dir())?;
            let disk = File::open(&device)?;
            let request = format!("DELETE {RD}/{DISK}/resources/{CLIENT}");
            thread::scope(|scope| {
                let deletion = scope.spawn(|| Api::with_headers(cluster, &[]).fails(IN_USE, &request, ""));
                let requested = wait::until(wait::LONG, "the detach is requested", || {
                    let now = volume.attachment(CLIENT)?;
                    Ok(now.state == AttachmentState::Detaching || now.reason.contains("declared lost"))
                });
                process::resume(satellite, &cluster.dir()).and(requested)?;
                let disk = meanwhile(disk)?;
                deletion.join().ok().context("the thread panicked")??;
                anyhow::Ok(disk)
            })
        };
        refuse_deletion(&|_disk| {
            wait::until(wait::LONG, "the open device blocks the detach", || {
                let now = volume.attachment(CLIENT)?;
                Ok(now.reason.contains("in use") || now.state == AttachmentState::Attached)
            })?;
            plugin.activate_volume(DISK, CLIENT).map(|_| None)
        })?;
        check_attached("an activation during the deletion")?;
        plugin.0.wait_in_use(DISK, &[])?;
        let disk = refuse_deletion(&|disk| Ok(Some(disk)))?;
        check_attached("the refusal")?;

        cluster.storctl_line(&format!("volume detach {DISK} --no-wait"))?;
        plugin.activate_volume(DISK, CLIENT)?;
        check_attached("the activation")?;
        drop(disk);
        Guest::start(device, History::new(0, SLOTS))?.stop()?;
        check_attached("the close")?;
        plugin.free_image(DISK)
    })
}

/// The machine is frozen instead of killed, so that it can come back with its devices open.
#[test]
fn guests_of_dead_machine_restart_elsewhere_and_the_machine_is_fenced() -> anyhow::Result<()> {
    with_devices("the Proxmox plugin", |cluster| {
        let plugin = Plugin::new(cluster)?;
        let mut frozen = vec![cluster.pid("s1").context("s1 is not running")?];
        let mut guests = Vec::new();
        for (name, two_primaries) in [(DISK, "yes"), (OTHER_DISK, "no")] {
            plugin.alloc_image(name, "100", Some("s1"), two_primaries)?;
            Volume::of(cluster, name).wait_in_sync()?;
            let guest = Guest::start(plugin.activate_volume(name, "s1")?, History::new(0, SLOTS))?;
            plugin.0.wait_in_use(name, &["s1"])?;
            frozen.extend(Volume::of(cluster, name).engines("s1")?);
            guests.push((name, guest.pause()?));
        }
        frozen
            .iter()
            .try_for_each(|pid| process::pause(*pid, &cluster.dir()))?;
        cluster.wait_node("s1", NodeState::Offline)?;

        let mut restarted = Vec::new();
        for (name, (history, mut old_disk)) in guests {
            let late_write = thread::spawn(move || old_disk.write(BLOCK as u64, &block::fill(1, u64::MAX)));
            let guest = Guest::start(plugin.activate_volume(name, CLIENT)?, history)?;
            guest.wait_primary(cluster, name, CLIENT)?;
            restarted.push((name, guest.stop()?, late_write));
        }
        frozen
            .iter()
            .try_for_each(|pid| process::resume(*pid, &cluster.dir()))?;
        for (name, history, late_write) in restarted {
            wait::until(wait::LONG, "the old guest's write ends", || {
                Ok(late_write.is_finished())
            })?;
            ensure!(
                matches!(late_write.join(), Ok(Err(_))),
                "s1 could still write to {name}"
            );
            Volume::of(cluster, name).wait_in_sync()?;
            verify(by_res(cluster, CLIENT, name), &history)?;
            // The repaired machine takes the guest back.
            plugin.deactivate_volume(name, CLIENT)?;
            verify(plugin.activate_volume(name, "s1")?, &history)?;
            plugin.free_image(name)?;
        }
        check_nothing_is_left(cluster)
    })
}
