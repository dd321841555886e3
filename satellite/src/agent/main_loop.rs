//! The agent's main task: hands what is desired to those who make it so, collects what they see.

use std::sync::Arc;
use std::time::Duration;

use stor_proto::satellite as proto;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior};

use super::local_api::{self, Attached};
use super::quarantine::{self, Quarantine};
use super::session::Order;
use super::state_space::SpaceWatch;
use super::storage::{Done, Storage};
use super::{AgentError, Ending};
use crate::attach::{Volumes, process, transports};
use crate::desired::{Accepted, Desired, Store, StoreError};
use crate::pool::disk::lsblk::{Disk, Looks};
use crate::pool::disk::scan_cache::Disks;
use crate::pool::mounts::{self, Mount};
use crate::state_dir::Paths;

/// Between looks at the replica server while a replica is being opened, and otherwise: a volume is made
/// and attached in a few hundred milliseconds, of which this must be a small part.
const SERVER_LOOK: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(200));

/// What takes long is looked at more seldom: after this part of the time that it has taken.
const PART: u32 = 20;

/// Between looks at the node's disks.
const DISKS_LOOK: Duration = Duration::from_secs(10);

/// Between statuses that differ only in progress and counters.
const COUNTERS: Duration = Duration::from_secs(1);

/// Between attempts to write what could not be written.
const RETRY: Duration = Duration::from_secs(1);

/// How long a node that stops goes on serving replicas to engines elsewhere, which may be about to drain: nodes that
/// are stopped together end their own engines first. Engines that go on get by without it.
const LINGER: Duration = Duration::from_secs(5);

/// How long the replica server may take to close the replicas at the end.
const CLOSE_DEADLINE: Duration = Duration::from_secs(3);

/// How long a satellite that leaves its engines running then stays until these can do without its replicas: usually a second. A
/// container engine kills whatever has not ended ten seconds after it was told to.
const LET_GO: Duration = Duration::from_secs(5);

/// See the head of this file.
#[derive(Debug)]
pub(super) struct Node {
    paths: Paths,
    store: Store,
    storage: Storage,
    volumes: Volumes,
    status: watch::Sender<Option<Arc<proto::Status>>>,
    attached: watch::Sender<Vec<Attached>>,
    changed: Arc<Notify>,
    disks: Vec<Disk>,
    mounts: Vec<Mount>,
    state_space: SpaceWatch,
    looks: Looks,
    told: Instant,
    /// What a controller wants and could not be written.
    unwritten: Option<proto::Desired>,
    retried: Instant,
    /// The last trouble that was logged.
    said: String,
    /// The leader has refused this machine as a duplicate, and has sent no desired state since.
    quarantined: bool,
    /// When a write to the state directory last failed.
    write_failed: Option<Instant>,
}

enum Event {
    Desired(Box<proto::Desired>),
    Storage(Box<Done>),
    Volumes,
    Disks(Vec<Disk>, Vec<Mount>),
    Ordered(Box<Order>),
    Tick,
    End(Ending),
}

impl Node {
    pub(super) fn new(
        paths: Paths,
        store: Store,
        storage: Storage,
        volumes: Volumes,
        (status, attached): (
            watch::Sender<Option<Arc<proto::Status>>>,
            watch::Sender<Vec<Attached>>,
        ),
        changed: Arc<Notify>,
        looks: Looks,
    ) -> Self {
        Self {
            quarantined: Quarantine::load(&paths).key().is_some(),
            state_space: SpaceWatch::start(paths.root()),
            paths,
            store,
            storage,
            volumes,
            status,
            attached,
            changed,
            disks: Vec::new(),
            mounts: Vec::new(),
            looks,
            told: Instant::now(),
            unwritten: None,
            retried: Instant::now(),
            said: String::new(),
            write_failed: None,
        }
    }

