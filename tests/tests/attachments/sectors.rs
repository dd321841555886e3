//! Volumes with 512-byte sectors. A write of less than 4 KiB keeps its neighbours, also during faults and when
//! several nodes write.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use anyhow::{Context as _, anyhow, ensure};
use stor_api::calls;
use stor_tests::clients::run_ok;
use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::medium::{Medium, VolumeHandle};
use stor_tests::nbd::Failure;
use stor_tests::volume::{self, Volume};
use stor_tests::{skip, wait};

use super::engine::kill_engine;
use super::sharing::{self, OTHER};

const SECTOR: usize = 512;

fn create<'a>(cluster: &'a Cluster, name: &'a str) -> anyhow::Result<Volume<'a>> {
    Volume::create_with(cluster, name, volume::SIZE, &["s1", "s2"], |request| {
        request.sector_size = Some(512);
    })
}

/// Returns the minimum and the preferred block size that a new client of the export is told.
fn block_sizes(volume: Volume<'_>, node: &str) -> anyhow::Result<[Option<u64>; 2]> {
    let info = run_ok(
        "nbdinfo",
        &["--json", "--no-content", &volume.attachment(node)?.nbd_uri],
    )?;
    let info: serde_json::Value = serde_json::from_str(&info)?;
    Ok(["block_size_minimum", "block_size_preferred"].map(|key| info["exports"][0][key].as_u64()))
}

fn check_content(handle: &mut VolumeHandle, offset: usize, expected: &[u8]) -> anyhow::Result<()> {
    let mut read = vec![0; expected.len()];
    handle.read(offset as u64, &mut read)?;
    let wrong = read
        .iter()
        .zip(expected)
        .position(|(read, expected)| read != expected);
    ensure!(wrong.is_none(), "byte {wrong:?} of the read at {offset} is wrong");
    Ok(())
}

/// Writes every other sector of the first blocks, starting at sector `first`, and reads each one back.
fn write_alternate_sectors(handle: &mut VolumeHandle, first: usize, rounds: u8) -> anyhow::Result<()> {
    for round in 1..=rounds {
        for offset in (first..16).step_by(2).map(|sector| sector * SECTOR) {
            check_content(handle, offset, &[round - 1; SECTOR])?;
            handle.write(offset as u64, &[round; SECTOR])?;
        }
    }
    Ok(())
}

#[test]
fn two_nodes_write_sectors_of_the_same_blocks_across_a_switchover() -> anyhow::Result<()> {
    const ROUNDS: u8 = 20;
    cluster::with(|cluster| {
        let volume = create(cluster, "db1")?;
        let mut primary = sharing::attach(cluster, volume, CLIENT)?.open()?;
        let mut secondary = sharing::attach(cluster, volume, OTHER)?.open()?;
        thread::scope(|scope| {
            let odd = scope.spawn(|| write_alternate_sectors(&mut secondary, 1, ROUNDS));
            write_alternate_sectors(&mut primary, 0, ROUNDS)?;
            odd.join().map_err(|_| anyhow!("the writer panicked"))?
        })?;
        let mut expected = vec![ROUNDS; 16 * SECTOR];
        check_content(&mut primary, 0, &expected)?;
        secondary.zero(7 * SECTOR as u64, 2 * SECTOR, true)?;
        expected[7 * SECTOR..9 * SECTOR].fill(0);

        drop(primary);
        cluster.run(cluster.client().send(calls::detach(volume.name, CLIENT, false)))?;
        sharing::wait_nodes(volume, &[OTHER])?;
        secondary.write(SECTOR as u64, &[0xff; SECTOR])?;
        expected[SECTOR..2 * SECTOR].fill(0xff);
        check_content(&mut secondary, 0, &expected)?;
        ensure!(block_sizes(volume, OTHER)? == [Some(512), Some(4096)]);
        drop(secondary);
        volume.detach(OTHER)?;
        volume.check_replicas_identical()
    })
}

