//! One fill on this node: it gets the blocks that requests wait for, gives them to the replica, and watches that.
//!
//! A job whose volume nobody can use yet fails like any other. Once the replica serves, the job outlasts every error,
//! because the volume may hold writes that exist nowhere else.

use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use stor_backup::job::{Assignment, Summary};
use stor_backup::{Progress, Settings};
use stor_host::lock;
use stor_proto::satellite::{BackupJobStatus, FillNode};
use stor_replication::bitmap::Bitmap;
use stor_replication::range::BLOCK;
use stor_replication::replica::{Content, DiskError};
use stor_satellite_network::peer_tls::Peers;
use stor_satellite_server::replica_server::{Fetcher, FillState, FillTarget, Reply, Server};
use stor_satellite_storage::pool::backing::Key;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};

use super::Remote;
use super::peers::Links;
use super::source::{Origin, Piece, SPAN_BLOCKS, Source, SourceError, piece};
use super::state::{Peer, State};
use crate::backup::outcome::{JobError, Outcome, STALL_TIMEOUT};
use crate::job::{Job, Signals, background_runtime};

/// The interval at which the replica is asked what it lacks, and the one while it is about to open or to be full.
const WATCH_INTERVALS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_millis(20));
/// The interval at which a waiting task checks what depends on the time.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The interval at which the blocks that the source lacks are tried again.
const RETRY_LOST_INTERVAL: Duration = Duration::from_secs(15);
/// The time that a stopped job gives its replica to close, and then the remote to remove the hold.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of fetches for waiting requests that run at a time.
const MAX_DEMANDS: usize = 32;
/// A view has no sweep that would read ahead, so it fetches this many blocks at once.
const VIEW_BLOCKS: u64 = 16;

/// What the leader and the desired state say about a fill.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Plan {
    pub(super) settings: Settings,
    /// The nodes in the order in which they are asked. `None` is this one.
    pub(super) nodes: Vec<Option<FillNode>>,
    pub(super) is_view: bool,
    pub(super) accepts_damage: bool,
    /// The catalogue does not list the replica as ready yet.
    pub(super) is_new: bool,
    /// It will before the replica is full.
    pub(super) serves_early: bool,
}

#[derive(Debug)]
pub(super) struct Filler {
    this: Weak<Self>,
    pub(super) key: Key,
    pub(super) origin: Origin,
    target: FillTarget,
    pub(super) remote: Arc<Remote>,
    pub(super) links: Links,
    pub(super) plan: watch::Sender<Plan>,
    /// `None` until the first attempt to open it has ended.
    pub(super) source: watch::Sender<Option<Result<Arc<Source>, SourceError>>>,
    pub(super) progress: Arc<Progress>,
    /// Present while the job's tasks run.
    runtime: Mutex<Option<Handle>>,
    demands: Semaphore,
    state: Mutex<State>,
    changed: Notify,
}

