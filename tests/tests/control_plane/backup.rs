//! The nightly backup: the script that `stor-backup.service` runs.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, ensure};
use stor_api::backup;
use stor_tests::cluster::Cluster;

const BACKUPS_TO_KEEP: usize = 3;

/// Runs the script as systemd does, with only `PATH` and the unit's settings in the environment. `STOR_URL`
/// is set because a real installation has its socket in /var/lib/stor/controller.
fn run(cluster: &Cluster, storctl: &Path, directory: &Path) -> anyhow::Result<Output> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/systemd/stor-backup");
    let programs = storctl
        .parent()
        .context("the path of storctl has no parent directory")?
        .display();
    Command::new(&script)
        .env_clear()
        .env("PATH", format!("{programs}:/usr/sbin:/usr/bin:/sbin:/bin"))
        .env("STOR_URL", format!("unix:{}", cluster.socket("c1").display()))
        .env("BACKUP_DIR", directory)
        .env("BACKUP_KEEP", BACKUPS_TO_KEEP.to_string())
        .current_dir("/")
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("running {}", script.display()))
}

fn files(directory: &Path) -> anyhow::Result<BTreeSet<String>> {
    let entries = fs::read_dir(directory)?;
    let name = |entry: std::io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
    entries.map(name).collect()
}

/// Runs one failing and one successful backup, and returns the path of the new backup. Checks that the newest
/// older backups and all unrelated files are kept.
pub(crate) fn check_nightly_backup(cluster: &Cluster) -> anyhow::Result<PathBuf> {
    let directory = cluster.scratch().join("backups/stor");
    fs::create_dir_all(&directory)?;
    let host = String::from_utf8(Command::new("hostname").output()?.stdout)?;
    let own = |day: u8| format!("catalogue-{}-202001{day:02}T000000Z.backup", host.trim());
    // Extra files: an aborted backup, a backup in progress, a backup of another host whose name starts with
    // this host's name, and a file that is not a backup.
    let (aborted, in_progress) = (format!("{}.7.part", own(4)), format!("{}.8.part", own(4)));
    let others = [
        in_progress,
        own(1).replacen("-2020", "-2-2020", 1),
        "notes".to_owned(),
    ];
    for name in (1..=4).map(own).chain(others.clone()) {
        fs::write(directory.join(name), "")?;
    }
    let before = files(&directory)?;
    let fails = cluster.scratch().join("fails");
    fs::create_dir(&fails)?;
    symlink("/bin/false", fails.join("storctl"))?;
    let failed = run(cluster, &fails.join("storctl"), &directory)?;
    ensure!(!failed.status.success(), "{failed:?}");
    ensure!(files(&directory)? == before, "{:?}", files(&directory)?);

    let yesterday = SystemTime::now() - Duration::from_hours(24);
    fs::File::create(directory.join(aborted))?.set_modified(yesterday)?;
    let done = run(cluster, &cluster.program("storctl"), &directory)?;
    ensure!(done.status.success(), "{done:?}");
    let mut remaining = files(&directory)?;
    for name in others.into_iter().chain([own(3), own(4)]) {
        ensure!(remaining.remove(&name), "{name} was deleted");
    }
    let created = directory.join(remaining.pop_first().context("no backup was created")?);
    ensure!(remaining.is_empty(), "{remaining:?} were not deleted");
    backup::check(&created)?;
    ensure!(fs::metadata(&created)?.permissions().mode() & 0o077 == 0);
    Ok(created)
}
