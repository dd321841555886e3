//! One cluster as its operator sees it: through `storctl -o json`, so that any release can be tested.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use serde::de::DeserializeOwned;
use serde_json::Value;
use stor_api::objects::{Backup, ReplicaState, Snapshot, SnapshotState, VolumeDetails, VolumeState};
use stor_tests::cluster::{self, Cluster, POOL, STORAGE, Setup};
use stor_tests::{reflink, wait};

use super::verdicts::Outcome;

/// The smallest size of XFS is 300 MiB.
pub(super) const DISK_BYTES: u64 = 400 << 20;
/// The pool that steps may add to a node.
pub(super) const EXTRA_POOL: &str = "extra";
const TIMEOUTS: &str = "resync-backoff=1,failed-clone-retention=5,transfer-lease=10";

pub(super) struct Site {
    pub cluster: Cluster,
    /// The `--timeout` of each command.
    pub patience: Duration,
}

pub(super) struct Answer {
    pub outcome: Outcome,
    pub json: Value,
    pub stderr: String,
}

/// The objects of a cluster.
#[derive(Debug, Default)]
pub(super) struct View {
    pub volumes: Vec<VolumeDetails>,
    pub snapshots: Vec<Snapshot>,
    pub backups: Vec<Backup>,
    /// The volumes in the trash that have given up their names.
    pub trash: Vec<VolumeDetails>,
    /// The volume of the writer.
    pub steady: Option<VolumeDetails>,
    /// The backups come from this listing, and not from an earlier one.
    pub has_listed_backups: bool,
}

impl View {
    pub(super) fn volume(&self, name: &str) -> Option<&VolumeDetails> {
        self.volumes.iter().find(|one| one.volume.name == name)
    }

    /// The snapshot that `VOLUME@NAME` names.
    pub(super) fn snapshot(&self, name: &str) -> Option<&Snapshot> {
        let (volume, name) = name.split_once('@')?;
        self.snapshots_of(volume).find(|one| one.name == name)
    }

    pub(super) fn backup(&self, name: &str) -> Option<&Backup> {
        let (volume, name) = name.split_once('@')?;
        self.backups_of(volume).find(|one| one.name == name)
    }

    /// The ready snapshots, the newest one first.
    pub(super) fn snapshots_of(&self, volume: &str) -> impl Iterator<Item = &Snapshot> {
        let all = self.snapshots.iter().rev();
        all.filter(move |one| one.volume == volume && one.state == SnapshotState::Ready)
    }

    /// The backups under this name, and those that its volume has under former names. The newest one is first.
    pub(super) fn backups_of(&self, volume: &str) -> impl Iterator<Item = &Backup> {
        let id = self.volume(volume).map(|one| &one.volume.id);
        self.backups
            .iter()
            .rev()
            .filter(move |one| one.volume == volume || Some(&one.volume_id) == id)
    }

    /// The IDs of the volumes in the trash that had this name, or have this ID.
    pub(super) fn in_trash(&self, key: &str) -> Vec<String> {
        let matches = |one: &&VolumeDetails| {
            one.volume.id == key || one.deleted.as_ref().is_some_and(|deleted| deleted.name == key)
        };
        self.trash
            .iter()
            .filter(matches)
            .map(|one| one.volume.id.clone())
            .collect()
    }
}

/// Whether the cluster has nothing to do for a volume's replicas.
pub(super) fn is_at_rest(details: &VolumeDetails) -> bool {
    let volume = &details.volume;
    volume.state == VolumeState::Healthy
        && volume.growing_to_bytes.is_none()
        && volume
            .replicas
            .iter()
            .all(|one| one.state == ReplicaState::InSync && !one.leaving)
}