impl Filler {
    pub(super) fn start(
        assignment: &Assignment,
        (key, server): (Key, &Server),
        (peers, remote): (&Peers, Arc<Remote>),
        plan: &Plan,
    ) -> (Arc<Self>, Job<Box<Summary>, JobError>) {
        let origin = Origin::of(assignment, key.1);
        let filler = Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            key,
            state: Mutex::new(State::new(origin.identity().blocks())),
            origin,
            target: server.fill_target(key),
            remote,
            links: Links::new(peers.clone()),
            plan: watch::Sender::new(plan.clone()),
            source: watch::Sender::new(None),
            progress: Arc::default(),
            runtime: Mutex::default(),
            demands: Semaphore::new(MAX_DEMANDS),
            changed: Notify::new(),
        });
        filler.expect_peers(plan);
        let own = Arc::clone(&filler);
        (filler, Job::start("fill", move |signals| own.run(signals)))
    }

    pub(super) fn set_plan(&self, plan: Plan) {
        if *self.plan.borrow() != plan {
            self.update(|state| state.unobtainable.clear_range(0..state.unobtainable.len()));
            self.expect_peers(&plan);
            self.plan.send_replace(plan);
        }
    }

    fn expect_peers(&self, plan: &Plan) {
        let (now, names) = (Instant::now(), || {
            plan.nodes.iter().flatten().map(|node| &node.name)
        });
        let unheard = Peer {
            is_sweeping: (true, now),
            failed_at: None,
        };
        self.update(|state| {
            state.log.expect(names(), now);
            state.peers = names()
                .map(|name| (name.clone(), state.peers.get(name).copied().unwrap_or(unheard)))
                .collect();
        });
    }

    pub(super) fn has_opened(&self) -> bool {
        self.state().has_opened
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Changes the state, and wakes the tasks that wait for it.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.state());
        self.changed.notify_waiters();
        result
    }

    /// Waits until `check` returns something.
    pub(super) async fn until<T>(&self, mut check: impl FnMut(&mut State) -> Option<T>) -> T {
        loop {
            let changed = self.changed.notified();
            if let Some(result) = check(&mut self.state()) {
                return result;
            }
            drop(timeout(RECHECK_INTERVAL, changed).await);
        }
    }

    /// Runs a task until the job ends. Does nothing before its start or after its end.
    pub(super) fn spawn<F: Future<Output = ()> + Send + 'static>(&self, task: impl FnOnce(Arc<Self>) -> F) {
        let runtime = lock(&self.runtime).clone();
        if let Some((runtime, this)) = runtime.zip(self.this.upgrade()) {
            runtime.spawn(task(this));
        }
    }

    fn run(self: Arc<Self>, signals: &Signals) -> Outcome {
        let runtime = background_runtime("fill")?;
        *lock(&self.runtime) = Some(runtime.handle().clone());
        let outcome = runtime.block_on(Box::pin(async {
            let outcome = tokio::select! {
                () = signals.stopped() => Err(JobError::local("the job was stopped")),
                outcome = self.watch() => outcome,
                never = self.keep_source() => never,
                never = self.examine_damage() => never,
                never = self.sweep() => never,
                never = self.follow_peers() => never,
            };
            *lock(&self.runtime) = None;
            drop(timeout(2 * CLEANUP_TIMEOUT, self.release(signals, &outcome)).await);
            outcome
        }));
        match &outcome {
            Ok(summary) => {
                tracing::info!(volume = %self.key.0, summary.downloaded_bytes, "the replica is full");
            }
            Err(error) => {
                tracing::warn!(volume = %self.key.0, reason = error.message, "the fill has ended early");
            }
        }
        self.progress.cancel();
        // A share that hangs keeps the threads that read it, which write nothing.
        runtime.shutdown_background();
        outcome
    }

    /// Removes the hold, unless the replica still depends on it. That is so if a restored catalogue has lost the job.
    async fn release(&self, signals: &Signals, outcome: &Outcome) {
        let deadline = Instant::now() + CLEANUP_TIMEOUT;
        let is_abandoned = outcome.is_err() && !signals.is_stopped() && self.plan.borrow().is_new;
        while !is_abandoned && matches!(self.ask_replica().await, Some(FillState::Filling(..))) {
            if Instant::now() >= deadline {
                return;
            }
            sleep(WATCH_INTERVALS.1).await;
        }
        let settings = self.plan.borrow().settings.clone();
        if let Err(error) = Box::pin(self.origin.release(&settings)).await {
            tracing::info!(volume = %self.key.0, %error, "the hold on the backup stays until it expires");
        }
    }

    async fn ask_replica(&self) -> Option<FillState> {
        let (sender, answer) = oneshot::channel();
        self.target.state(Reply::new(|state| drop(sender.send(state))));
        answer.await.ok()?
    }

    /// Returns when the replica is full and the other nodes have read this one's log, or when the job has failed.
    async fn watch(&self) -> Outcome {
        let (total, mut retry_at) = (self.origin.data_bytes(), Instant::now());
        loop {
            let missing = match self.ask_replica().await {
                Some(FillState::Full) => break,
                Some(FillState::Filling(source, _)) if source != self.origin.identity() => {
                    return Err(JobError::local(
                        "the replica has begun to fill from another source",
                    ));
                }
                Some(FillState::Filling(_, missing)) => Some(missing),
                None => None,
            };
            let is_in_transit = missing
                .as_ref()
                .map_or(self.plan.borrow().is_new, Bitmap::is_clear);
            let now = Instant::now();
            self.update(|state| {
                let has_advanced =
                    state.missing.as_ref().map(Bitmap::count) != missing.as_ref().map(Bitmap::count);
                state.set_missing(missing);
                state.log.trim(now);
                if has_advanced
                    || state.source_error.is_none()
                        && state.store_error.is_none()
                        && state.unobtainable.is_clear()
                {
                    state.done.advanced_at = now;
                }
                if let Some(remaining) = state.remaining_bytes() {
                    state.done.record(total.saturating_sub(remaining), now);
                }
                if now >= retry_at {
                    retry_at = now + RETRY_LOST_INTERVAL;
                    state.unobtainable.clear_range(0..state.unobtainable.len());
                }
            });
            self.check_new_replica()?;
            let is_done = |state: &mut State| state.missing.as_ref()?.is_clear().then_some(());
            if is_in_transit {
                sleep(WATCH_INTERVALS.1).await;
            } else {
                drop(timeout(WATCH_INTERVALS.0, self.until(is_done)).await);
            }
        }
        self.update(|state| {
            state.missing = None;
            state.done.record(total, Instant::now());
        });
        self.until(|state| (state.log.unread(Instant::now()) == 0).then_some(()))
            .await;
        Ok(Box::new(self.summary(&self.state())))
    }

    /// Fails the job of a replica that nobody can use yet, unless waiting may help.
    fn check_new_replica(&self) -> Result<(), JobError> {
        let (plan, state) = (self.plan.borrow().clone(), self.state());
        if !plan.is_new || plan.serves_early && state.has_opened {
            return Ok(());
        }
        if let Some((offset, findings)) = state.damage_at().zip(state.findings.clone()) {
            let error = JobError::local(self.origin.describe_damage(offset));
            return Err(JobError {
                is_local: false,
                found_damage: true,
                findings,
                ..error
            });
        }
        let is_stalled = state.done.advanced_at.elapsed() >= STALL_TIMEOUT;
        let source = state.source_error.as_ref().map(|source| source.error.clone());
        let error = source.or_else(|| state.store_error.as_ref().map(JobError::local));
        error
            .filter(|error| !error.is_temporary || is_stalled)
            .map_or(Ok(()), Err)
    }

    /// Gives the replica those of the pieces that it needs.
    pub(super) fn store(&self, pieces: &[Piece], is_background: bool) {
        let accepts_damage = self.plan.borrow().accepts_damage;
        for mut piece in pieces.iter().cloned() {
            let blocks = piece.range.units(BLOCK);
            let is_lost = matches!(piece.content, Content::Damaged | Content::Unobtainable);
            let is_needed = |state: &mut State| {
                let missing = state
                    .missing
                    .as_ref()
                    .map_or(0, |missing| missing.count_in(blocks.clone()));
                if missing == 0 || state.storing.all(blocks.clone()) {
                    return false;
                }
                if is_lost {
                    state.unobtainable.set_range(blocks.clone());
                }
                if piece.content == Content::Damaged {
                    state.damaged.set_range(blocks.clone());
                }
                state.storing.set_range(blocks.clone());
                true
            };
            let Some(this) = self.this.upgrade().filter(|_| self.update(is_needed)) else {
                continue;
            };
            // The backup may be repaired, so only a user gives up its data.
            if is_lost && !accepts_damage {
                piece.content = Content::Unobtainable;
            }
            let reply = Reply::new(move |result| this.update(|state| stored(state, blocks, result, is_lost)));
            self.target.store(piece, is_background, reply);
        }
    }

    /// Tells the replica the holes that the source knows without being read.
    pub(super) fn store_known_holes(&self) {
        let (size, ranges) = (self.origin.identity().size, self.state().data_ranges.clone());
        let starts = [0].into_iter().chain(ranges.iter().map(|(range, _)| range.end));
        let holes = starts.zip(ranges.iter().map(|(range, _)| range.start).chain([size]));
        let holes: Vec<_> = holes
            .filter(|(start, end)| start < end)
            .map(|(start, end)| piece(start..end, Content::Hole))
            .collect();
        self.store(&holes, true);
    }

    fn summary(&self, state: &State) -> Summary {
        Summary {
            // The hold is no data.
            uploaded_bytes: 0,
            found_damage: state.findings.is_some(),
            findings: state.findings.clone().unwrap_or_default(),
            ..Summary::so_far(&self.progress)
        }
    }

    pub(super) fn status(&self) -> BackupJobStatus {
        let state = self.state();
        let (summary, idle) = (self.summary(&state), state.done.advanced_at.elapsed());
        // Another node may be supplying what this one cannot download.
        let source = state
            .source_error
            .as_ref()
            .filter(|_| idle >= 2 * WATCH_INTERVALS.0);
        let lost = state
            .damage_at()
            .or_else(|| Some(state.unobtainable.next_set(0)? * BLOCK));
        let error = (state
            .damage_at()
            .filter(|_| summary.found_damage)
            .map(|at| self.origin.describe_damage(at)))
        .or_else(|| state.store_error.clone())
        .or_else(|| source.map(|source| source.error.message.clone()))
        .or_else(|| {
            lost.filter(|_| state.source_error.is_none())
                .map(|at| self.origin.describe_damage(at))
        });
        let awaits_turn = error.is_none() && state.awaits_turn;
        BackupJobStatus {
            error: error
                .or_else(|| awaits_turn.then(|| "waiting for other restores on the same node".to_owned()))
                .unwrap_or_default(),
            awaits_turn,
            done_bytes: state.done.bytes(),
            total_bytes: self.origin.data_bytes(),
            bytes_per_second: state.done.per_second(),
            is_stalled: idle >= STALL_TIMEOUT
                || summary.found_damage && state.lacks_only_damage() && !self.plan.borrow().accepts_damage,
            summary: serde_json::to_vec(&summary).unwrap_or_default(),
            ..BackupJobStatus::default()
        }
    }
}

