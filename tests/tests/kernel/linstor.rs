//! LINSTOR's usual setup with the unmodified `linstor` command, from a new node and an empty disk to a restored
//! snapshot. `storctl` must show the same after each step.

use std::path::Path;
use std::{env, fs};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use stor_api::objects::NodeState;
use stor_tests::clients::run_ok;
use stor_tests::cluster::{self, Cluster};
use stor_tests::medium::Medium;
use stor_tests::vm::{self, Kernel, Share};
use stor_tests::volume::Volume;
use stor_tests::{skip, wait};

use super::device::run;
use super::thin::{Disk, MIB};
use crate::linstor::command::{Linstor, checkout};
use crate::linstor::{column, items, listed, venv};

const TEST: &str = "linstor::usual_setup_works_with_the_linstor_command";
const NODE: &str = "s4";
/// Where the virtual machine sees the virtual environment and the client.
const SHARES: [&str; 2] = ["/run/venv", "/run/linstor-client"];

#[test]
fn usual_setup_works_with_the_linstor_command() -> anyhow::Result<()> {
    let mut shares = Vec::new();
    if env::var_os(wait::IN_VM_VAR).is_none() {
        let Some(checkout) = checkout(TEST) else {
            return Ok(());
        };
        if !Path::new("/usr/sbin/lvm").exists() || !Path::new("/usr/sbin/thin_check").exists() {
            skip::skipped(TEST, "lvm2 and thin-provisioning-tools (Debian's packages)");
            return Ok(());
        }
        for (host, guest) in [venv()?, checkout.canonicalize()?].into_iter().zip(SHARES) {
            shares.push(Share {
                host,
                guest: guest.into(),
            });
        }
    }
    vm::inside_with_shares(&Kernel::chosen(), TEST, 1280, &[2048 * MIB], shares, || {
        run_ok("modprobe", &["dm-thin-pool"])?;
        cluster::with(|cluster| run(cluster, |cluster| set_up_use_and_delete(cluster)))
    })
}

/// Starts the satellite of the new node with a copy of the start script of `s3`.
fn start_satellite(cluster: &Cluster, token: &str) -> anyhow::Result<()> {
    fs::write(cluster.token_file(NODE), token)?;
    let [from, to] = ["s3", NODE].map(|node| cluster.dir().join(format!("run/{node}.start")));
    let script = fs::read_to_string(&from)?
        .replace("/s3", &format!("/{NODE}"))
        .replace(" s3", &format!(" {NODE}"))
        .replace(
            &format!(":{}", cluster.port("s3")?),
            &format!(":{}", cluster.spare_port(0)),
        );
    fs::copy(from, &to)?;
    fs::write(to, script)?;
    cluster.start_again(&[NODE])?;
    cluster.wait_node(NODE, NodeState::Online)
}

fn set_up_use_and_delete(cluster: &Cluster) -> anyhow::Result<()> {
    let linstor = Linstor::new(cluster, Path::new(SHARES[0]), Path::new(SHARES[1]))?;
    let names = |kind: &str| anyhow::Ok(column(&listed(cluster, &format!("{kind} list"))?, "name"));
    let disk = Disk::B.path();

    let reply: Value = serde_json::from_str(&linstor.run(&format!("-m node create {NODE} 127.0.0.1"))?)?;
    let token = items(&reply)
        .iter()
        .find_map(|entry| entry["obj_refs"]["JoinToken"].as_str());
    start_satellite(
        cluster,
        token.with_context(|| format!("no join token in {reply}"))?,
    )?;
    linstor.shows("node list", &[NODE, "SATELLITE", "127.0.0.1", "Online"])?;
    wait::that(wait::LONG, "the disk is listed", || {
        let shown = linstor.shows("physical-storage list", &[&format!("{NODE}[{disk}")]);
        Ok(shown.map_err(|error| error.to_string()))
    })?;
    // The other nodes have file pools named sp01.
    linstor.run(&format!(
        "physical-storage create-device-pool --pool-name lvmpool LVMTHIN {NODE} {disk} --storage-pool sp02"
    ))?;
    linstor.shows(
        "storage-pool list",
        &["sp02", NODE, "LVM_THIN", "lvmpool", "True", "Ok"],
    )?;
    let pool = cluster.run(cluster.client().pool("sp02", NODE))?;
    ensure!(pool.kind == "lvm-thin" && pool.devices == [disk], "{pool:?}");

    linstor.run("resource-group create rg1 --storage-pool sp02 --place-count 1")?;
    linstor.run("resource-group spawn-resources rg1 res1 32M")?;
    linstor.shows("resource list", &["res1", NODE, "Unused", "UpToDate"])?;
    linstor.run(&format!("resource make-available {NODE} res1"))?;
    let volume = Volume::of(cluster, "res1");
    let device = volume.attachment(NODE)?.device;
    linstor.shows("volume list", &["res1", NODE, "sp02", &device, "UpToDate"])?;
    let history = volume.fill(&Medium::Device(device.into()), 64)?;
    linstor.run("volume-definition set-size res1 0 64M")?;
    let shown = volume.get()?;
    ensure!(
        shown.class.as_deref() == Some("rg1") && shown.size_bytes == 64 * MIB,
        "{shown:?}"
    );

    linstor.run("snapshot create res1 snap1")?;
    linstor.shows("snapshot list", &["res1", "snap1", NODE, "64 MiB", "Successful"])?;
    ensure!(names("snapshot")? == ["snap1"]);
    linstor.run("resource-definition create res2")?;
    for part in ["volume-definition", "resource"] {
        linstor.run(&format!(
            "snapshot {part} restore --from-resource res1 --from-snapshot snap1 --to-resource res2"
        ))?;
    }
    ensure!(names("volume")? == ["res1", "res2"]);
    let restored = Volume::of(cluster, "res2");
    restored.verify(&restored.attach_socket()?, &mut history.clone())?;
    restored.detach(cluster::CLIENT)?;

    linstor.run("snapshot delete res1 snap1")?;
    linstor.run(&format!("resource delete {NODE} res2"))?;
    linstor.run("resource-definition delete res1 res2")?;
    linstor.run("resource-group delete rg1")?;
    linstor.run(&format!("storage-pool delete {NODE} sp02"))?;
    linstor.run(&format!("node delete {NODE}"))?;
    for kind in ["snapshot", "volume", "class"] {
        ensure!(names(kind)?.is_empty(), "storctl still shows a {kind}");
    }
    ensure!(names("pool")? == [cluster::POOL; 3] && names("node")?.len() == 4);
    Ok(())
}
