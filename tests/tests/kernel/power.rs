//! Power failure of a whole cluster while a volume with replicas in LVM thin pools is in use. The disks of the pools
//! come back in another order.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use stor_tests::vm::{self, Setup, Vm};
use stor_tests::{cluster, leftovers, skip};

use super::device::Driver;

/// Size of the disk that holds everything except the volume data.
const SYSTEM_DISK_BYTES: u64 = 4 << 30;
/// Size of each disk that becomes a thin pool.
const POOL_DISK_BYTES: u64 = 1 << 30;
const VM_MEMORY_MIB: u32 = 1536;
/// Time limit for the cluster to start, or a volume to reappear, in a VM with one slow CPU.
const START_TIMEOUT: Duration = Duration::from_mins(3);

/// Boots the VM and starts the cluster that is stored on its first disk.
fn start(driver: Driver, disks: &[PathBuf], programs: &Path) -> anyhow::Result<Vm> {
    let mut vm = Vm::start(&Setup {
        kernel: driver.kernel(),
        memory: VM_MEMORY_MIB,
        disks: disks.to_vec(),
        ..Setup::default()
    })?;
    // The file system is created only on the first boot.
    vm.run("modprobe -a nbd ublk_drv dm-thin-pool; blkid /dev/ubda >/dev/null || mkfs.ext4 -q -E nodiscard /dev/ubda")?;
    vm.run("mkdir /srv/d && mount /dev/ubda /srv/d")?;
    vm.run_within(
        START_TIMEOUT,
        &format!(
            "export PATH={}:$PATH STOR_TEST_SLOWNESS=8
             storctl quickstart --empty --dir /srv/d/q >/srv/d/log 2>&1 &
             until [ -e /srv/d/q/env ] && . /srv/d/q/env && storctl status | grep -q '1 of 1 node online'; do
                 kill -0 $! || {{ cat /srv/d/log; exit 1; }}
                 sleep 0.5
             done",
            programs.display()
        ),
    )?;
    Ok(vm)
}

#[test]
fn synced_data_on_nbd_device_survives_power_failure() -> anyhow::Result<()> {
    let test = "power::synced_data_on_nbd_device_survives_power_failure";
    with(Driver::Nbd, test)
}

#[test]
fn synced_data_on_ublk_device_survives_power_failure() -> anyhow::Result<()> {
    let test = "power::synced_data_on_ublk_device_survives_power_failure";
    with(Driver::Ublk, test)
}

fn with(driver: Driver, test: &str) -> anyhow::Result<()> {
    if let Some(missing) = driver.kernel().missing() {
        skip::skipped(test, &missing);
        return Ok(());
    }
    let root = leftovers::new_root()?;
    let done = check_power_failure(driver, &root);
    leftovers::remove(&root);
    done
}

fn check_power_failure(driver: Driver, root: &Path) -> anyhow::Result<()> {
    let storctl = cluster::built("storctl")?;
    let programs = storctl
        .parent()
        .context("the path of storctl has no parent directory")?;
    let disks = [
        ("disk", SYSTEM_DISK_BYTES),
        ("raw1", POOL_DISK_BYTES),
        ("raw2", POOL_DISK_BYTES),
    ];
    let mut disks: Vec<_> = disks
        .into_iter()
        .map(|(name, size)| vm::disk(&root.join(name), size))
        .collect::<Result<_, _>>()?;
    let with_env = |script: &str| {
        format!(
            "set -e; PATH={}:$PATH; . /srv/d/q/env; {script}",
            programs.display()
        )
    };
    let mut vm = start(driver, &disks, programs)?;
    vm.run_within(
        START_TIMEOUT,
        &with_env(&format!(
            "for place in 's1 /dev/ubdb vga' 's2 /dev/ubdc vgb'; do
                 set -- $place
                 until storctl pool create thin --node $1 --device $(realpath $2) --lvm-thin $3/thin; do sleep 1; done
             done
             until storctl volume create db 384Mi --replicas 2 --pool thin; do sleep 1; done
             storctl volume attach db --node k1 --transport {}
             mkfs.xfs -q /dev/stor/db
             mkdir /srv/tree && mount /dev/stor/db /srv/tree",
            driver.transport()
        )),
    )?;
    vm.run("cd /srv/tree && head -c 20M /dev/urandom >synced && sha256sum synced >sums && sync -f .")?;
    vm.run("cd /srv/tree && head -c 20M /dev/urandom >unsynced")?;
    vm.cut_power();

    disks.swap(1, 2);
    vm = start(driver, &disks, programs)?;
    // The volume was attached before the power failure, so its device must reappear.
    if let Err(error) = vm.run_within(START_TIMEOUT, "until [ -b /dev/stor/db ]; do sleep 0.2; done") {
        let diagnostics = "tail -n 30 /srv/d/log /srv/d/q/log/*; storctl volume describe db; tail -n 20 /srv/d/q/log/k1.log /srv/d/q/k1/engines/*/engine.log";
        eprintln!("{:#?}", vm.try_run(&with_env(diagnostics))?);
        return Err(error);
    }
    vm.run("mkdir /srv/tree && mount /dev/stor/db /srv/tree && umount /srv/tree")?;
    vm.run("xfs_repair -n /dev/stor/db")?;
    vm.run("mount /dev/stor/db /srv/tree")?;
    let sums = vm.run("cd /srv/tree && sha256sum -c sums")?;
    ensure!(sums.lines().count() == 1, "{sums}");
    vm.run_within(
        START_TIMEOUT,
        &with_env(
            "umount /srv/tree
             storctl pool describe thin --node s1 | grep \"^Disks.*$(realpath /dev/ubdc)\"
             storctl disk list --node s1 | grep \"$(realpath /dev/ubdc) .*holds pool thin of node s1\"
             storctl volume detach db --node k1
             for left in /sys/block/nbd*/backend /sys/block/ublkb* /dev/stor/db; do
                 if [ -e \"$left\" ]; then echo \"$left is left\"; exit 1; fi
             done
             until said=$(storctl pool check 2>&1) && grep -q 'no orphaned data found' <<<\"$said\"; do sleep 1; done",
        ),
    )?;
    vm.power_off()
}
