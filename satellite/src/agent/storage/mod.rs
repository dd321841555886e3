//! The node's pools and the replicas in them, brought to what is desired.
//!
//! Each pool is looked after by one job at a time on a thread made for blocking: a disk that hangs holds
//! up its own pool and nothing else. A job checks the pool, makes the directories of replicas and removes
//! replicas; the replica server, told here what to serve, makes and opens the files.

mod pool_replacement;
mod pool_state;
pub mod pool_worker;
mod report;
mod serving;
mod snapshot_diff;

use std::collections::{BTreeMap, BTreeSet};

use stor_proto::satellite as proto;
use stor_replication::ids::{ReplicaId, VolumeId};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::inventory::{Known, KnownChange, KnownError, KnownPool};
use crate::desired::snapshots::{CopyKey, CopyWish};
use crate::desired::{Desired, WantedReplica, Wish};
use crate::pool::backing::Room;
use crate::pool::lvm::command::Lvm;
use crate::pool::orphans::Wanted;
use crate::pool::{Opener, PoolSpec};
use crate::replica_server::{ReplicaReport, ReplicaSpec, Server};
use crate::snapshot::file_pool::CopyWork;
use crate::snapshot::rebuild::Recopies;
use pool_state::Slot;
use pool_worker::{Keeper, Kept, PoolReport, Search, Task, Work};

type Key = (VolumeId, ReplicaId);

/// What a job found and did.
#[derive(Debug)]
pub struct Done {
    pool: String,
    /// The id of the slot that started the job.
    slot: uuid::Uuid,
    /// Of what was asked for when it began.
    revision: u64,
    keeper: Keeper,
    outcome: Outcome,
}

#[derive(Debug)]
enum Outcome {
    Looked(Result<Box<PoolReport>, String>, Option<Search>),
    /// The pool was given back, or why not yet.
    Retired(Result<(), Kept>),
}

/// See the head of this file.
#[derive(Debug)]
pub struct Storage {
    node: String,
    known: Known,
    server: Option<Server>,
    desired: Desired,
    pools: BTreeMap<String, Slot>,
    /// Replicas that were prepared, with what the server is told.
    specs: BTreeMap<Key, ReplicaSpec>,
    reports: Vec<ReplicaReport>,
    deleted: BTreeSet<Key>,
    /// Replicas that the server still has open on abandoned storage.
    abandoned: BTreeSet<Key>,
    /// Copies of snapshots that are made anew.
    recopies: Recopies,
    done: mpsc::Sender<Done>,
    boot: String,
    /// Shared by all pools, and so is what it said.
    lvm: Lvm,
}

impl Storage {
    /// `done` carries what jobs found, to be given to [`Storage::take`].
    pub fn new(
        node: &str,
        boot: &str,
        known: Known,
        server: Option<Server>,
        done: mpsc::Sender<Done>,
    ) -> Self {
        let peers = server.as_ref().map(|server| server.peers().clone());
        Self {
            node: node.to_owned(),
            known,
            server,
            desired: Desired::default(),
            pools: BTreeMap::new(),
            specs: BTreeMap::new(),
            reports: Vec::new(),
            deleted: BTreeSet::new(),
            abandoned: BTreeSet::new(),
            recopies: Recopies::new(peers.unwrap_or_default()),
            done,
            boot: boot.to_owned(),
            lvm: Lvm::of(node),
        }
    }

    /// Begins to make it so.
    pub fn set(&mut self, desired: &Desired) {
        if desired.keep != self.desired.keep || desired.history != self.desired.history {
            self.pools.values_mut().for_each(|slot| slot.search = None);
        }
        self.desired = desired.clone();
        if let Some(server) = &self.server {
            server.trust(desired.keys.clone());
            server.peers().set_plain(desired.plain);
        }
        self.deleted.retain(|key| desired.replicas.contains_key(key));
        // What is served is told below.
        self.allow_copies();
        self.let_go();
        self.abandon_replaced();
        let mut former = BTreeSet::new();
        for (name, spec) in &desired.pools {
            let revision = desired.pool_revisions.get(name).copied().unwrap_or(0);
            let before = self.known.former(name, revision).filter(|_| !desired.keep);
            former.extend(before.is_some().then_some(name));
            let spec = before.as_ref().unwrap_or(spec);
            let slot = self
                .pools
                .entry(name.clone())
                .or_insert_with(|| Slot::new(spec.clone(), &self.lvm));
            // What was found of the pool that went says nothing of the one that has its name now.
            if before.is_none() && std::mem::take(&mut slot.leaving) {
                slot.last = None;
            }
            slot.spec = spec.clone();
        }
        self.resume_leaving();
        for (name, slot) in &mut self.pools {
            let leaving = !desired.pools.contains_key(name) || former.contains(name);
            // Nor does what was found of it while it was wanted say why it can't be given back.
            if leaving && !slot.leaving {
                slot.last = None;
            }
            slot.leaving = leaving;
        }
        self.serve();
        self.tend_recopies();
        self.start_all();
    }

