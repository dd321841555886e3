//! The rolling upgrade from the previous release, with thin pools and a file system that stays mounted on an
//! `nbd` device.

use std::env;
use std::fs::File;
use std::path::Path;

use anyhow::ensure;
use stor_tests::clients::run_ok;
use stor_tests::cluster::{self, CLIENT, Cluster, STORAGE, Setup};
use stor_tests::filesystem::{FileSystem, Kind};
use stor_tests::medium::Medium;
use stor_tests::vm::{self, Kernel, Share};
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{skip, wait};

use super::device::{self, Driver};
use super::thin::{self, FIRST, MIB, SECOND, VM_MEMORY_MIB};
use crate::upgrade::release::{self, Upgrade};

/// Where the guest has the programs of the release.
const PROGRAMS: &str = "/run/release";

#[test]
fn mounted_nbd_device_survives_the_upgrade() -> anyhow::Result<()> {
    let test = "thin_upgrade::mounted_nbd_device_survives_the_upgrade";
    if let Some(missing) = vm::missing_thin_pools() {
        skip::skipped(test, &missing);
        return Ok(());
    }
    let mut shares = Vec::new();
    if env::var_os(wait::IN_VM_VAR).is_none() {
        shares.push(Share {
            host: release::programs()?,
            guest: PROGRAMS.into(),
        });
    }
    let disks = [768 * MIB; 2];
    vm::inside_with_shares(&Kernel::chosen(), test, VM_MEMORY_MIB, &disks, shares, || {
        run_ok("modprobe", &["dm-thin-pool"])?;
        run_ok("modprobe", &["nbd"])?;
        cluster::with_programs(Setup::ONE_CONTROLLER, Path::new(PROGRAMS), |cluster| {
            device::run(cluster, |cluster| upgrade_under_writer(cluster))
        })
    })
}

fn upgrade_under_writer(cluster: &Cluster) -> anyhow::Result<()> {
    thin::create_pool(cluster, FIRST)?;
    thin::create_pool(cluster, SECOND)?;
    let volume = thin::create(cluster, "db1", "64Mi")?;
    let device = volume.attach(CLIENT, "nbd", false)?.device;
    let devices = Driver::Nbd.devices()?;
    let disk = FileSystem::create(Kind::Ext4, Path::new(&device), cluster.scratch().join("tree"))?;
    // The writer uses direct I/O, so each of its reads reaches the device. The file has more than its slots.
    let file = disk.mount_point().join("data");
    File::create(&file)?.set_len(16 * MIB)?;
    let medium = Medium::Device(file);
    let writer = Writer::start(&medium, OnLoss::Fail)?;
    writer.wait_for(100)?;

    let upgrade = Upgrade::start(cluster, volume, &writer)?;
    upgrade.restart(cluster.controllers())?;
    upgrade.wait_skew(&["SATELLITE_VERSION_SKEW"])?;
    upgrade.restart(&STORAGE)?;
    upgrade.finish()?;
    ensure!(
        Driver::Nbd.devices()? == devices,
        "the device was replaced: {:?}",
        Driver::Nbd.devices()?
    );
    println!("longest wait {:?}", writer.max_latency());
    let mut history = writer.stop()?;

    disk.unmount()?;
    disk.check()?;
    disk.mount()?;
    volume.verify(&medium, &mut history)?;
    disk.unmount()?;
    volume.detach(CLIENT)?;
    ensure!(Driver::Nbd.devices()?.is_empty(), "the device remains");
    thin::delete_all(cluster, &["db1"], &[FIRST, SECOND])
}