    /// Runs until `ending` says how to end. Nothing else ends it: a state directory that cannot be written
    /// for a while must not take the node's replicas away.
    pub(super) async fn run(
        mut self,
        mut desired: mpsc::Receiver<proto::Desired>,
        mut storage: mpsc::Receiver<Done>,
        mut orders: mpsc::Receiver<Order>,
        mut ending: watch::Receiver<Option<Ending>>,
    ) {
        let (disks, mut seen) = mpsc::channel(1);
        let disks = tokio::spawn(watch_disks(self.looks, disks));
        let changed = Arc::clone(&self.changed);
        let (mut next_look, mut since) = (Instant::now(), None);
        if self.quarantined {
            // No pool is opened: its disks may be shared with the original.
            self.quarantine();
        } else {
            self.make_it_so();
        }
        loop {
            let event = tokio::select! {
                // Biased: the end must not wait behind a storm of news.
                biased;
                ending = ended(&mut ending) => Event::End(ending),
                Some(desired) = desired.recv() => Event::Desired(Box::new(desired)),
                Some(done) = storage.recv() => Event::Storage(Box::new(done)),
                Some((disks, mounts)) = seen.recv() => Event::Disks(disks, mounts),
                Some(order) = orders.recv() => Event::Ordered(Box::new(order)),
                () = changed.notified() => Event::Volumes,
                () = tokio::time::sleep_until(next_look) => Event::Tick,
            };
            // One replica that never comes must not slow down what is asked for now.
            since = since.filter(|_| !matches!(event, Event::Desired(_)));
            let news = match event {
                Event::End(ending) => {
                    // What is wanted from now on the next satellite hears. The session, which goes on, must not wait for this one.
                    let deaf = async {
                        while desired.recv().await.is_some() {}
                        std::future::pending::<()>().await;
                    };
                    tokio::select! {
                        () = self.end(ending) => {}
                        () = deaf => {}
                    }
                    break;
                }
                event => self.apply(event),
            };
            let now = Instant::now();
            since = since.or(Some(now)).filter(|_| self.storage.is_pending());
            let pause = since.map_or(SERVER_LOOK.1, |since| (now - since) / PART);
            next_look = now + pause.clamp(SERVER_LOOK.0, SERVER_LOOK.1);
            if news || self.told.elapsed() >= COUNTERS {
                self.tell();
            }
        }
        disks.abort();
    }

    /// Returns whether there may be something to tell.
    fn apply(&mut self, event: Event) -> bool {
        let mut news = true;
        match event {
            Event::Desired(desired) => {
                self.unwritten = None;
                self.accept(*desired);
            }
            Event::Storage(done) => {
                let written = self.storage.take(*done);
                self.trouble(written.map_err(AgentError::from));
            }
            Event::Disks(disks, mounts) => (self.disks, self.mounts) = (disks, mounts),
            Event::Ordered(order) => match *order {
                Order::Remove(remove) => self.storage.remove_orphans(remove),
                Order::FindChanges(find, answer) => self.storage.find_changes(&find, answer),
                Order::Quarantine if self.quarantined => {}
                Order::Quarantine => {
                    if let Some(restricted) = self.quarantine() {
                        self.storage.set(&restricted);
                    }
                }
            },
            Event::Volumes | Event::End(_) => {}
            Event::Tick => {
                news = false;
                self.storage.tick();
                if self.retried.elapsed() >= RETRY
                    && let Some(desired) = self.unwritten.take()
                {
                    self.accept(desired);
                }
            }
        }
        match self.storage.look_at_server() {
            Ok(changed) => news |= changed,
            Err(error) => self.trouble(Err(error.into())),
        }
        if self.volumes.any_ended()
            && !self.quarantined
            && let Some(desired) = self.store.desired()
        {
            self.volumes.set(desired);
        }
        news
    }

    /// Says once what cannot be written. What it is about is tried again.
    fn trouble(&mut self, done: Result<(), AgentError>) {
        let Err(error) = done else {
            return;
        };
        self.write_failed = Some(Instant::now());
        let text = error.to_string();
        if text != self.said {
            tracing::error!(%error, "the state directory cannot be written; trying again");
            self.said = text;
        }
    }