    /// Pools that were to be given up when this process, or the one before it, ended; or that went while this node was
    /// away. A catalogue that does not know all says nothing of that.
    fn resume_leaving(&mut self) {
        if self.desired.keep {
            return;
        }
        for (name, known) in self.known.pools() {
            if !self.desired.pools.contains_key(name)
                && !self.pools.contains_key(name)
                && let Some(spec) = known.leaving(name)
            {
                self.pools.insert(name.clone(), Slot::new(spec, &self.lvm));
            }
        }
    }

    /// The pools that are open.
    fn rooms(&self) -> BTreeMap<String, Room> {
        let open = |(name, slot): (&String, &Slot)| {
            let report = slot.last.as_ref()?.as_ref().ok()?;
            (!slot.leaving).then(|| (name.clone(), report.room.clone()))
        };
        self.pools.iter().filter_map(open).collect()
    }

    /// Goes on with copies of snapshots that are made anew, and has others' read. Whether there is something to tell.
    fn tend_recopies(&mut self) -> bool {
        let rooms = self.rooms();
        let news = self.recopies.tend(&self.desired, &rooms);
        if news {
            // What is there now is found by a look.
            self.start_all();
        }
        news
    }

    fn start_all(&mut self) {
        let names: Vec<_> = self.pools.keys().cloned().collect();
        for name in names {
            self.start(&name);
        }
    }

    /// Starts the job of a pool, or notes that it has to run again.
    fn start(&mut self, name: &str) {
        let task = Task {
            work: self.work(name),
            copies: self.copies(name),
            wanted: self.wanted(),
            remove: Vec::new(),
            test_disk: self.has_failed_replica(name),
        };
        let opener = Opener {
            node: self.node.clone(),
            cluster: self.desired.cluster.clone(),
            known: None,
            cache: None,
            pools: self.desired.pools.keys().cloned().collect(),
        };
        let Some(slot) = self.pools.get_mut(name) else {
            return;
        };
        let Some(mut keeper) = slot.keeper.take() else {
            slot.again = true;
            return;
        };
        let task = Task {
            remove: std::mem::take(&mut slot.remove),
            ..task
        };
        slot.since = Instant::now();
        slot.again = false;
        let known = self.known.pool(name, &slot.spec.path);
        let opener = Opener {
            known: known.map(|known| known.id).filter(|id| !id.is_nil()),
            cache: known.and_then(|known| known.cache.clone()),
            ..opener
        };
        let (pool, leaving, id) = (name.to_owned(), slot.leaving, slot.id);
        // The record has the disks also of one that was taken back without naming them.
        let recorded = known.filter(|_| leaving).and_then(|known| known.leaving(name));
        let spec = recorded.unwrap_or_else(|| slot.spec.clone());
        let (boot, done) = (self.boot.clone(), self.done.clone());
        let revision = self.desired.pool_revisions.get(name).copied().unwrap_or(0);
        if !leaving && let Err(error) = self.known.begin(&spec, revision) {
            tracing::warn!(pool, %error, "a pool is made without being on record");
        }
        let known: BTreeSet<Key> = self.desired.replicas.keys().copied().collect();
        tokio::task::spawn_blocking(move || {
            let outcome = if leaving {
                Outcome::Retired(keeper.retire(&spec, &opener))
            } else {
                let looked = keeper.look(&spec, &boot, &opener, &task).map(Box::new);
                let search = match looked.as_ref().map(|report| report.orphans.as_deref()) {
                    // An unknown replica would be among the orphans.
                    Ok(Some([])) => Some(Search::new()),
                    _ => keeper.search(&known),
                };
                Outcome::Looked(looked, search)
            };
            // The agent ends when nobody listens.
            drop(done.blocking_send(Done {
                pool,
                slot: id,
                revision,
                keeper,
                outcome,
            }));
        });
    }

