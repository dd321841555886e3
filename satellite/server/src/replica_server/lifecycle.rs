//! The lifecycle of served replicas.
//!
//! Replicas in the agent's desired state are created, opened and first read on separate threads, a few at a
//! time per pool, with retries after a failure. A replica that leaves the desired state is closed once it has
//! no operations in flight.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use stor_host::lock;
use stor_replication::replica::Event;
use stor_satellite_storage::pool::file::snapshot::RestoreProgress;
use stor_satellite_storage::pool::replica::open::OpenError;

use super::event_loop::{Key, Loop, Slot, now, pool_of};
use super::replica::Served;
use super::shared::Shared;
use super::{ReplicaSpec, ReplicaState};

/// Maximum number of replicas of one pool that are created or opened concurrently, by all data threads. A
/// pool with a hung disk blocks only its own replicas.
const MAX_OPENS_PER_POOL: usize = 2;
/// Delay before retrying files that could not be opened.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Retry delay while the last I/O of a killed process is still in flight.
const IN_USE_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Whether the replica is created from a snapshot.
fn is_restored(spec: &ReplicaSpec) -> bool {
    spec.create.is_some() && spec.source.is_some()
}

/// One of a pool's [`MAX_OPENS_PER_POOL`]. The opening thread holds it, so a stalled data thread holds none.
struct OpenPermit {
    shared: Arc<Shared>,
    limit: (PathBuf, bool),
}

impl OpenPermit {
    fn acquire(shared: &Arc<Shared>, spec: &ReplicaSpec, is_rescued: bool) -> Option<Self> {
        // Restores have their own limit. Copying a snapshot can take an hour and must not block other opens.
        let limit = (pool_of(spec), is_restored(spec) || is_rescued);
        let mut opening = lock(&shared.opening);
        let busy = opening.entry(limit.clone()).or_default();
        (*busy < MAX_OPENS_PER_POOL).then(|| {
            *busy += 1;
            let shared = Arc::clone(shared);
            Self { shared, limit }
        })
    }
}

impl Drop for OpenPermit {
    fn drop(&mut self) {
        if let Some(busy) = lock(&self.shared.opening).get_mut(&self.limit) {
            *busy = busy.saturating_sub(1);
        }
        for thread in self.shared.threads() {
            thread.post(|inbox| inbox.open_finished = true);
        }
    }
}

