//! Deleted thin pools whose cleanup cannot finish, because a volume remains in them or a disk has failed.

use anyhow::ensure;
use stor_tests::clients::run_ok;
use stor_tests::cluster::Cluster;
use stor_tests::wait;

use super::thin::{Disk, MIB, POOL, wait_disk, with};

/// Waits for a `POOL_LEFT` health check whose message contains `text`, and returns the message.
fn wait_pending_cleanup(cluster: &Cluster, text: &str) -> anyhow::Result<String> {
    wait::that(wait::LONG, &format!("POOL_LEFT mentions {text}"), || {
        let checks = cluster.run(cluster.client().status())?.checks;
        let found = checks
            .iter()
            .find(|check| check.code == "POOL_LEFT" && check.message.contains(text));
        Ok(found
            .map(|check| check.message.clone())
            .ok_or(format!("{checks:?}")))
    })
}

fn lvm(line: &str) -> anyhow::Result<String> {
    run_ok("lvm", &line.split(' ').collect::<Vec<_>>())
}

#[test]
fn leftover_pool_blocks_new_pool_and_suggested_commands_remove_it() -> anyhow::Result<()> {
    let test = "thin_cleanup::leftover_pool_blocks_new_pool_and_suggested_commands_remove_it";
    with(test, &[200 * MIB; 3], || Ok(()), scenario)
}

fn scenario(cluster: &mut Cluster) -> anyhow::Result<()> {
    let disks @ [first, second, other] = [Disk::B.path(), Disk::C.path(), Disk::D.path()];
    for disk in disks {
        wait_disk(cluster, disk, str::is_empty)?;
    }
    let create = ["pool", "create", POOL, "--node", "s1", "--lvm-thin", "vga/thin"];
    let delete = [
        "pool",
        "delete",
        POOL,
        "--node",
        "s1",
        "--force",
        "--yes",
        "--no-wait",
    ];
    cluster.storctl_ok(&[&create[..], &["--device", first, "--device", second]].concat())?;
    lvm("lvcreate -q --virtualsize 8m --addtag stor --name stor.stray vga/thin")?;
    cluster.storctl_ok(&delete)?;
    wait_pending_cleanup(cluster, "stor.stray")?;

    let create_on_other_disk = [&create[..], &["--device", other]].concat();
    let (status, stdout, stderr) = cluster.storctl(&create_on_other_disk)?;
    println!("{stderr}");
    ensure!(status == 1 && stderr.contains("stor.stray"), "{stdout}{stderr}");
    // Without any disks, the command refers to the existing thin pool.
    cluster.storctl_ok(&create)?;

    cluster.kill(&["s1"])?;
    lvm("vgchange -an vga")?;
    run_ok("wipefs", &["--all", second])?;
    cluster.start_again(&["s1"])?;
    cluster.storctl_ok(&delete)?;
    let message = wait_pending_cleanup(cluster, "if the pool cannot be repaired")?;
    ensure!(message.contains("missing 1 of its disks"), "{message}");
    println!("{message}");
    for line in ["vgreduce --removemissing --force vga", "vgremove vga"] {
        ensure!(
            message.contains(&format!("`stor-satellite lvm {line}`")),
            "{message}"
        );
        lvm(&format!("{line} --yes"))?;
    }
    wait_disk(cluster, first, str::is_empty)?;
    cluster.storctl_ok(&create_on_other_disk)?;
    let physical_volumes = lvm("pvs --noheadings -o pv_name")?;
    ensure!(physical_volumes.trim() == other, "{physical_volumes}");
    Ok(())
}
