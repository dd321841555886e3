//! Snapshot of a mounted file system under write load. A clone of the snapshot must mount and pass fsck.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::ensure;
use stor_tests::clients::run_ok;
use stor_tests::cluster::CLIENT;
use stor_tests::filesystem::{FileSystem, Kind};
use stor_tests::skip;
use stor_tests::volume::Volume;

use super::consistency::{create_snapshot, delete_all_and_check_no_leaks};

const SIZE: u64 = 128 << 20;

#[test]
fn clone_of_ext4_under_write_load_is_consistent() -> anyhow::Result<()> {
    super::with("clone_of_ext4_under_write_load_is_consistent", |cluster| {
        if let Some(missing) = skip::missing_transport(cluster, CLIENT, "fuse")? {
            skip::skipped("clone_of_ext4_under_write_load_is_consistent", &missing);
            return Ok(());
        }
        // All clusters on a machine share one device directory, so the volume name must be unique.
        let name = format!("t{}", std::process::id());
        let volume = Volume::create(cluster, &name, SIZE, &["s1", "s2"])?;
        let attachment = volume.attach(CLIENT, "fuse", false)?;
        let tree = cluster.scratch().join("tree");
        let disk = FileSystem::create(Kind::Ext4, Path::new(&attachment.device), tree)?;
        fs::write(disk.mount_point().join("kept"), b"before the snapshot")?;
        run_ok("sync", &["-f", &disk.mount_point().to_string_lossy()])?;
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| -> anyhow::Result<()> {
            let writing = scope.spawn(|| -> std::io::Result<u32> {
                let mut files = 0;
                while !stop.load(Ordering::Relaxed) {
                    fs::write(
                        disk.mount_point().join(format!("f{}", files % 200)),
                        vec![7; 20_000],
                    )?;
                    files += 1;
                }
                Ok(files)
            });
            let result = create_snapshot(cluster, &name, "in-use");
            stop.store(true, Ordering::Relaxed);
            let files = writing
                .join()
                .map_err(|_| anyhow::anyhow!("the writer panicked"))??;
            println!("{files} files were written during the snapshot");
            result.map(drop)
        })?;
        let clone_name = format!("{name}c");
        let from = format!("{name}@in-use");
        let (status, stdout, stderr) =
            cluster.storctl(&["volume", "create", &clone_name, "--from-snapshot", &from])?;
        ensure!(status == 0, "{stdout} {stderr}");
        let clone = Volume::of(cluster, &clone_name);
        let attached = clone.attach(CLIENT, "fuse", false)?;
        let tree = cluster.scratch().join("clone");
        let cloned = FileSystem::mount_existing(Kind::Ext4, Path::new(&attached.device), tree)?;
        let kept = fs::read(cloned.mount_point().join("kept"))?;
        cloned.unmount()?;
        ensure!(kept == b"before the snapshot");
        // The mount has replayed the journal.
        cloned.check()?;
        clone.detach(CLIENT)?;
        disk.unmount()?;
        disk.check()?;
        volume.detach(CLIENT)?;
        delete_all_and_check_no_leaks(cluster)
    })
}
