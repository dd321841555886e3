//! Tests of backups on running clusters, against MinIO and against a directory.

#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "tests"
)]

mod disaster;
mod faults;
pub(crate) mod filling;
mod formats;
mod groups;
pub(crate) mod incremental;
mod passphrase;
mod results;
mod schedules;
mod tenants;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use stor_api::objects::{BackupJob, BackupJobState};
use stor_test_support::minio::Minio;
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::volume::Volume;
use stor_tests::wait;

pub(crate) const MIB: u64 = 1 << 20;
const PASSPHRASE: &str = "correct horse battery staple";

/// The location of the remote `r`. It outlives the clusters that use it.
pub(crate) struct Target {
    dir: tempfile::TempDir,
    minio: Option<Minio>,
}

impl Target {
    pub(crate) fn directory() -> anyhow::Result<Self> {
        // In a virtual machine, /tmp is in memory.
        let dir = tempfile::tempdir_in("/var/tmp")?;
        fs::write(dir.path().join("passphrase"), format!("{PASSPHRASE}\n"))?;
        Ok(Self { dir, minio: None })
    }

    /// Returns `None`, and records a skip, if MinIO is not installed.
    fn s3() -> anyhow::Result<Option<Self>> {
        let Some(minio) = Minio::start() else {
            return Ok(None);
        };
        let mut target = Self::directory()?;
        fs::write(target.dir.path().join("credentials"), minio.credentials())?;
        target.minio = Some(minio);
        Ok(Some(target))
    }

    /// The directory of a remote that is not in S3.
    pub(crate) fn path(&self) -> PathBuf {
        self.dir.path().join("remote")
    }

    /// The URL and the options that open the remote.
    fn arguments(&self) -> String {
        let dir = self.dir.path().display();
        let location = match &self.minio {
            Some(minio) => format!(
                "s3://{}/a/prefix --endpoint {} --credentials-file {dir}/credentials",
                minio.bucket(),
                minio.endpoint()
            ),
            None => format!("file://{}", self.path().display()),
        };
        format!("{location} --passphrase-file {dir}/passphrase")
    }

    pub(crate) fn add_to(&self, cluster: &Cluster) -> anyhow::Result<()> {
        cluster
            .storctl_line(&format!("remote create r {}", self.arguments()))
            .map(drop)
    }
}

/// Runs a test once against MinIO and once against a directory.
macro_rules! on_both_targets {
    ($test:ident: $s3:ident, $directory:ident) => {
        #[test]
        fn $s3() -> anyhow::Result<()> {
            super::Target::s3()?.map_or(Ok(()), |target| $test(&target))
        }

        #[test]
        fn $directory() -> anyhow::Result<()> {
            $test(&super::Target::directory()?)
        }
    };
}
use on_both_targets;

/// Runs a command that must fail with a message that contains `expected`.
pub(crate) fn refused(cluster: &Cluster, line: &str, expected: &str) -> anyhow::Result<()> {
    let (status, stdout, stderr) = cluster.storctl(&line.split(' ').collect::<Vec<_>>())?;
    ensure!(
        status != 0 && stderr.contains(expected),
        "{line}: {status} {stdout} {stderr}"
    );
    Ok(())
}

/// Backs up `volume@name`, and returns the bytes that were read and uploaded.
pub(crate) fn back_up(cluster: &Cluster, backup: &str) -> anyhow::Result<(u64, u64)> {
    let output = cluster.storctl_line(&format!("backup create {backup} --remote r -o json"))?;
    let json: serde_json::Value = serde_json::from_str(&output)?;
    json["read_bytes"]
        .as_u64()
        .zip(json["uploaded_bytes"].as_u64())
        .context(output)
}

/// Incompressible data that depends on `seed`.
pub(crate) fn noise(seed: u64, len: u64) -> Vec<u8> {
    let mut data = vec![0; usize::try_from(len).unwrap()];
    blake3::Hasher::new()
        .update(&seed.to_le_bytes())
        .finalize_xof()
        .fill(&mut data);
    data
}

/// Writes `mebibytes` of noise to the start of a volume, and leaves it detached.
pub(crate) fn fill(volume: Volume<'_>, mebibytes: u64, seed: u64) -> anyhow::Result<()> {
    write(
        volume,
        (0..mebibytes).map(|at| (at * MIB, noise(seed << 32 | at, MIB))),
    )
}

pub(crate) fn write(volume: Volume<'_>, writes: impl Iterator<Item = (u64, Vec<u8>)>) -> anyhow::Result<()> {
    let mut handle = volume.attach_socket()?.open()?;
    for (offset, data) in writes {
        handle.write(offset, &data)?;
    }
    handle.flush()?;
    drop(handle);
    volume.detach(CLIENT)
}

pub(crate) fn digest(path: &Path) -> anyhow::Result<blake3::Hash> {
    Ok(blake3::Hasher::new()
        .update_reader(fs::File::open(path)?)?
        .finalize())
}

/// Checks that every replica of a detached volume has the digest `expected`.
pub(crate) fn check_replicas(cluster: &Cluster, name: &str, expected: blake3::Hash) -> anyhow::Result<()> {
    let volume = Volume::of(cluster, name);
    let replicas = volume.wait_in_sync()?.replicas;
    ensure!(!replicas.is_empty());
    for replica in replicas {
        let actual = digest(&volume.files(&replica.node)?.0)?;
        ensure!(actual == expected, "{name} on {} differs", replica.node);
    }
    Ok(())
}

/// Waits until a job satisfies `condition`. A job that fails is an error.
pub(crate) fn wait_for_job(
    cluster: &Cluster,
    id: &str,
    condition: impl Fn(&BackupJob) -> bool,
) -> anyhow::Result<BackupJob> {
    wait::that(wait::LONG, &format!("the progress of job {id}"), || {
        Ok(match cluster.run(cluster.client().backup_job(id)) {
            Ok(job) if condition(&job) => Ok(job),
            Ok(job) => {
                ensure!(!job.state.is_finished(), "{job:?}");
                Err(format!("{job:?}"))
            }
            Err(error) => Err(error.to_string()),
        })
    })
}

pub(crate) fn wait_until_done(cluster: &Cluster, id: &str) -> anyhow::Result<BackupJob> {
    wait_for_job(cluster, id, |job| job.state == BackupJobState::Done)
}

/// The files below `dir`.
fn files_below(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        files.extend(if path.is_dir() {
            files_below(&path)?
        } else {
            vec![path]
        });
    }
    Ok(files)
}

pub(crate) fn set_limit(cluster: &Cluster, limit: &str) -> anyhow::Result<()> {
    cluster
        .storctl_line(&format!("remote set r --bandwidth-limit {limit}"))
        .map(drop)
}

fn wait_until_gone(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    wait::until(wait::LONG, "the deletion of the volume", || {
        Ok(matches!(
            cluster.run(cluster.client().volume(name)),
            Err(stor_api::client::Error::NotFound { .. })
        ))
    })
}
