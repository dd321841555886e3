//! Zeroing on thin pools in which the kernel reports success for a discard and keeps the data.

use std::fs;
use std::os::fd::AsFd as _;
use std::path::Path;

use anyhow::{Context as _, ensure};
use stor_device::{Buf, blockdev, device_mapper};
use stor_tests::clients::run_ok;
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::medium::VolumeHandle;
use stor_tests::volume::Volume;

use super::thin::{Disk, MIB, with};

/// Number of bytes that each case writes and then zeroes.
const WRITTEN: u64 = 16 * MIB;
/// Size of one zeroing request in bytes.
const REQUEST: u64 = 4 * MIB;

fn lvm(line: &str) -> anyhow::Result<()> {
    run_ok("lvm", &line.split(' ').collect::<Vec<_>>()).map(drop)
}

/// Creates the thin pool `GROUP/pool` with the smallest metadata volume that LVM allows.
fn thin_pool(group: &str, disk: Disk, chunk: &str) -> anyhow::Result<()> {
    lvm(&format!("vgcreate -q -y -s 1M {group} {}", disk.path()))?;
    lvm(&format!(
        "lvcreate -q -y --type thin-pool -L 192M --poolmetadatasize 2M --chunksize {chunk} -n pool {group}"
    ))
}

/// Adopts `NAME/pool` and fills the start of a volume whose only replica is in it.
fn filled_volume(cluster: &Cluster, name: &'static str) -> anyhow::Result<VolumeHandle> {
    for line in [
        format!("pool create {name} --node s1 --lvm-thin {name}/pool --adopt"),
        format!("volume create {name} 32Mi --pool {name} --replicas 1"),
    ] {
        cluster.storctl_line(&line)?;
    }
    let mut open = Volume::of(cluster, name).attach_socket()?.open()?;
    let data = vec![0xa7; usize::try_from(MIB)?];
    for at in (0..WRITTEN).step_by(data.len()) {
        open.write(at, &data)?;
    }
    open.flush()?;
    Ok(open)
}

/// Zeroes what was written and returns the number of bytes that are not zero afterwards.
fn bytes_left_after_zeroing(open: &mut VolumeHandle) -> anyhow::Result<usize> {
    let mut back = vec![0; usize::try_from(REQUEST)?];
    let mut left = 0;
    for at in (0..WRITTEN).step_by(back.len()) {
        open.zero(at, back.len(), true)?;
        open.flush()?;
        open.read(at, &mut back)?;
        left += back.iter().filter(|byte| **byte != 0).count();
    }
    Ok(left)
}

/// Fills the metadata of a pool with empty thin devices, until the kernel makes the pool read-only.
fn make_read_only(group: &str) -> anyhow::Result<()> {
    let layer = format!("{group}-pool-tpool");
    let rejected =
        (100_000..110_000).any(|id| device_mapper::message(&layer, &format!("create_thin {id}")).is_err());
    let status = run_ok("dmsetup", &["status", &layer])?;
    ensure!(rejected && status.contains(" ro "), "{status}");
    Ok(())
}

/// Checks that discarding a large unmapped range reads almost nothing, with and without data at its end.
fn check_unmapped_ranges_are_not_read(group: &str, with_data: bool) -> anyhow::Result<()> {
    const SIZE: u64 = 3 << 30;
    const PART: u64 = 32 * MIB;
    lvm(&format!(
        "lvcreate -q -y -V {SIZE}b --thinpool pool -n large {group}"
    ))?;
    let device = blockdev::open_exclusive(&Path::new("/dev").join(group).join("large"))?;
    if with_data {
        let mut data = Buf::new(4096);
        data.fill(7);
        rustix::io::pwrite(&device, &data, SIZE - 4096)?;
    }
    let bytes_read = || {
        let number = rustix::fs::fstat(&device)?.st_rdev;
        let (major, minor) = (rustix::fs::major(number), rustix::fs::minor(number));
        let counters = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat"))?;
        let sectors = counters.split_whitespace().nth(2).context("no read counter")?;
        anyhow::Ok(sectors.parse::<u64>()? * 512)
    };
    let (chunk, before) = (blockdev::discard_chunk(&device)?, bytes_read()?);
    for part in 0..SIZE / PART {
        blockdev::free(device.as_fd(), part * PART, PART, chunk)?;
    }
    let read = bytes_read()? - before;
    println!("{group}: {read} bytes were read to discard {SIZE}");
    ensure!(read <= PART, "{read} bytes were read");
    let mut back = Buf::new(4096);
    rustix::io::pread(&device, &mut *back, SIZE - 4096)?;
    ensure!(
        back.iter().all(|byte| *byte == 0),
        "the discarded data is still present"
    );
    Ok(())
}

#[test]
fn zeroed_range_reads_as_zeroes_when_pool_ignores_discards() -> anyhow::Result<()> {
    let test = "thin_discard::zeroed_range_reads_as_zeroes_when_pool_ignores_discards";
    let prepare = || {
        // Adopting a pool must not depend on how LVM is configured to print flags.
        let config = fs::read_to_string("/etc/lvm/lvmlocal.conf")?;
        fs::write(
            "/etc/lvm/lvmlocal.conf",
            config + "report { binary_values_as_numeric = 1 }\n",
        )?;
        thin_pool("odd", Disk::B, "192k")?;
        thin_pool("frozen", Disk::C, "64k")?;
        check_unmapped_ranges_are_not_read("odd", false)?;
        check_unmapped_ranges_are_not_read("frozen", true)
    };
    with(test, &[256 * MIB; 2], prepare, |cluster| {
        let odd_chunks = bytes_left_after_zeroing(&mut filled_volume(cluster, "odd")?)?;
        let mut open = filled_volume(cluster, "frozen")?;
        make_read_only("frozen")?;
        let read_only = bytes_left_after_zeroing(&mut open)?;
        ensure!(
            (odd_chunks, read_only) == (0, 0),
            "old bytes left: {odd_chunks} with chunks of 192 KiB, {read_only} in a read-only pool"
        );
        drop(open);
        lvm("lvextend -q --poolmetadatasize +6M frozen/pool")?;
        for name in ["odd", "frozen"] {
            Volume::of(cluster, name).detach(CLIENT)?;
        }
        Ok(())
    })
}