impl Loop<'_> {
    /// Applies the changes from the agent and from other threads.
    pub(super) fn process_inbox(&mut self) {
        let inbox = std::mem::take(&mut *lock(&self.mailbox.inbox));
        self.opens_due |= inbox.open_finished;
        for (key, finding) in inbox.findings {
            self.close_faulty(key, finding);
        }
        for (key, request) in inbox.fills {
            self.fill_request(key, request);
        }
        for pool in inbox.full_pools {
            self.reclaim_space_in(&pool);
        }
        for pool in inbox.freed_pools {
            self.space_available(&pool);
        }
        for (volume, snapshot, replica) in inbox.unwanted {
            let key = (volume, replica);
            self.abort_cow(key, "the snapshot is no longer needed", Some(snapshot));
            self.close_when_idle(key);
        }
        if let Some((generation, wanted)) = inbox.wanted {
            self.generation = generation;
            for (key, spec) in wanted {
                self.apply_desired_state(key, spec);
            }
        }
    }

    /// Applies the desired state that the agent has set for a replica.
    fn apply_desired_state(&mut self, key: Key, spec: Option<ReplicaSpec>) {
        self.mark_changed(key);
        let Some(spec) = spec else {
            return self.remove_replica(key);
        };
        let is_same = self.wanted.get(&key) == Some(&spec);
        let mut is_closing = false;
        match self.slots.get_mut(&key) {
            Some(Slot::Served(served)) => {
                served.spec.snapshots.clone_from(&spec.snapshots);
                served.spec.relative.clone_from(&spec.relative);
                is_closing = served.closing;
            }
            // Retry a failed replica immediately only if its spec changed, for example if it must now be created.
            // The spec is resent after every scan and each retry triggers a scan, so always retrying would loop.
            Some(Slot::Failed { .. }) if is_same => {}
            Some(Slot::Failed { .. }) | None => self.open_again(key),
            Some(Slot::Opening(_)) => {}
        }
        self.wanted.insert(key, spec);
        if is_closing {
            // The replica must be reopened, and its volume must not wait for a snapshot.
            self.abort_cow(key, "the replica is being reopened", None);
            self.close_when_idle(key);
        }
        self.record_format(key);
        self.grow_if_wanted(key);
        self.apply_checksums(key);
    }

    /// Brings the format in a served replica's superblock up to date.
    pub(super) fn record_format(&mut self, key: Key) {
        if let Some(format) = self.wanted.get(&key).and_then(|spec| spec.format.clone()) {
            self.step(key, Event::Format(format));
        }
    }

    fn remove_replica(&mut self, key: Key) {
        self.wanted.remove(&key);
        self.last_errors.remove(&key);
        self.rescues.remove(&key);
        self.backoff.retain(|other| *other != key);
        match self.slots.get_mut(&key) {
            Some(Slot::Served(_)) => {
                self.stop_serving(key, "the replica is being closed");
                // Complete its snapshots before closing, because they may be the only remaining snapshot
                // replicas.
                self.advance_cow(key);
                self.close_when_idle(key);
            }
            Some(Slot::Failed { .. }) => {
                self.slots.remove(&key);
            }
            Some(Slot::Opening(_)) | None => {}
        }
    }

    /// Empties a replica's slot, so that it is opened if it is still wanted.
    pub(super) fn open_again(&mut self, key: Key) {
        self.slots.remove(&key);
        self.unopened.insert(key);
        self.opens_due = true;
    }

    /// Stops accepting requests for a replica and closes its connections.
    pub(super) fn stop_serving(&mut self, key: Key, reason: &str) {
        if let Some(Slot::Served(served)) = self.slots.get_mut(&key) {
            served.closing = true;
            for conn in served.conns.clone() {
                self.drop_conn(conn, reason);
            }
            self.step(key, Event::Closing);
        }
    }

    pub(super) fn close_when_idle(&mut self, key: Key) {
        let can_close = |served: &Served| served.closing && served.is_idle() && served.cow.is_idle();
        let closable = matches!(self.slots.get(&key), Some(Slot::Served(served)) if can_close(served));
        if closable && let Some(Slot::Served(served)) = self.slots.remove(&key) {
            if let Some(rescue) = self.rescues.get(&key) {
                lock(rescue).disk_failed = served.core().superblock().failed;
            }
            served.close(&mut self.reactor);
            self.open_again(key);
            self.changed.insert(key);
            // The replica may still be in the desired state. Wake the loop, so that the next iteration
            // reopens it without waiting for an event.
            self.due.insert((now(), key));
        }
    }

    /// Starts creating or opening the desired replicas that are not open.
    pub(super) fn start_opens(&mut self) {
        if !std::mem::take(&mut self.opens_due) {
            return;
        }
        self.unopened
            .retain(|key| self.wanted.contains_key(key) && !self.slots.contains_key(key));
        let missing = self
            .unopened
            .iter()
            .filter_map(|key| self.wanted.get_key_value(key));
        let permitted = |(key, spec)| {
            Some((
                OpenPermit::acquire(self.shared, spec, self.rescues.contains_key(key))?,
                spec.clone(),
            ))
        };
        for (permit, spec) in missing.filter_map(permitted).collect::<Vec<_>>() {
            let key = (spec.volume, spec.replica);
            let restored = Arc::new(RestoreProgress::default());
            let progress = Arc::clone(&restored);
            let (sender, waker) = (self.open_results.0.clone(), self.reactor.waker());
            let rescue = self.rescues.get(&key).cloned();
            let thread = std::thread::Builder::new()
                .name("make-replica".to_owned())
                .spawn(move || {
                    let result = match rescue {
                        Some(rescue) => lock(&rescue).reopen(&spec, &progress),
                        None => spec.store.open(&spec, &progress),
                    };
                    drop(permit);
                    // The receiver lives as long as the process.
                    drop(sender.send((key, result)));
                    waker.wake();
                });
            match thread {
                Ok(_) => {
                    self.slots.insert(key, Slot::Opening(restored));
                }
                Err(error) => {
                    self.retry_later(
                        key,
                        ReplicaState::Failed(format!("cannot start a thread to open the replica: {error}")),
                        RETRY_INTERVAL,
                    );
                }
            }
            self.changed.insert(key);
        }
    }

    pub(super) fn process_open_results(&mut self) {
        while let Ok((key, result)) = self.open_results.1.try_recv() {
            self.changed.insert(key);
            self.slots.remove(&key);
            let Some(spec) = self.wanted.get(&key).cloned() else {
                continue;
            };
            match result.and_then(|files| self.serve_files(key, spec, files)) {
                Ok(()) => {}
                Err(error @ OpenError::InUse { .. }) => {
                    tracing::debug!(volume = %key.0, replica = %key.1, %error, "the replica is still in use");
                    self.retry_later(key, ReplicaState::Opening, IN_USE_RETRY_INTERVAL);
                }
                Err(error) => {
                    let state = match &error {
                        OpenError::Missing => ReplicaState::Missing,
                        damaged if damaged.is_damage() => ReplicaState::Damaged(error.to_string()),
                        _ => ReplicaState::Failed(error.to_string()),
                    };
                    if self.record_error(key, &state) {
                        tracing::warn!(volume = %key.0, replica = %key.1, %error, "cannot serve the replica");
                    }
                    self.retry_later(key, state, RETRY_INTERVAL);
                }
            }
        }
    }

    fn retry_later(&mut self, key: Key, state: ReplicaState, delay: Duration) {
        let retry_at = now() + delay;
        self.due.insert((retry_at, key));
        self.slots.insert(key, Slot::Failed { state, retry_at });
        self.changed.insert(key);
    }
}