impl Site {
    /// Starts the cluster of a step such as `cluster 1 xfs ext4 xfs`: the number of controllers, and the file system
    /// of each storage node. It has the remote `r`.
    pub(super) fn start(step: &str) -> anyhow::Result<Self> {
        let (setup, file_systems) = match step.split(' ').collect::<Vec<_>>()[..] {
            ["cluster", "1", a, b, c] => (Setup::ONE_CONTROLLER, [a, b, c]),
            ["cluster", "3", a, b, c] => (Setup::THREE_CONTROLLERS, [a, b, c]),
            _ => bail!("the first step must be like `cluster 1 xfs ext4 xfs`, not `{step}`"),
        };
        let cluster = Cluster::start_prepared(setup.with_timeouts(TIMEOUTS), |dir| {
            for (node, name) in STORAGE.into_iter().zip(file_systems) {
                fs::create_dir_all(dir.join(node).join(EXTRA_POOL))?;
                fs::create_dir(dir.join(node).join("pool"))?;
                let kind = match name {
                    "xfs" => reflink::XFS,
                    "ext4" => reflink::EXT4,
                    _ => bail!("the file system `{name}` is neither xfs nor ext4"),
                };
                kind.mount_with_size(&dir.join(node).join("pool"), DISK_BYTES)?;
            }
            Ok(())
        })?;
        let remote = cluster.scratch().join("remote");
        Self::with_remote(cluster, &remote)
    }

    /// Gives a cluster the remote `r`.
    pub(super) fn with_remote(cluster: Cluster, remote: &Path) -> anyhow::Result<Self> {
        let site = Self {
            cluster,
            patience: wait::LONG,
        };
        let answer = site.storctl(&format!("remote create r file://{}", remote.display()))?;
        ensure!(answer.outcome == Outcome::Done, "{}", answer.stderr);
        Ok(site)
    }

    pub(super) fn remote(&self) -> PathBuf {
        self.file("remote")
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.cluster.scratch().join(name)
    }

    pub(super) fn pool(&self, node: &str, pool: &str) -> PathBuf {
        let directory = if pool == POOL { "pool" } else { pool };
        self.cluster.dir().join(node).join(directory)
    }

    /// Whether the release under test has a command.
    pub(super) fn has_command(command: &str) -> anyhow::Result<bool> {
        let mut help = Command::new(cluster::built("storctl")?);
        Ok(help
            .args(command.split(' '))
            .arg("--help")
            .output()?
            .status
            .success())
    }

    pub(super) fn storctl(&self, line: &str) -> anyhow::Result<Answer> {
        self.interrupted(line, None)
    }

    /// Runs a command, and kills it if it still runs after `delay`.
    pub(super) fn interrupted(&self, line: &str, delay: Option<Duration>) -> anyhow::Result<Answer> {
        let (stdout, stderr) = (self.file("stdout"), self.file("stderr"));
        let mut child = Command::new(self.cluster.program("storctl"))
            .args(line.split(' '))
            .args(["-o", "json", "--yes", "--timeout"])
            .arg(format!("{}s", self.patience.as_secs()))
            .env("STOR_URL", self.cluster.client().urls().join(","))
            .stdin(Stdio::null())
            .stdout(File::create(&stdout)?)
            .stderr(File::create(&stderr)?)
            .spawn()?;
        // A job or a transfer may outlast `--timeout`.
        let (start, limit) = (Instant::now(), delay.unwrap_or(3 * self.patience));
        while child.try_wait()?.is_none() && start.elapsed() < limit {
            thread::sleep(Duration::from_millis(10));
        }
        child.kill()?;
        let status = child.wait()?.code();
        let stderr = fs::read_to_string(stderr)?;
        let outcome = match status {
            Some(0) => Outcome::Done,
            Some(1) if stderr.contains("\"status\": 4") => Outcome::Refused,
            Some(1) => Outcome::Failed,
            Some(2..=4) if !stderr.contains("problem:usage") => Outcome::Refused,
            // While a pool is replaced, its node has the old and the new replica.
            Some(2) if stderr.contains("more than one replica on that node") => Outcome::Refused,
            Some(6 | 7) => Outcome::Unknown,
            None if start.elapsed() >= limit => Outcome::Unknown,
            _ => bail!("`{line}` ended with {status:?}: {stderr}"),
        };
        Ok(Answer {
            outcome,
            json: serde_json::from_slice(&fs::read(stdout)?).unwrap_or_default(),
            stderr: stderr.split_whitespace().collect::<Vec<_>>().join(" "),
        })
    }

    /// Returns `None` if the cluster does not answer.
    pub(super) fn get<T: DeserializeOwned>(&self, line: &str) -> anyhow::Result<Option<T>> {
        let mut answer = self.storctl(line)?;
        let json = answer
            .json
            .get_mut("items")
            .map(Value::take)
            .unwrap_or(answer.json);
        let parse = || serde_json::from_value(json).with_context(|| format!("the output of `{line}`"));
        (answer.outcome == Outcome::Done).then(parse).transpose()
    }
}