    /// All that belongs to something, while that is known: a catalogue that was restored does not know all.
    fn wanted(&self) -> Option<Wanted> {
        (!self.desired.keep).then(|| Wanted {
            replicas: self.desired.replicas.keys().copied().collect(),
            copies: self.desired.copies.keys().copied().collect(),
        })
    }

    /// Has removed what belongs to nothing. Not before the desired state is known that whoever asks knows.
    pub fn remove_orphans(&mut self, asked: proto::RemoveOrphans) {
        let known = asked.history == self.desired.history && asked.revision <= self.desired.revision;
        let Some(slot) = self.pools.get_mut(&asked.pool).filter(|_| known) else {
            tracing::warn!(
                pool = asked.pool,
                "what is to be removed there is not looked at: the desired state is another"
            );
            return;
        };
        slot.remove = asked.names;
        self.start(&asked.pool);
    }

    fn work(&self, pool: &str) -> BTreeMap<Key, Work> {
        let open = self.open();
        self.desired
            .replicas
            .iter()
            .filter(|(_, replica)| replica.pool == pool)
            .filter_map(|(key, replica)| match replica.wish {
                Wish::Make { .. } if self.awaited_source(replica).is_some() => None,
                Wish::Make { .. } if !self.known.was_made(key.0, key.1) => Some((*key, Work::Make)),
                Wish::Serve | Wish::Make { .. } => Some((*key, Work::Prepare)),
                // Not before the server has let go of the files.
                Wish::Delete
                    if open.contains(key) || self.specs.contains_key(key) || self.deleted.contains(key) =>
                {
                    None
                }
                Wish::Delete => Some((*key, Work::Delete)),
            })
            .collect()
    }

    /// The snapshot replica that a new replica is restored from, and its size, while it is still being fetched.
    fn awaited_source(&self, replica: &WantedReplica) -> Option<(CopyKey, u64)> {
        let source = replica.source?;
        let key = (source.volume, source.snapshot, source.replica);
        Some((key, self.desired.copies.get(&key)?.recopy.as_ref()?.size))
    }

    /// What is to be done about copies for snapshots in a pool. One that the server may still write to is not removed, nor
    /// missed: what it says now counts, not what it said when it was last looked at.
    fn copies(&self, pool: &str) -> BTreeMap<CopyKey, CopyWork> {
        let reports = self.server.as_ref().map(Server::report).unwrap_or_default();
        let makes = |key: &CopyKey| {
            reports.iter().any(|report| {
                (report.volume, report.replica) == (key.0, key.2) && report.snapshots.contains(&key.1)
            })
        };
        self.desired
            .copies
            .iter()
            .filter(|(_, copy)| copy.pool == pool)
            .filter(|(key, copy)| {
                copy.wish != CopyWish::Delete || !(makes(key) || self.recopies.is_running(key))
            })
            .map(|(key, copy)| {
                let wish = match copy.wish {
                    CopyWish::Keep if makes(key) => CopyWish::Make,
                    wish => wish,
                };
                (
                    *key,
                    CopyWork {
                        wish,
                        size: copy.size,
                    },
                )
            })
            .collect()
    }