#[test]
fn requests_must_be_aligned_to_the_sector_size_and_may_have_the_maximum_size() -> anyhow::Result<()> {
    const MAX_REQUEST: usize = 32 << 20;
    cluster::with(|cluster| {
        let plain = Volume::create(cluster, "plain", volume::SIZE, &["s1"])?;
        let rejected = plain.attach_socket()?.open()?.write(512, &[1; SECTOR]);
        ensure!(matches!(rejected, Err(Failure::Rejected(_))), "{rejected:?}");
        ensure!(block_sizes(plain, CLIENT)? == [Some(4096), Some(4096)]);
        plain.detach(CLIENT)?;

        let volume = create(cluster, "db1")?;
        let mut handle = volume.attach_socket()?.open()?;
        let rejected = handle.write(256, &[1; SECTOR]);
        ensure!(matches!(rejected, Err(Failure::Rejected(_))), "{rejected:?}");
        let data = (1..=251).collect::<Vec<u8>>().repeat(MAX_REQUEST / 251 + 1);
        let data = &data[..MAX_REQUEST];
        handle.write(SECTOR as u64, data)?;
        check_content(&mut handle, SECTOR, data)?;
        handle.zero(2 * SECTOR as u64, MAX_REQUEST - 2 * SECTOR, true)?;
        check_content(
            &mut handle,
            0,
            &[&[0; SECTOR], &data[..SECTOR], &[0; SECTOR]].concat(),
        )?;
        let last = [&[0; SECTOR], &data[MAX_REQUEST - SECTOR..], &[0; SECTOR]].concat();
        check_content(&mut handle, MAX_REQUEST - SECTOR, &last)?;
        drop(handle);
        volume.detach(CLIENT)
    })
}

/// Writes each sector of the first MiB once, in random order and with a pattern of this `pass`, and verifies
/// all of them. The range is small so that writes in flight often share a block.
fn fio(scratch: &std::path::Path, device: &str, pass: u32) -> anyhow::Result<()> {
    let args = format!(
        "--name=sectors --ioengine=libaio --direct=1 --rw=randwrite --bs=512 --iodepth=32 --size=1M \
         --verify=pattern --verify_pattern=%o{pass:#010x} --verify_fatal=1 --randseed={pass}"
    );
    let paths = [
        format!("--filename={device}"),
        format!("--aux-path={}", scratch.display()),
    ];
    let args: Vec<String> = args.split(' ').map(str::to_owned).chain(paths).collect();
    run_ok("fio", &args)
        .with_context(|| format!("pass {pass}"))
        .map(drop)
}

/// Waits until the device has a write in flight.
fn wait_for_writes(device: &str) -> anyhow::Result<()> {
    let node = std::fs::canonicalize(device)?;
    let name = node.file_name().context("the device has no name")?;
    let inflight = std::path::Path::new("/sys/block").join(name).join("inflight");
    wait::until(wait::LONG, "fio is writing", || {
        let counts = std::fs::read_to_string(&inflight)?;
        Ok(counts
            .split_whitespace()
            .nth(1)
            .is_some_and(|writes| writes != "0"))
    })
}

#[test]
fn fio_verifies_512_byte_writes_while_a_storage_node_and_the_engine_are_killed() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        if let Some(missing) = skip::missing_device_recovery(cluster, CLIENT, "fuse")? {
            skip::skipped("512-byte writes to a device whose engine is killed", &missing);
            return Ok(());
        }
        // Use a unique name: all clusters on a machine share one device directory.
        let name = format!("t{}", std::process::id());
        let volume = create(cluster, &name)?;
        let Medium::Device(device) = volume.medium(&volume.attach(CLIENT, "fuse", false)?)? else {
            return Err(anyhow!("the attachment has no device"));
        };
        let (device, scratch) = (device.to_string_lossy(), cluster.scratch());
        ensure!(run_ok("blockdev", &["--getss", &device])? == "512\n");
        let faults = || {
            wait_for_writes(&device)?;
            cluster.kill(&["s1"])?;
            volume.wait_membership("s1", false)?;
            wait_for_writes(&device)?;
            kill_engine(cluster, volume)?;
            cluster.start_again(&["s1"])?;
            volume.wait_in_sync()?;
            wait_for_writes(&device)?;
            kill_engine(cluster, volume)
        };
        let done = AtomicBool::new(false);
        thread::scope(|scope| {
            let load = scope.spawn(|| {
                (0x1000_0001..)
                    .take_while(|_| !done.load(Ordering::Relaxed))
                    .try_for_each(|pass| fio(&scratch, &device, pass))
            });
            let injected = faults();
            done.store(true, Ordering::Relaxed);
            load.join().map_err(|_| anyhow!("the fio thread panicked"))??;
            injected
        })?;
        volume.wait_in_sync()?;
        volume.detach(CLIENT)?;
        volume.check_replicas_identical()
    })
}
