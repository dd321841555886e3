//! Invariant 7: a volume serves while it has good replicas, and a majority of the controllers is up.
//!
//! Each request of a step is held to that. So is a writer on a volume of its own, which runs through every step.

use std::io::ErrorKind;
use std::sync::{Arc, Mutex, Weak, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use stor_api::objects::{Attachment, AttachmentState, Replica, ReplicaState, Volume};
use stor_host::lock;
use stor_tests::block::{self, BLOCK};
use stor_tests::cluster::CLIENT;
use stor_tests::medium::{Medium, VolumeHandle};
use stor_tests::nbd::Failure;
use stor_tests::wait;

use super::io::BLOCK_BYTES;
use super::verdicts::{STALLED, WRONG_BYTE};
use super::world::World;

/// The volume of the writer. The other steps and the model leave it alone.
pub(super) const STEADY_VOLUME: &str = "steady";
const SLOTS: usize = 61;
const WRITE_INTERVAL: Duration = Duration::from_millis(25);
/// A wait for I/O looks at the cluster this often, to see whether it still has to serve.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// What the writer has seen. It ends when this is dropped.
#[derive(Debug, Default)]
pub(super) struct Progress {
    rounds: u64,
    /// The last request that was answered with an error.
    error: Option<String>,
    wrong_block: Option<String>,
    /// The volume has had to serve since the previous step.
    was_owed: bool,
}

/// Writes one block after the other, and reads the oldest. It has no timeout, so no request overtakes another.
fn keep_writing(medium: &Medium, interval: Duration, progress: &Weak<Mutex<Progress>>) {
    // The last acknowledged write of each slot, and the last one that was sent.
    let (mut slots, mut connection, mut bytes) = ([(0, 0); SLOTS], None, [0; BLOCK]);
    for (number, slot) in (1..).zip((0..SLOTS).cycle()) {
        thread::sleep(interval);
        connection = connection.or_else(|| medium.open().ok());
        let (allowed, index) = (slots[slot].0..=slots[slot].1, slot as u64);
        let result = connection.as_mut().map(|client| {
            client.read(index * BLOCK_BYTES, &mut bytes)?;
            slots[slot].1 = number;
            client.write(index * BLOCK_BYTES, &block::fill(index, number))
        });
        let Some(progress) = progress.upgrade() else {
            return;
        };
        let mut progress = lock(&progress);
        match result {
            Some(Ok(())) => {
                (slots[slot].0, progress.rounds) = (number, progress.rounds + 1);
                let found = block::number(index, &bytes);
                if !found.as_ref().is_ok_and(|found| allowed.contains(found)) {
                    progress.wrong_block =
                        Some(format!("block {index} must be {allowed:?}, but is {found:?}"));
                }
            }
            Some(Err(Failure::Rejected(error))) => progress.error = Some(error.to_string()),
            Some(Err(Failure::Lost(_))) | None => connection = None,
        }
    }
}

impl World {
    /// Creates and attaches a volume for a client that runs beside the steps, unless it exists.
    pub(super) fn provide_unmodelled(&mut self, name: &str, size: &str) -> anyhow::Result<Option<Medium>> {
        if self.listed(name).is_none() {
            self.site
                .storctl(&format!("volume create {name} {size} --replicas 2"))?;
            let transport = &self.site.transport;
            self.site.storctl(&format!(
                "volume attach {name} --node {CLIENT} --transport {transport}"
            ))?;
            self.observe()?;
        }
        Ok(self.medium(name).filter(|_| self.must_serve(name)))
    }

    /// The step `steady`.
    pub(super) fn start_writer(&mut self) -> anyhow::Result<()> {
        let medium = self.provide_unmodelled(STEADY_VOLUME, "4Mi")?;
        let medium = medium.context("the writer's volume does not serve")?;
        let progress = Arc::downgrade(self.writer.insert(Arc::default()));
        let interval = WRITE_INTERVAL * self.site.slowness();
        thread::spawn(move || keep_writing(&medium, interval, &progress));
        Ok(())
    }

    /// One of the attachments of a volume. The steps take turns among those of a shared one. One that is being detached
    /// is used only if there is no other.
    pub(super) fn medium(&self, name: &str) -> Option<Medium> {
        let all = &self.listed(name)?.attachments;
        let staying: Vec<_> = all.iter().filter(|one| stays(one)).collect();
        let turn = self.steps.len().checked_rem(staying.len());
        Medium::of(turn.map(|turn| staying[turn]).or(all.first())?)
    }

    /// Whether an earlier write may still be executed after the next request.
    pub(super) fn may_be_overtaken(&self, name: &str) -> bool {
        self.listed(name).is_some_and(|volume| {
            let is_pending =
                |(id, request): &(String, thread::JoinHandle<()>)| *id == volume.id && !request.is_finished();
            self.unanswered.iter().any(is_pending) || self.is_busy && volume.attachments.len() > 1
        })
    }

    pub(super) fn listed(&self, name: &str) -> Option<&Volume> {
        let mut all = self.view.unmodelled.iter().chain(&self.view.volumes);
        all.find(|one| one.name == name)
    }

    /// Whether the test has left alone a replica that is in sync.
    pub(super) fn is_reliable(&self, volume: &Volume, replica: &Replica) -> bool {
        replica.in_sync
            && replica.state != ReplicaState::Deleting
            && !self.is_faulty(&replica.node)
            && !self.harmed.contains(&(volume.id.clone(), replica.node.clone()))
    }

    /// Whether a good copy of a damaged block of the volume can be out of reach.
    pub(super) fn has_unreliable_replica(&self, name: &str) -> bool {
        let is_whole = |volume: &Volume| volume.replicas.iter().all(|one| self.is_reliable(volume, one));
        !self.listed(name).is_some_and(is_whole)
    }

    /// Whether the volume must serve, by the last listing.
    pub(super) fn must_serve(&self, name: &str) -> bool {
        let Some(volume) = self.listed(name) else {
            return false;
        };
        let controllers = self.site.cluster.controllers();
        let working = controllers.iter().filter(|one| !self.is_faulty(one)).count();
        let reliable = volume.replicas.iter().filter(|one| self.is_reliable(volume, one));
        2 * working > controllers.len()
            && reliable.count() >= volume.min_in_sync.into()
            && volume.attachments.iter().any(stays)
            // A node that the leader wrongly takes for offline has no listed device.
            && (self.medium(name).is_some() || volume.attachments.iter().any(is_unknown))
            && !self.may_have_lost_writes(&volume.id)
            && !self.is_faulty(name)
            && volume.attachments.iter().all(|one| !self.is_faulty(&one.node))
    }

    /// Lets a wait for I/O go on while the volume must serve. Returns false if it need not.
    fn waits_for(&mut self, name: &str, start: Instant) -> anyhow::Result<bool> {
        if !self.must_serve(name) || self.observe()? && !self.must_serve(name) {
            return Ok(false);
        }
        ensure!(
            start.elapsed() < wait::LONG,
            "{STALLED}: {name} does not answer: {:?}",
            self.listed(name)
        );
        Ok(true)
    }

    /// Lets `send` make its requests in a thread, because those to a device cannot be cancelled. Stops waiting for it
    /// once the volume need not serve. Returns `None` if the volume cannot be opened.
    fn attempt<T: Send + 'static>(
        &mut self,
        name: &str,
        start: Instant,
        send: impl FnOnce(&mut VolumeHandle) -> Result<T, Failure> + Send + 'static,
    ) -> anyhow::Result<Option<Result<T, Failure>>> {
        let (Some(medium), Some(id)) = (self.medium(name), self.id_of(name)) else {
            return Ok(None);
        };
        let (sender, receiver) = mpsc::sync_channel(1);
        let request = thread::spawn(move || {
            let result = medium.open().ok().map(|mut handle| send(&mut handle));
            _ = sender.send(result);
        });
        loop {
            if let Ok(result) = receiver.recv_timeout(LOOK_INTERVAL * self.site.slowness()) {
                return Ok(result);
            }
            if !self.waits_for(name, start)? && start.elapsed() > self.site.patience {
                self.unanswered.push((id, request));
                return Ok(Some(Err(Failure::Lost(ErrorKind::TimedOut.into()))));
            }
        }
    }

    /// Sends requests, again and again while the volume must serve. Returns `None` if none could be sent.
    pub(super) fn request<T: Send + 'static>(
        &mut self,
        name: &str,
        send: impl FnOnce(&mut VolumeHandle) -> Result<T, Failure> + Clone + Send + 'static,
    ) -> anyhow::Result<Option<Result<T, Failure>>> {
        let (start, mut result) = (Instant::now(), None);
        loop {
            result = self.attempt(name, start, send.clone())?.or(result);
            match &result {
                Some(Ok(_)) => return Ok(result),
                Some(Err(Failure::Rejected(error))) => {
                    let is_owed = self.observe()? && self.must_serve(name);
                    ensure!(!is_owed, "{STALLED}: a request to {name} has failed: {error}");
                    return Ok(result);
                }
                Some(Err(Failure::Lost(_))) | None => {}
            }
            if !self.waits_for(name, start)? {
                return Ok(result);
            }
            thread::sleep(LOOK_INTERVAL);
        }
    }

    /// Checks that the writer has had no error during a step, and goes on after it.
    pub(super) fn check_writer(&mut self) -> anyhow::Result<()> {
        let Some(progress) = self.writer.clone() else {
            return Ok(());
        };
        // One round may have begun before the step.
        let (goal, start) = (lock(&progress).rounds + 2, Instant::now());
        let (mut is_owed, mut looked) = (self.must_serve(STEADY_VOLUME), start);
        while is_owed && lock(&progress).rounds < goal {
            thread::sleep(WRITE_INTERVAL / 2);
            if looked.elapsed() > LOOK_INTERVAL * self.site.slowness() {
                is_owed = self.waits_for(STEADY_VOLUME, start)?;
                looked = Instant::now();
            }
        }
        let mut progress = lock(&progress);
        // A device that has lost a write fails, so this holds after a power cut too.
        if let Some(block) = &progress.wrong_block {
            bail!("{WRONG_BYTE}: in the writer's volume, {block}");
        }
        if let Some(error) = progress.error.take().filter(|_| is_owed && progress.was_owed) {
            bail!("{STALLED}: a request of the writer has failed: {error}");
        }
        progress.was_owed = is_owed;
        Ok(())
    }
}

fn stays(attachment: &Attachment) -> bool {
    attachment.state != AttachmentState::Detaching
}

fn is_unknown(attachment: &Attachment) -> bool {
    attachment.state == AttachmentState::Unknown
}