/// Records the replica's answer to a piece. There is none if the replica is not being served.
fn stored(state: &mut State, blocks: Range<u64>, result: Option<Result<(), DiskError>>, is_lost: bool) {
    state.storing.clear_range(blocks.clone());
    state.store_error = match result {
        Some(Err(DiskError::NoSpace)) => {
            Some("the replica's pool is full; free space there, or extend the pool".to_owned())
        }
        Some(Err(DiskError::Failed)) => {
            Some("the replica cannot write to its disk; see `storctl volume describe`".to_owned())
        }
        Some(Ok(()) | Err(DiskError::Transient)) | None => None,
    };
    if let Some(missing) = state
        .missing
        .as_mut()
        .filter(|_| result == Some(Ok(())) && !is_lost)
    {
        state.damaged.clear_range(blocks.clone());
        missing.clear_range(blocks);
        // This node's last error says nothing about a replica that another node supplies.
        state.done.advanced_at = Instant::now();
    }
}

impl Fetcher for Filler {
    fn fetch(&self, blocks: Range<u64>) {
        let unit = if self.plan.borrow().is_view {
            VIEW_BLOCKS
        } else {
            1
        };
        let blocks = blocks.start - blocks.start % unit..blocks.end.next_multiple_of(unit);
        let needed: Vec<u64> = {
            let state = self.state();
            blocks.filter(|block| state.needs(*block)).collect()
        };
        for part in needed
            .chunk_by(|one, next| one / SPAN_BLOCKS == next / SPAN_BLOCKS)
            .flat_map(|span| span.chunks(super::peers::MAX_BLOCKS))
        {
            let blocks = part.to_vec();
            self.spawn(|this| {
                let mut state = this.state();
                for block in &blocks {
                    state.wanted.set(*block);
                }
                state.note_demand(&blocks);
                drop(state);
                async move {
                    let _permit = this.demands.acquire().await;
                    this.obtain(&blocks, false).await;
                }
            });
        }
    }

    fn answer(&self, node: &str, request: &[u8], reply: Reply<Vec<u8>>) {
        self.answer_peer(node, request, reply);
    }
}