    /// Takes what a job found.
    pub fn take(&mut self, done: Done) -> Result<(), KnownError> {
        let Some(slot) = self.pools.get_mut(&done.pool).filter(|slot| slot.id == done.slot) else {
            return Ok(());
        };
        slot.keeper = Some(done.keeper);
        let again = std::mem::take(&mut slot.again);
        let report = match done.outcome {
            // A command that failed, or hung: the next look goes on with it.
            Outcome::Retired(Err(Kept { why: error, occupied })) => {
                let wanted = self.desired.pools.get(&done.pool);
                let revision = self.desired.pool_revisions.get(&done.pool).copied().unwrap_or(0);
                if occupied && wanted.is_some_and(|spec| self.known.is_meant_by(spec, revision)) {
                    // Whoever asks for it again wants it with all that is in it.
                    let written = self.known.wanted_again(&done.pool, revision);
                    self.begin_anew(&done.pool);
                    return written;
                }
                slot.revision = done.revision;
                let told = Err(error.clone());
                if slot.last.replace(told.clone()) != Some(told) {
                    tracing::warn!(pool = %done.pool, reason = %error, "the pool is not given up yet");
                }
                if again {
                    self.start(&done.pool);
                }
                return Ok(());
            }
            Outcome::Retired(Ok(())) if slot.leaving => {
                self.pools.remove(&done.pool);
                let written = self.known.change([KnownChange::NoPool(done.pool.clone())]);
                // Another one may wait for its name.
                self.begin_anew(&done.pool);
                return written;
            }
            // Wanted again meanwhile.
            Outcome::Retired(Ok(())) => {
                self.start(&done.pool);
                return Ok(());
            }
            Outcome::Looked(report, search) => {
                // Only a job that began before the catalogue was restored lists orphans, and its search is outdated.
                let outdated = self.desired.keep && report.as_ref().is_ok_and(|one| one.orphans.is_some());
                slot.search = search.filter(|_| !outdated);
                report
            }
        };
        if let Err(error) = &report
            && slot.last.as_ref().and_then(|last| last.as_ref().err()) != Some(error)
        {
            tracing::warn!(pool = %done.pool, reason = %error, "the pool cannot be used");
        }
        let spec = slot.spec.clone();
        slot.revision = done.revision;
        slot.looked(report.clone());
        let mut written = Ok(());
        if let Ok(report) = report {
            written = self.took(&done.pool, done.revision, &spec, &report);
        }
        if again {
            self.start(&done.pool);
        }
        written
    }

    /// Looks at the pool that is wanted by this name, if one is, as if nothing had been found of it.
    fn begin_anew(&mut self, name: &str) {
        if let Some(spec) = self.desired.pools.get(name) {
            let slot = Slot::new(spec.clone(), &self.lvm);
            self.pools.insert(name.to_owned(), slot);
            self.start(name);
        }
    }

    fn took(
        &mut self,
        pool: &str,
        revision: u64,
        spec: &PoolSpec,
        report: &PoolReport,
    ) -> Result<(), KnownError> {
        let found = KnownPool {
            id: report.id,
            cache: report.concluded.clone(),
            ..KnownPool::asked(spec, revision)
        };
        let mut changes = vec![KnownChange::Pool(pool.to_owned(), found)];
        let open = self.open();
        self.abandoned.retain(|key| open.contains(key));
        for (key, result) in &report.replicas {
            let Some(wanted) = self.desired.replicas.get(key) else {
                continue;
            };
            match (wanted.wish, result) {
                (Wish::Delete, Ok(work)) if work.deleted => {
                    tracing::info!(volume = %key.0, replica = %key.1, pool, "replica deleted");
                    self.deleted.insert(*key);
                    changes.push(KnownChange::Deleted(key.0, key.1));
                }
                (Wish::Serve | Wish::Make { .. }, Ok(work))
                    if !work.deleted && !self.abandoned.contains(key) =>
                {
                    let spec = self.spec(*key, wanted, report);
                    self.specs.insert(*key, spec);
                }
                _ => {}
            }
        }
        // Before the server is told: what is made in a pool is made in one on record.
        let written = self.known.change(changes);
        if written.is_ok() {
            self.serve();
        }
        written
    }

    /// Starts the regular looks at pools.
    pub fn tick(&mut self) {
        let now = Instant::now();
        let due: Vec<_> = self
            .pools
            .iter()
            .filter(|(_, slot)| slot.is_due(now))
            .map(|(name, _)| name.clone())
            .collect();
        for name in due {
            self.start(&name);
        }
    }

    /// Whether every pool was looked through for replicas that nobody asked for.
    pub fn is_searched(&self) -> bool {
        let whole = |slot: &Slot| slot.search.is_some() && matches!(slot.last, Some(Ok(_)));
        self.pools.values().all(|slot| slot.leaving || whole(slot))
    }
}

#[cfg(test)]
mod tests;
