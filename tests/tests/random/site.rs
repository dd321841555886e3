//! One cluster as its operator sees it: through `storctl -o json` and the API, so that any release can be tested.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use serde::de::DeserializeOwned;
use serde_json::Value;
use stor_api::client::{Client, Error};
use stor_api::objects::{Backup, ReplicaState, Snapshot, SnapshotCopy, SnapshotState, Volume, VolumeState};
use stor_encryption::{Cipher, DataKey, Passphrase};
use stor_tests::cluster::{CLIENT, Cluster, POOL, STORAGE, Setup};
use stor_tests::wait;

use super::disks::{self, DISK_BYTES, LARGE_DISK_BYTES, MappedDisk};
use super::remote::Remote;
use super::verdicts::{NOT_DONE, Outcome};

/// The file in the cluster's directory with the key of all encrypted volumes. Every node has a copy.
pub(super) const KEY: &str = "key";
const PASSPHRASE: &[u8] = b"the key of the random operations";
const TIMEOUTS: &str = "resync-backoff=1,failed-clone-retention=5,transfer-lease=10";
/// A guest on a busy host can delay the renewals of a running import for longer than the other lease.
const GUEST_TIMEOUTS: &str = "resync-backoff=1,failed-clone-retention=5,transfer-lease=60";

pub(super) struct Site {
    pub cluster: Cluster,
    pub remote: Remote,
    pub mapped_disks: Vec<MappedDisk>,
    /// The pools have room for volumes of terabytes, and are too large to fill.
    pub is_large: bool,
    /// What `{transport}` stands for in a step.
    pub transport: String,
    /// The `--timeout` of each command.
    pub patience: Duration,
}

/// The cipher of a volume, if it is encrypted.
pub(super) fn cipher_of(volume: &Volume) -> anyhow::Result<Option<Arc<Cipher>>> {
    let Some(wrapped) = &volume.wrapped_key else {
        return Ok(None);
    };
    let key = DataKey::unwrap(wrapped, &Passphrase::new(PASSPHRASE)?)?;
    Ok(Some(Arc::new(Cipher::new(&key, volume.sector_size))))
}

/// The transport of the cluster that the first step of a run describes.
pub(super) fn transport_of(step: &str) -> &str {
    step.split(' ')
        .find(|word| ["nbd", "ublk"].contains(word))
        .unwrap_or("socket")
}

pub(super) struct Answer {
    pub outcome: Outcome,
    pub json: Value,
    pub stderr: String,
}

/// The objects of a cluster.
#[derive(Debug, Default)]
pub(super) struct View {
    pub volumes: Vec<Volume>,
    pub snapshots: Vec<Snapshot>,
    pub backups: Vec<Backup>,
    /// The volumes in the trash that have given up their names.
    pub trash: Vec<Volume>,
    /// The volumes of the writer and of the overload, which the model does not have.
    pub unmodelled: Vec<Volume>,
    /// The backups come from this listing, and not from an earlier one.
    pub has_listed_backups: bool,
}

