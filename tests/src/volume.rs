//! Test helpers for a volume: creation, attachment, and verification of the data in the volume and its
//! replicas.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use stor_api::calls;
use stor_api::objects::{
    Attachment, AttachmentSpec, AttachmentState, ChecksumStatus, Checksums, PoolChange, ReplicaState,
    Volume as ApiVolume, VolumeSpec, VolumeState,
};

use crate::block::{self, BLOCK};
use crate::cluster::{CLIENT, Cluster, POOL};
use crate::history::History;
use crate::medium::Medium;
use crate::{process, wait};

/// Default size of a test volume in bytes.
pub const SIZE: u64 = 64 << 20;

/// Number of bytes read at a time when replicas are compared.
const COMPARE_CHUNK_BYTES: usize = 1 << 20;

/// A handle to a volume of a test cluster, identified by name.
#[derive(Clone, Copy, Debug)]
pub struct Volume<'a> {
    cluster: &'a Cluster,
    /// The volume's name.
    pub name: &'a str,
}

impl<'a> Volume<'a> {
    /// Returns a handle to an existing volume.
    pub fn of(cluster: &'a Cluster, name: &'a str) -> Self {
        Self { cluster, name }
    }

    /// Creates a volume with a replica on each of `nodes`, and waits until all replicas are in sync.
    pub fn create(cluster: &'a Cluster, name: &'a str, size: u64, nodes: &[&str]) -> anyhow::Result<Self> {
        Self::create_with(cluster, name, size, nodes, |_| ())
    }

    /// Like [`Volume::create`], for a test in which wrong data must be readable.
    pub fn without_checksums(
        cluster: &'a Cluster,
        name: &'a str,
        size: u64,
        nodes: &[&str],
    ) -> anyhow::Result<Self> {
        Self::create_with(cluster, name, size, nodes, |request| {
            request.checksums = Some(Checksums::Off);
        })
    }

    /// Like [`Volume::create`], with a request that `adjust` has changed.
    pub fn create_with(
        cluster: &'a Cluster,
        name: &'a str,
        size: u64,
        nodes: &[&str],
        adjust: impl FnOnce(&mut VolumeSpec),
    ) -> anyhow::Result<Self> {
        let tag = format!("for-{name}");
        for node in nodes {
            let mut tags = cluster.run(cluster.client().pool(POOL, node))?.tags;
            // The tag already exists if a volume with this name was created and deleted earlier.
            if tags.contains(&tag) {
                continue;
            }
            tags.push(tag.clone());
            let change = PoolChange {
                tags: Some(tags),
                overprovision: None,
            };
            cluster.run(cluster.client().send(calls::change_pool(POOL, node, &change)))?;
        }
        let mut request = VolumeSpec {
            replicas: Some(u8::try_from(nodes.len())?),
            pool: Some(POOL.to_owned()),
            tags: vec![tag],
            ..spec(name, size)
        };
        adjust(&mut request);
        cluster.run(cluster.client().send(calls::create_volume(&request)))?;
        let volume = Self { cluster, name };
        volume.wait_in_sync()?;
        let mut actual: Vec<String> = volume.get()?.replicas.into_iter().map(|r| r.node).collect();
        actual.sort();
        ensure!(
            actual == nodes,
            "replicas were requested on {nodes:?} but placed on {actual:?}"
        );
        Ok(volume)
    }

    /// Fetches the volume from the API.
    pub fn get(&self) -> anyhow::Result<ApiVolume> {
        let call = self.cluster.client().volume(self.name);
        self.cluster
            .run(call)
            .with_context(|| format!("fetching volume {}", self.name))
    }

    /// Like [`Volume::get`], but returns the error as text, for polling while controllers may be offline.
    fn try_get(&self) -> Result<ApiVolume, String> {
        self.cluster
            .run(self.cluster.client().volume(self.name))
            .map_err(|error| error.to_string())
    }

