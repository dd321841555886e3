//! Thin pools that were taken away and can't be given back: something is left in them, or a disk is dead.

use anyhow::ensure;
use stor_tests::clients::run_ok;
use stor_tests::cluster::Cluster;
use stor_tests::wait;

use super::thin::{Disk, MIB, POOL, disk_is, storctl, with};

/// What `storctl status` says of a pool that is left, once it has this in it.
fn left(cluster: &Cluster, word: &str) -> anyhow::Result<String> {
    wait::that(wait::LONG, &format!("POOL_LEFT tells of {word}"), || {
        let checks = cluster.run(cluster.client().status())?.checks;
        let told = checks
            .iter()
            .find(|check| check.code == "POOL_LEFT" && check.message.contains(word));
        Ok(told
            .map(|check| check.message.clone())
            .ok_or(format!("{checks:?}")))
    })
}

fn lvm(line: &str) -> anyhow::Result<String> {
    run_ok("lvm", &line.split(' ').collect::<Vec<_>>())
}

#[test]
fn one_that_is_left_is_not_taken_for_a_new_one_and_goes_as_is_told() -> anyhow::Result<()> {
    let test = "thin_left::one_that_is_left_is_not_taken_for_a_new_one_and_goes_as_is_told";
    with(test, &[200 * MIB; 3], || Ok(()), story)
}

fn story(cluster: &mut Cluster) -> anyhow::Result<()> {
    let disks @ [first, second, other] = [Disk::B.path(), Disk::C.path(), Disk::D.path()];
    for disk in disks {
        disk_is(cluster, disk, str::is_empty)?;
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
    storctl(
        cluster,
        &[&create[..], &["--device", first, "--device", second]].concat(),
    )?;
    lvm("lvcreate -q --virtualsize 8m --addtag stor --name stor.stray vga/thin")?;
    storctl(cluster, &delete)?;
    left(cluster, "stor.stray")?;

    let anew = [&create[..], &["--device", other]].concat();
    let (status, said, complained) = cluster.storctl(&anew)?;
    println!("{complained}");
    ensure!(
        status == 1 && complained.contains("stor.stray"),
        "{said}{complained}"
    );
    // Who names no disks means the old one.
    storctl(cluster, &create)?;

    cluster.kill(&["s1"])?;
    lvm("vgchange -an vga")?;
    run_ok("wipefs", &["--all", second])?;
    cluster.start_again(&["s1"])?;
    storctl(cluster, &delete)?;
    let told = left(cluster, "beyond help")?;
    ensure!(told.contains("1 of the disks"), "{told}");
    println!("{told}");
    for line in ["vgreduce --removemissing --force vga", "vgremove vga"] {
        ensure!(told.contains(&format!("`{line}`")), "{told}");
        lvm(&format!("{line} --yes"))?;
    }
    disk_is(cluster, first, str::is_empty)?;
    storctl(cluster, &anew)?;
    let on = lvm("pvs --noheadings -o pv_name")?;
    ensure!(on.trim() == other, "{on}");
    Ok(())
}