impl View {
    pub(super) fn volume(&self, name: &str) -> Option<&Volume> {
        self.volumes.iter().find(|one| one.name == name)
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

    /// Whether the volume has a replica in the pool of a snapshot replica.
    pub(super) fn has_replica_beside(&self, snapshot: &Snapshot, copy: &SnapshotCopy) -> bool {
        let mut replicas = self
            .volume(&snapshot.volume)
            .into_iter()
            .flat_map(|one| &one.replicas);
        replicas.any(|one| one.node == copy.node && one.pool == copy.pool)
    }

    /// The ready snapshots, the newest one first.
    pub(super) fn snapshots_of(&self, volume: &str) -> impl Iterator<Item = &Snapshot> {
        let all = self.snapshots.iter().rev();
        all.filter(move |one| one.volume == volume && one.state == SnapshotState::Ready)
    }

    /// The backups under this name, and those that its volume has under former names. The newest one is first.
    pub(super) fn backups_of(&self, volume: &str) -> impl Iterator<Item = &Backup> {
        let id = self.volume(volume).map(|one| &one.id);
        self.backups
            .iter()
            .rev()
            .filter(move |one| one.volume == volume || Some(&one.volume_id) == id)
    }

    /// The IDs of the volumes in the trash that had this name, or have this ID.
    pub(super) fn in_trash(&self, key: &str) -> Vec<String> {
        let matches =
            |one: &&Volume| one.id == key || one.deleted.as_ref().is_some_and(|deleted| deleted.name == key);
        self.trash
            .iter()
            .filter(matches)
            .map(|one| one.id.clone())
            .collect()
    }
}

/// Whether the cluster has nothing to do for a volume's replicas.
pub(super) fn is_at_rest(volume: &Volume) -> bool {
    volume.state == VolumeState::Healthy
        && volume.growing_to_bytes.is_none()
        && volume.fill.is_none()
        && volume
            .replicas
            .iter()
            .all(|one| one.state == ReplicaState::InSync && !one.leaving)
}

impl Site {
    /// Starts the cluster of a step such as `cluster 1 xfs ext4 xfs s3`: the number of controllers, the pool of each
    /// storage node, and options. It has the remote `r`.
    pub(super) fn start(step: &str) -> anyhow::Result<Self> {
        let words: Vec<_> = step.split(' ').collect();
        let (setup, pools, options) = match words[..] {
            ["cluster", "1", a, b, c, ref options @ ..] => (Setup::ONE_CONTROLLER, [a, b, c], options),
            ["cluster", "3", a, b, c, ref options @ ..] => (Setup::THREE_CONTROLLERS, [a, b, c], options),
            _ => bail!("the first step must be like `cluster 1 xfs ext4 xfs`, not `{step}`"),
        };
        let is_large = options.first() == Some(&"large");
        let options = &options[usize::from(is_large)..];
        ensure!(
            matches!(
                (words[1], options),
                (_, [] | ["s3" | "nbd" | "ublk"]) | ("3", ["network"])
            ),
            "the pools may be followed by `large`, and by one of `s3`, `nbd`, `ublk` and, with three controllers, `network`"
        );
        let bytes = if is_large { LARGE_DISK_BYTES } else { DISK_BYTES };
        let mut mapped_disks = Vec::new();
        let prepare = |dir: &Path| disks::create(dir, pools, bytes).map(|disks| mapped_disks = disks);
        let cluster = match options {
            ["network"] => {
                Cluster::start_on_machines(setup.with_timeouts(TIMEOUTS).with_host_names(), prepare)
            }
            ["nbd" | "ublk"] => Cluster::start_prepared(setup.with_timeouts(GUEST_TIMEOUTS), prepare),
            _ => Cluster::start_prepared(setup.with_timeouts(TIMEOUTS), prepare),
        }?;
        let remote = match options {
            ["s3"] => Remote::bucket(cluster.scratch().join("credentials"))?,
            _ => Remote::directory(&cluster.scratch().join("remote")),
        };
        let site = Self {
            mapped_disks,
            is_large,
            transport: transport_of(step).to_owned(),
            ..Self::with_remote(cluster, remote)?
        };
        site.create_thin_pools()?;
        for line in Self::overprovisioning_steps().iter().filter(|_| is_large) {
            site.cluster.storctl_line(line)?;
        }
        let nodes = STORAGE.iter().chain([&CLIENT]);
        for dir in nodes
            .map(|node| site.cluster.dir().join(node).join("keys"))
            .chain([site.cluster.scratch()])
        {
            fs::create_dir_all(&dir)?;
            File::options()
                .create(true)
                .append(true)
                .mode(0o600)
                .open(dir.join(KEY))?
                .write_all(PASSPHRASE)?;
        }
        Ok(site)
    }

    /// Gives a cluster the remote `r`.
    pub(super) fn with_remote(cluster: Cluster, remote: Remote) -> anyhow::Result<Self> {
        let site = Self {
            cluster,
            remote,
            mapped_disks: Vec::new(),
            is_large: false,
            transport: transport_of("").to_owned(),
            patience: wait::LONG,
        };
        let answer = site.storctl(&format!("remote create r {}", site.remote.location_for_cluster()))?;
        ensure!(answer.outcome == Outcome::Done, "{}", answer.stderr);
        Ok(site)
    }

    /// How many times as long things take. A guest has one CPU, and slow system calls.
    pub(super) fn slowness(&self) -> u32 {
        if self.is_thin(POOL) { 3 } else { 1 }
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.cluster.scratch().join(name)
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
            thread::sleep(Duration::from_millis(10) * self.slowness());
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
        ensure!(
            status.is_none_or(|status| status == 0)
                || stderr.is_empty()
                || serde_json::from_str::<Value>(&stderr).is_ok(),
            "{NOT_DONE}: the error of `{line}` is not one JSON document: {stderr}"
        );
        Ok(Answer {
            outcome,
            json: serde_json::from_slice(&fs::read(stdout)?).unwrap_or_default(),
            stderr: stderr.split_whitespace().collect::<Vec<_>>().join(" "),
        })
    }

    /// Reads from the API, which is much cheaper than starting `storctl`. Returns `None` if the cluster does not answer.
    pub(super) fn ask<T>(&self, call: impl AsyncFnOnce(&Client) -> Result<T, Error>) -> Option<T> {
        let call = async { tokio::time::timeout(self.patience, call(self.cluster.client())).await };
        self.cluster.run(call).ok()?.ok()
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