    /// Waits until the status of the volume's checksums meets a condition.
    pub fn wait_checksums(&self, what: &str, holds: impl Fn(&ChecksumStatus) -> bool) -> anyhow::Result<()> {
        wait::that(wait::LONG, &format!("{} {what}", self.name), || {
            Ok(
                match self
                    .cluster
                    .run(self.cluster.client().volume(self.name))
                    .map(|volume| volume.checksums)
                {
                    Ok(status) if holds(&status) => Ok(()),
                    other => Err(format!("{other:?}")),
                },
            )
        })
    }

    /// Reads every replica against its checksums, and fails on any finding.
    pub fn check_scrub_is_clean(&self) -> anyhow::Result<()> {
        self.wait_checksums("has checksums", |status| {
            status.state == stor_api::objects::ChecksumState::On
        })?;
        let (status, stdout, stderr) = self
            .cluster
            .storctl(&["volume", "scrub", self.name, "--check", "--wait", "--rate", "4Gi"])?;
        ensure!(status == 0, "{stdout}{stderr}");
        Ok(())
    }

    /// Waits until every replica is in sync.
    pub fn wait_in_sync(&self) -> anyhow::Result<ApiVolume> {
        wait::that(
            wait::LONG,
            &format!("every replica of {} is in sync", self.name),
            || {
                Ok(self.try_get().and_then(|info| {
                    let all = info.replicas.iter().all(|r| r.state == ReplicaState::InSync);
                    if all && info.state == VolumeState::Healthy {
                        Ok(info)
                    } else {
                        Err(format!("{:?} {:?} {:?}", info.state, info.reason, info.replicas))
                    }
                }))
            },
        )
    }

    /// Waits until the replica on `node` is in the in-sync set (`in_sync` is true) or out of it (false).
    pub fn wait_membership(&self, node: &str, in_sync: bool) -> anyhow::Result<ApiVolume> {
        let label = if in_sync { "in" } else { "out of" };
        let label = format!("{} has {node} {label} the in-sync set", self.name);
        wait::that(wait::LONG, &label, || {
            Ok(self.try_get().and_then(|info| {
                if info
                    .replicas
                    .iter()
                    .any(|r| r.node == node && r.in_sync == in_sync)
                {
                    Ok(info)
                } else {
                    Err(format!("{:?}", info.replicas))
                }
            }))
        })
    }

    /// Attaches the volume on `node` and waits until it is served.
    pub fn attach(&self, node: &str, transport: &str, force: bool) -> anyhow::Result<Attachment> {
        self.cluster
            .run(
                self.cluster
                    .client()
                    .send(calls::attach(self.name, &attachment_spec(node, transport, force))),
            )
            .with_context(|| format!("attaching {} on {node}", self.name))?;
        self.wait_attached(node)
    }

    /// Waits until the volume is served on `node`.
    pub fn wait_attached(&self, node: &str) -> anyhow::Result<Attachment> {
        let label = format!("{} is attached on {node}", self.name);
        wait::that(wait::LONG, &label, || {
            Ok(self.try_get().and_then(|info| {
                let found = info.attachments.iter().find(|a| a.node == node);
                match found {
                    Some(a) if a.state == AttachmentState::Attached => Ok(a.clone()),
                    other => Err(format!("{other:?}")),
                }
            }))
        })
    }

    /// Attaches the volume on the diskless node, with NBD over a unix socket.
    pub fn attach_socket(&self) -> anyhow::Result<Medium> {
        self.medium(&self.attach(CLIENT, "socket", false)?)
    }