    fn accept(&mut self, desired: proto::Desired) {
        let revision = desired.revision;
        let paths = &self.paths;
        let accepted: Result<Accepted, AgentError> = self.store.accept(desired.clone(), |accepted| {
            for (volume, epoch) in &accepted.doubtful {
                paths.make_engine(*volume)?;
                if process::used_epoch(paths, *volume) < *epoch {
                    process::record_epoch(paths, *volume, *epoch)?;
                }
            }
            Ok(())
        });
        match accepted {
            Ok(Accepted { behind: true, .. }) => tracing::warn!(
                revision,
                "the controllers' catalogue is older than what this node has seen (restored from a backup?); \
                 nothing is stopped or deleted on its word"
            ),
            Ok(_) => tracing::debug!(revision, "desired state"),
            // Said by a controller, not by us: the session goes on, and so does what was desired before.
            Err(AgentError::Desired(StoreError::Message(error))) => {
                tracing::error!(revision, %error, "what the controller wants cannot be read; nothing was changed");
                return;
            }
            // What is not on disk is not acted on: after a crash, nobody would remember it.
            Err(error) => {
                self.unwritten = Some(desired);
                self.retried = Instant::now();
                return self.trouble(Err(error));
            }
        }
        self.said.clear();
        self.quarantined = false;
        self.make_it_so();
    }

    /// Ends the engines and their devices. Returns what is left of the desired state.
    fn quarantine(&mut self) -> Option<Desired> {
        tracing::error!(
            "another machine runs as this node; this one runs no engines and serves no replicas until it joins \
             with a new token"
        );
        (self.quarantined, self.unwritten) = (true, None);
        quarantine::kill_engines(&self.paths);
        let restricted = self.store.desired().map(quarantine::restrict);
        self.volumes
            .set(restricted.as_ref().unwrap_or(&Desired::default()));
        self.attached.send_replace(Vec::new());
        restricted
    }

    fn make_it_so(&mut self) {
        if let Some(desired) = self.store.desired() {
            self.storage.set(desired);
            self.volumes.set(desired);
            let attached = local_api::attached(desired);
            self.attached.send_if_modified(|known| {
                let changed = *known != attached;
                *known = attached;
                changed
            });
        }
    }

    /// Tells the session what is seen: at once when something changed, at times when only numbers did.
    fn tell(&mut self) {
        // A failed write is retried, so an error that lasts is recent.
        let failing = self.write_failed.is_some_and(|at| at.elapsed() < 5 * RETRY);
        let status = proto::Status {
            desired_revision: self.store.desired().map_or(0, |desired| desired.revision),
            pools: self.storage.pools(),
            left_pools: self.storage.left_pools(),
            replicas: self.storage.replicas(),
            engines: self.volumes.status(),
            disks: self.disks.iter().map(disk_message).collect(),
            mounts: self.mounts.iter().map(mount_message).collect(),
            history: self
                .store
                .desired()
                .map(|desired| desired.history.clone())
                .unwrap_or_default(),
            searched: self.storage.is_searched(),
            snapshots: self.storage.snapshot_copies(),
            state_directory: Some(self.state_space.report(if failing { &self.said } else { "" })),
            ublk_exhausted: transports::is_ublk_exhausted(),
            // The session knows.
            believed: String::new(),
            revoked: Vec::new(),
        };
        let known = self.status.borrow().clone();
        let news = known
            .as_deref()
            .is_none_or(|known| without_numbers(known) != without_numbers(&status));
        let due = self.told.elapsed() >= COUNTERS;
        if due {
            self.told = Instant::now();
        }
        if news || (due && known.as_deref() != Some(&status)) {
            self.status.send_replace(Some(Arc::new(status)));
        }
    }

    async fn end(&mut self, ending: Ending) {
        tracing::info!(?ending, "satellite ends");
        if ending == Ending::Halt {
            self.volumes.halt().await;
            self.linger().await;
        }
        self.storage.close();
        let deadline = Instant::now() + CLOSE_DEADLINE;
        while !self.storage.is_closed() {
            if Instant::now() >= deadline {
                tracing::warn!("some replicas are not closed in time; they are left as by a kill");
                break;
            }
            tokio::time::sleep(SERVER_LOOK.0).await;
        }
        if ending == Ending::Leave {
            self.volumes.let_go_of_replicas(Instant::now() + LET_GO).await;
        }
    }
}

