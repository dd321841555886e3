//! Proxmox VE's storage library with LINBIT's plugin, both unchanged. The tests call the library as `qm` and `vzdump`
//! do. The plugin knows only port 3370, so the cluster runs on simulated machines.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::history::History;
use stor_tests::network::Network;
use stor_tests::skip;

use super::guest::{Guest, SLOTS, verify};
use super::host::{Host, SCRIPTS};
use super::{NODES, check_nothing_is_left, checkout, column, dev, items, listed};

const TEST: &str = "Proxmox VE's storage library";
const SIZE: u64 = 8 << 20;

struct Proxmox<'a> {
    cluster: &'a Cluster,
    hosts: BTreeMap<&'static str, Host<'static>>,
    variables: [String; 2],
}

/// Runs a test after the setup in `docs/admin/proxmox.md`.
fn with_proxmox(test: impl FnOnce(&Proxmox<'_>) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let projects = "pve-storage, pve-common and linstor-proxmox";
    let Some(checkouts) = checkout(TEST, projects, "STOR_TESTS_PROXMOX") else {
        return Ok(());
    };
    if let Some(missing) = Network::missing() {
        skip::skipped(TEST, &missing);
        return Ok(());
    }
    cluster::with_machines(|cluster| {
        if let Some(missing) = skip::missing_transport(cluster, CLIENT, "fuse")? {
            skip::skipped(TEST, &missing);
            return Ok(());
        }
        test(&Proxmox::new(cluster, &checkouts)?)?;
        check_nothing_is_left(cluster)
    })
}

impl<'a> Proxmox<'a> {
    fn new(cluster: &'a Cluster, checkouts: &Path) -> anyhow::Result<Self> {
        cluster.storctl_line("class create pve --replicas 2")?;
        cluster.storctl_line("token create proxmox --role operator --network 198.18.0.0/16")?;
        let (mut hosts, plugin) = (
            BTreeMap::new(),
            checkouts.join("linstor-proxmox/LINSTORPlugin.pm"),
        );
        for node in NODES {
            let host = Host::new(cluster, node)?;
            host.install("usr/share/perl5/PVE/Storage/Custom/LINSTORPlugin.pm", &plugin)?;
            hosts.insert(node, host);
        }
        let network = cluster.network()?;
        let controllers = [
            network.address("n1")?,
            network.address("n2")?,
            network.address("n3")?,
        ]
        .join(",");
        let libraries = ["pve-storage/src", "pve-common/src", "linstor-proxmox"];
        let libraries = libraries
            .map(|path| checkouts.join(path).display().to_string())
            .join(":");
        let variables = [
            format!("PERL5LIB={SCRIPTS}/proxmox:{libraries}"),
            format!(
                "STORAGE_CFG=drbd: stor\n\tcontent images,rootdir\n\tcontroller {controllers}\n\tresourcegroup pve\n"
            ),
        ];
        Ok(Self {
            cluster,
            hosts,
            variables,
        })
    }

    /// Calls a function of `PVE::Storage` on a host.
    fn call(&self, node: &str, function: &str, arguments: impl Into<Value>) -> anyhow::Result<Value> {
        let ([libraries, config], arguments) = (&self.variables, arguments.into().to_string());
        let script = format!("{SCRIPTS}/proxmox/call.pl");
        let outcome = self.hosts[node].run(&[libraries, config, "perl", &script, function, &arguments])?;
        ensure!(
            outcome.ok,
            "{function}({arguments}) on {node}: {}",
            outcome.stderr
        );
        Ok(serde_json::from_str(
            outcome.stdout.lines().last().unwrap_or_default(),
        )?)
    }

    fn call_for_text(&self, node: &str, function: &str, arguments: Value) -> anyhow::Result<String> {
        Ok(serde_json::from_value(self.call(node, function, arguments)?)?)
    }

    /// Returns the ID of a new disk.
    fn allocate(&self, node: &str, vmid: u32, name: Option<&str>) -> anyhow::Result<String> {
        self.call_for_text(
            node,
            "vdisk_alloc",
            json!(["stor", vmid, "raw", name, SIZE / 1024]),
        )
    }

    /// Translates a path of a host into one of this machine.
    fn device(&self, node: &str, path: &str) -> PathBuf {
        let link = path.strip_prefix("/dev/drbd/");
        link.map_or_else(
            || path.into(),
            |rest| dev(self.cluster, node).join("drbd").join(rest),
        )
    }

    /// Returns the device that QEMU is told to open.
    fn activate(&self, node: &str, disk: &str) -> anyhow::Result<PathBuf> {
        self.call(node, "activate_volumes", json!([[disk]]))?;
        let options = self.call(node, "qemu_blockdev_options", json!([disk, "10.0", {}]))?;
        ensure!(options["driver"] == "host_device", "{options}");
        Ok(self.device(node, options["filename"].as_str().context("no path")?))
    }

    fn deactivate(&self, node: &str, disk: &str) -> anyhow::Result<()> {
        self.call(node, "deactivate_volumes", json!([[disk]])).map(drop)
    }

    /// The owner and the size of each disk.
    fn disks(&self) -> anyhow::Result<Value> {
        let all = self.call("s2", "vdisk_list", json!(["stor"]))?;
        let entry = |disk: &Value| {
            let vmid = disk["vmid"].to_string().replace('"', "");
            (
                disk["volid"].as_str().unwrap_or_default().to_owned(),
                json!([vmid, disk["size"]]),
            )
        };
        Ok(Value::Object(items(&all["stor"]).iter().map(entry).collect()))
    }

    fn free(&self, disk: &str) -> anyhow::Result<()> {
        self.call("s3", "vdisk_free", json!([disk])).map(drop)
    }
}

/// A diskful node keeps its device after the guest has left, so idle devices accumulate.
#[test]
fn guest_migrates_through_every_node() -> anyhow::Result<()> {
    with_proxmox(|proxmox| {
        let status = &proxmox.call("s1", "storage_info", json!([]))?["stor"];
        ensure!(
            status["active"] == 1 && status["avail"].as_u64() > Some(0),
            "{status}"
        );
        let disk = proxmox.allocate(CLIENT, 100, None)?;
        let mut guest = Guest::start(proxmox.activate(CLIENT, &disk)?, History::new(0, SLOTS))?;
        for pair in [CLIENT, "s1", "s2", "s3", CLIENT, "s3", "s2", "s1"].windows(2) {
            let migrated = guest.migrate(proxmox.activate(pair[1], &disk)?, || Ok(()));
            guest = migrated.with_context(|| format!("{pair:?}"))?;
            proxmox.deactivate(pair[0], &disk)?;
            guest.wait_primary(
                proxmox.cluster,
                &disk["stor:".len()..disk.len() - "_100".len()],
                pair[1],
            )?;
        }
        guest.stop()?;
        proxmox.free(&disk)
    })
}

/// Proxmox asks for the path first for a cloud-init disk, and for `qm rescan`.
#[test]
fn path_from_before_the_activation_opens_the_disk_on_every_node() -> anyhow::Result<()> {
    with_proxmox(|proxmox| {
        let disk = proxmox.allocate("s1", 100, Some("vm-100-cloudinit"))?;
        let mut history = History::new(0, SLOTS);
        for node in NODES {
            let path = proxmox.call_for_text(node, "path", json!([disk]))?;
            proxmox.activate(node, &disk)?;
            history = Guest::start(proxmox.device(node, &path), history)?.stop()?;
        }
        proxmox.free(&disk)
    })
}

#[test]
fn disk_is_resized_backed_up_rolled_back_cloned_and_reassigned() -> anyhow::Result<()> {
    with_proxmox(|proxmox| {
        let disk = proxmox.allocate("s1", 100, None)?;
        let replicas = column(&listed(proxmox.cluster, "volume list")?[0]["replicas"], "node");
        ensure!(replicas.len() == 2 && replicas[0] == "s1", "{replicas:?}");
        let clone = proxmox.allocate("s2", 101, Some("vm-101-disk-0"))?;
        let device = proxmox.activate("s1", &disk)?;
        let guest = Guest::start(device.clone(), History::new(0, SLOTS))?;

        proxmox.call("s1", "volume_resize", json!([disk, 2 * SIZE, 1]))?;
        let disks = proxmox.disks()?;
        ensure!(
            disks == json!({&disk: ["100", 2 * SIZE], &clone: ["101", SIZE]}),
            "{disks}"
        );

        // The backup of a container reads a snapshot while the container runs.
        ensure!(proxmox.call("s1", "volume_has_feature", json!(["snapshot", disk]))? == 1);
        let (saved, open) = guest.pause()?;
        proxmox.call("s1", "volume_snapshot", json!([disk, "vzdump"]))?;
        let guest = Guest::start(device, saved.clone())?;
        drop(open);
        proxmox.call(CLIENT, "activate_volumes", json!([[disk], "vzdump"]))?;
        let snapshot = proxmox.call_for_text(CLIENT, "map_volume", json!([disk, "vzdump"]))?;
        verify(proxmox.device(CLIENT, &snapshot), &saved)?;
        ensure!(proxmox.disks()? == disks);

        let roll_back = || proxmox.call("s1", "volume_snapshot_rollback", json!([disk, "vzdump"]));
        check_in_use(roll_back())?;
        guest.stop()?;
        proxmox.deactivate("s1", &disk)?;
        roll_back()?;
        let device = proxmox.activate("s1", &disk)?;
        verify(device.clone(), &saved)?;
        proxmox.call("s1", "volume_snapshot_delete", json!([disk, "vzdump"]))?;

        // A full clone is a copy by qemu-img.
        ensure!(proxmox.call("s1", "volume_has_feature", json!(["copy", disk]))? == 1);
        proxmox.call("s1", "volume_resize", json!([clone, 2 * SIZE, 0]))?;
        let copy = proxmox.activate("s1", &clone)?;
        let paths = [&device, &copy].map(|path| path.display().to_string());
        let convert = ["convert", "-n", "-f", "raw", "-O", "raw", &paths[0], &paths[1]];
        stor_tests::clients::run_ok("qemu-img", &convert)?;
        verify(copy, &saved)?;

        let reassigned = proxmox.call_for_text("s1", "rename_volume", json!([disk, 102]))?;
        ensure!(proxmox.disks()?[&reassigned] == json!(["102", 2 * SIZE]));
        proxmox.free(&reassigned)?;
        proxmox.free(&clone)
    })
}

#[test]
fn disk_of_running_guest_is_neither_deactivated_nor_deleted() -> anyhow::Result<()> {
    with_proxmox(|proxmox| {
        let disk = proxmox.allocate("s1", 100, None)?;
        let guest = Guest::start(proxmox.activate(CLIENT, &disk)?, History::new(0, SLOTS))?;
        check_in_use(proxmox.deactivate(CLIENT, &disk))?;
        check_in_use(proxmox.free(&disk))?;
        guest.check_running()?;
        let history = guest.stop()?;
        verify(proxmox.activate(CLIENT, &disk)?, &history)?;
        proxmox.free(&disk)
    })
}

fn check_in_use<T>(result: anyhow::Result<T>) -> anyhow::Result<()> {
    let refusal = result.err().context("the call has succeeded")?;
    ensure!(refusal.to_string().contains("is in use on node"), "{refusal}");
    Ok(())
}