    /// Requests an attachment on `node` and checks that the volume is not served for `duration`. Returns the
    /// reported reason.
    pub fn check_not_served(&self, node: &str, duration: Duration) -> anyhow::Result<String> {
        let spec = attachment_spec(node, "socket", false);
        if let Err(error) = self
            .cluster
            .run(self.cluster.client().send(calls::attach(self.name, &spec)))
        {
            return Ok(error.to_string());
        }
        let start = Instant::now();
        loop {
            let info = self.get()?;
            if info
                .attachments
                .iter()
                .any(|a| a.state == AttachmentState::Attached)
            {
                bail!("{} is unexpectedly served on {node}: {info:?}", self.name);
            }
            if start.elapsed() > duration {
                let reasons: Vec<String> = info.attachments.into_iter().map(|a| a.reason).collect();
                return Ok(format!("{:?} {} {reasons:?}", info.state, info.reason));
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// The device or socket through which clients access an attachment.
    pub fn medium(&self, attachment: &Attachment) -> anyhow::Result<Medium> {
        Medium::of(attachment).with_context(|| format!("there is no device and no socket: {attachment:?}"))
    }

    /// The volume's attachment on `node`.
    pub fn attachment(&self, node: &str) -> anyhow::Result<Attachment> {
        let info = self.get()?;
        let found = info.attachments.iter().find(|a| a.node == node);
        found
            .cloned()
            .with_context(|| format!("{} is not attached on {node}: {info:?}", self.name))
    }

    /// Detaches the volume from `node` and waits until it has no attachments.
    pub fn detach(&self, node: &str) -> anyhow::Result<()> {
        self.cluster
            .run(self.cluster.client().send(calls::detach(self.name, node, false)))?;
        wait::that(wait::LONG, &format!("{} is detached", self.name), || {
            Ok(self.try_get().and_then(|info| match info.attachments.as_slice() {
                [] => Ok(()),
                some => Err(format!("{some:?}")),
            }))
        })
    }

    /// The pid of the volume's engine on `node`. Fails unless there is exactly one.
    pub fn engine(&self, node: &str) -> anyhow::Result<i32> {
        let found = self.engines(node)?;
        match found.as_slice() {
            [pid] => Ok(*pid),
            other => bail!("expected one engine for {}, found {other:?} on {node}", self.name),
        }
    }

    /// The pids of all of the volume's engines on `node`.
    pub fn engines(&self, node: &str) -> anyhow::Result<Vec<i32>> {
        let id = self.get()?.id;
        let dir = self.cluster.dir().join(node);
        Ok(process::with_arguments(&dir, &["engine", &id]))
    }

    // ---- replica contents -----------------------------------------------------------------------

    /// The data file and the metadata file of the replica on `node`.
    pub fn files(&self, node: &str) -> anyhow::Result<(PathBuf, PathBuf)> {
        let info = self.get()?;
        let replica = info
            .replicas
            .iter()
            .find(|r| r.node == node)
            .with_context(|| format!("{} has no replica on {node}", self.name))?;
        let dir = self.cluster.dir().join(node).join("pool").join(&info.id);
        Ok((
            dir.join(format!("r{}.data", replica.id)),
            dir.join(format!("r{}.meta", replica.id)),
        ))
    }

    /// Checks that all replicas are identical. The volume must be detached.
    pub fn check_replicas_identical(&self) -> anyhow::Result<()> {
        let info = self.get()?;
        ensure!(info.attachments.is_empty(), "{} is attached", self.name);
        // A replica that still needs a resync may legitimately differ.
        let in_sync = info.replicas.iter().all(|replica| replica.in_sync);
        ensure!(in_sync, "not all replicas are in sync: {:?}", info.replicas);
        let open = |node: &String| {
            let (data, _) = self.files(node)?;
            File::open(&data).with_context(|| format!("opening {}", data.display()))
        };
        let nodes: Vec<_> = info.replicas.iter().map(|replica| &replica.node).collect();
        let Some((first, others)) = nodes.split_first() else {
            return Ok(());
        };
        for node in others {
            let (expected, found) = (open(first)?, open(node)?);
            let (mut differ, mut at) = (0, None);
            // Compare in chunks, because a whole replica does not fit in the memory of a small machine.
            for offset in (0..info.size_bytes).step_by(COMPARE_CHUNK_BYTES) {
                let (a, b) = (read_chunk(&expected, offset)?, read_chunk(&found, offset)?);
                if a != b {
                    let blocks = a.chunks(BLOCK).zip(b.chunks(BLOCK));
                    differ += blocks.filter(|(a, b)| a != b).count();
                    let byte = a.iter().zip(&b).position(|(a, b)| a != b).unwrap_or(0);
                    at.get_or_insert(offset + byte as u64);
                }
            }
            if let Some(at) = at {
                bail!(
                    "the replicas of {} on {first} and {node} differ in {differ} blocks, first at byte {at}",
                    self.name
                );
            }
        }
        Ok(())
    }

    /// Checks that every replica contains all acknowledged writes. The volume must be detached.
    pub fn verify_replicas(&self, history: &History) -> anyhow::Result<()> {
        for replica in self.get()?.replicas {
            let (data, _) = self.files(&replica.node)?;
            let file = File::open(&data)?;
            let length = file.metadata()?.len();
            let read = |offset: u64, into: &mut [u8]| {
                into.fill(0);
                let left = usize::try_from(length.saturating_sub(offset))?.min(into.len());
                let part = into.get_mut(..left).unwrap_or_default();
                Ok(file.read_exact_at(part, offset)?)
            };
            let written = history.clone().check(read);
            written.with_context(|| format!("verifying the replica of {} on {}", self.name, replica.node))?;
        }
        Ok(())
    }

    /// Writes each of the first `slots` blocks once, in batches, and flushes.
    pub fn fill(&self, medium: &Medium, slots: usize) -> anyhow::Result<History> {
        const BLOCKS_PER_WRITE: usize = 64;
        let mut history = History::new(0, slots);
        let mut open = medium.open()?;
        let all: Vec<u64> = history.slots().collect();
        for slots in all.chunks(BLOCKS_PER_WRITE) {
            let mut bytes = Vec::new();
            let mut numbers = Vec::new();
            for slot in slots {
                let number = history.send(*slot)?;
                bytes.extend(block::fill(*slot, number));
                numbers.push((*slot, number));
            }
            open.write(slots.first().copied().unwrap_or(0) * BLOCK as u64, &bytes)?;
            for (slot, number) in numbers {
                history.acknowledged(slot, number)?;
            }
        }
        open.flush()?;
        Ok(history)
    }

    /// Attaches the volume on the diskless node, writes as [`Volume::fill`] does, and detaches it again.
    pub fn fill_and_detach(&self, slots: usize) -> anyhow::Result<History> {
        let history = self.fill(&self.attach_socket()?, slots)?;
        self.detach(CLIENT)?;
        Ok(history)
    }

    /// Reads the volume through an attachment and checks that it contains all acknowledged writes.
    pub fn verify(&self, medium: &Medium, history: &mut History) -> anyhow::Result<()> {
        let mut open = medium.open()?;
        let written = history.check(|offset, into| Ok(open.read(offset, into)?))?;
        println!("{}: {written} slots contain the acknowledged data", self.name);
        Ok(())
    }

    /// Waits until all replicas are in sync, reads all data back, detaches, and compares the replicas with
    /// each other and with the acknowledged writes.
    pub fn verify_and_detach(&self, node: &str, medium: &Medium, mut history: History) -> anyhow::Result<()> {
        self.wait_in_sync()?;
        self.verify(medium, &mut history)?;
        self.detach(node)?;
        self.check_replicas_identical()?;
        self.verify_replicas(&history)
    }
}

/// Reads one chunk of a replica. Bytes beyond the end of the file read as zeroes.
fn read_chunk(file: &File, offset: u64) -> anyhow::Result<Vec<u8>> {
    let mut bytes = vec![0; COMPARE_CHUNK_BYTES];
    let mut filled = 0;
    while let Some(rest) = bytes.get_mut(filled..).filter(|rest| !rest.is_empty()) {
        match file.read_at(rest, offset + filled as u64)? {
            0 => break,
            count => filled += count,
        }
    }
    Ok(bytes)
}

/// A volume with two replicas, which leaves a test cluster one spare node.
pub fn spec(name: &str, size: u64) -> VolumeSpec {
    VolumeSpec {
        name: name.to_owned(),
        size_bytes: size,
        replicas: Some(2),
        ..VolumeSpec::default()
    }
}

/// An attachment spec for `node` and `transport`.
pub fn attachment_spec(node: &str, transport: &str, force: bool) -> AttachmentSpec {
    AttachmentSpec {
        node: node.to_owned(),
        transport: Some(transport.to_owned()),
        force,
        ..AttachmentSpec::default()
    }
}