impl Node {
    /// Goes on serving until no engine has a session with a replica any more, for a while.
    async fn linger(&self) {
        let deadline = Instant::now() + LINGER;
        if self.storage.sessions() > 0 {
            tracing::info!(
                engines = self.storage.sessions(),
                seconds = LINGER.as_secs(),
                "engines elsewhere use replicas of this node: waiting a while for them to end"
            );
        }
        while self.storage.sessions() > 0 && Instant::now() < deadline {
            tokio::time::sleep(SERVER_LOOK.0).await;
        }
    }
}

async fn ended(ending: &mut watch::Receiver<Option<Ending>>) -> Ending {
    match ending.wait_for(Option::is_some).await {
        Ok(ending) => ending.unwrap_or(Ending::Leave),
        // Whoever could say is gone: what runs must not be touched.
        Err(_) => Ending::Leave,
    }
}

async fn watch_disks(looks: Looks, disks: mpsc::Sender<(Vec<Disk>, Vec<Mount>)>) {
    let (known, mut said) = (Disks::default(), String::new());
    let mut interval = tokio::time::interval(DISKS_LOOK);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        match known.list(looks).await {
            Ok(found) => {
                said.clear();
                if disks.send((found, mounts().await)).await.is_err() {
                    return;
                }
            }
            Err(error) => {
                let text = error.to_string();
                if text != said {
                    tracing::warn!(%error, "the node's disks cannot be listed");
                    said = text;
                }
            }
        }
    }
}

/// The file systems that could hold pools; none while one of them hangs.
async fn mounts() -> Vec<Mount> {
    let listed = tokio::task::spawn_blocking(mounts::list);
    match tokio::time::timeout(DISKS_LOOK, listed).await {
        Ok(Ok(Ok(mounts))) => mounts,
        other => {
            tracing::debug!(?other, "the mounted file systems cannot be listed");
            Vec::new()
        }
    }
}

fn mount_message(mount: &Mount) -> proto::Mount {
    proto::Mount {
        path: mount.path.clone(),
        filesystem: mount.filesystem.clone(),
        capacity_bytes: mount.capacity,
        free_bytes: mount.free,
    }
}

fn disk_message(disk: &Disk) -> proto::Disk {
    proto::Disk {
        path: disk.path.clone(),
        size_bytes: disk.size,
        model: disk.model.clone(),
        serial: disk.serial.clone(),
        rotational: disk.rotational,
        in_use: disk.in_use.clone().unwrap_or_default(),
        wipeable: disk.left.is_some(),
        identity: Some(proto::DiskIdentity {
            wwid: disk.identity.wwid.clone(),
            boot_id: disk.identity.boot.clone(),
            number: disk.identity.number,
        }),
        content: match (&disk.left, &disk.content) {
            (Some(_), Some(content)) => content.text().to_owned(),
            _ => String::new(),
        },
    }
}

/// The status less what changes all the time.
fn without_numbers(status: &proto::Status) -> proto::Status {
    let mut status = status.clone();
    for mount in &mut status.mounts {
        mount.free_bytes = 0;
    }
    if let Some(directory) = &mut status.state_directory {
        directory.free_bytes = 0;
    }
    for pool in &mut status.pools {
        pool.free_bytes = 0;
        pool.metadata_used_bytes = 0;
    }
    for replica in &mut status.replicas {
        replica.allocated_bytes = 0;
    }
    for copy in &mut status.snapshots {
        (copy.allocated_bytes, copy.own_bytes, copy.own_unknown) = (0, 0, false);
    }
    for engine in &mut status.engines {
        engine.counters = None;
        engine.io_wait_seconds = 0;
        for fault in &mut engine.faults {
            (fault.latency_ms, fault.fastest_ms) = (0, 0);
        }
        for progress in &mut engine.syncing {
            (progress.total_bytes, progress.done_bytes) = (0, 0);
        }
    }
    status
}
