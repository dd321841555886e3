//! Invariant 7: a volume serves while it has good replicas, and a majority of the controllers is up.
//!
//! Each request of a step is held to that. So is a writer on a volume of its own, which runs through every step.

use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use stor_api::objects::{Replica, ReplicaState, Volume};
use stor_host::lock;
use stor_tests::block::{self, BLOCK};
use stor_tests::cluster::CLIENT;
use stor_tests::wait;
use stor_transport::nbd::client::{Client, Failure};

use super::io::SECTOR;
use super::verdicts::{Outcome, STALLED, WRONG_BYTE};
use super::world::World;

/// The volume of the writer. The other steps and the model leave it alone.
pub(super) const STEADY_VOLUME: &str = "steady";
const SLOTS: usize = 61;
const WRITE_INTERVAL: Duration = Duration::from_millis(25);
/// A wait for I/O looks at the cluster this often, to see whether it still has to serve.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);

pub(super) type Connection = Client<UnixStream>;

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

fn socket_of(volume: &Volume) -> Option<&str> {
    let mut attachments = volume.attachments.iter();
    attachments.find_map(|one| Some(one.nbd_uri.split_once("?socket=")?.1))
}

fn connect(socket: &str, name: &str, timeout: Option<Duration>) -> Option<Connection> {
    let stream = UnixStream::connect(socket).ok()?;
    stream.set_read_timeout(timeout).ok()?;
    stream.set_write_timeout(timeout).ok()?;
    Client::negotiate(stream, name).ok()
}

/// Writes one block after the other, and reads the oldest. It has no timeout, so no request overtakes another.
fn keep_writing(socket: &str, progress: &Weak<Mutex<Progress>>) {
    // The last acknowledged write of each slot, and the last one that was sent.
    let (mut slots, mut connection, mut bytes) = ([(0, 0); SLOTS], None, [0; BLOCK]);
    for (number, slot) in (1..).zip((0..SLOTS).cycle()) {
        thread::sleep(WRITE_INTERVAL);
        connection = connection.or_else(|| connect(socket, STEADY_VOLUME, None));
        let (allowed, index) = (slots[slot].0..=slots[slot].1, slot as u64);
        let result = connection.as_mut().map(|client| {
            client.read(index * SECTOR, &mut bytes)?;
            slots[slot].1 = number;
            client.write(index * SECTOR, &block::fill(index, number))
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
    /// The step `steady`.
    pub(super) fn start_writer(&mut self) -> anyhow::Result<()> {
        for command in [
            format!("volume create {STEADY_VOLUME} 4Mi --replicas 2"),
            format!("volume attach {STEADY_VOLUME} --node {CLIENT} --transport socket"),
        ] {
            let answer = self.site.storctl(&command)?;
            ensure!(answer.outcome == Outcome::Done, "{}", answer.stderr);
        }
        self.observe()?;
        let socket = self.listed(STEADY_VOLUME).and_then(socket_of);
        let socket = socket.context("the writer's volume has no socket")?.to_owned();
        let progress = Arc::downgrade(self.writer.insert(Arc::default()));
        thread::spawn(move || keep_writing(&socket, &progress));
        Ok(())
    }

    fn listed(&self, name: &str) -> Option<&Volume> {
        let steady = self.view.steady.as_ref().filter(|_| name == STEADY_VOLUME);
        steady.or(self.view.volume(name)).map(|one| &one.volume)
    }

    /// Whether the test has left alone a replica that is in sync.
    fn is_reliable(&self, volume: &Volume, replica: &Replica) -> bool {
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
            && socket_of(volume).is_some()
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

    /// Sends requests, again and again while the volume must serve. Returns `None` if none could be sent.
    pub(super) fn request<T>(
        &mut self,
        name: &str,
        mut send: impl FnMut(&mut Self, &mut Connection) -> Result<T, Failure>,
    ) -> anyhow::Result<Option<Result<T, Failure>>> {
        let (start, mut result) = (Instant::now(), None);
        loop {
            let socket = self.listed(name).and_then(socket_of);
            if let Some(mut client) =
                socket.and_then(|socket| connect(socket, name, Some(self.site.patience)))
            {
                result = Some(send(self, &mut client));
            }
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
            if looked.elapsed() > LOOK_INTERVAL {
                is_owed = self.waits_for(STEADY_VOLUME, start)?;
                looked = Instant::now();
            }
        }
        let mut progress = lock(&progress);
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
