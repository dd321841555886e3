//! One pool and the work in it. Blocks on the disk: it runs on threads made for that, one job at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use stor_replication::ids::{CacheId, ReplicaId, VolumeId};
use stor_replication::metadata_format::Superblock;
use uuid::Uuid;

use crate::desired::snapshots::CopyKey;
use crate::pool::backing::{self, Backing, Room};
use crate::pool::lvm::command::Lvm;
use crate::pool::lvm::crash_recovery::Mended;
use crate::pool::lvm::exclusive_usage::OwnSpace;
use crate::pool::lvm::{ThinError, was_refused};
use crate::pool::orphans::{self, Orphan, Refused, Wanted};
use crate::pool::probe::Snapshots;
use crate::pool::write_cache_id::Cache;
use crate::pool::{Kind, Opener, PoolError, PoolSpec, Usage, checks};
use crate::snapshot::file_pool::{Copies, CopyWork, Found};
use crate::snapshot::thin_pool;

type Key = (VolumeId, ReplicaId);

/// What to do with a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Work {
    /// Make its directory, look at its size.
    Prepare,
    /// The same for a replica whose files are still to be made: not where nothing new should come.
    Make,
    /// Remove it.
    Delete,
}

/// What was done with a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Worked {
    /// Bytes the file system gave to it.
    pub allocated: u64,
    /// It is gone.
    pub deleted: bool,
}

/// A pool that could be opened.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PoolReport {
    /// Of its marker.
    pub id: Uuid,
    /// Where its replicas are.
    pub room: Room,
    /// Of its volatile state.
    pub cache: CacheId,
    /// What that was concluded from, for the next look.
    pub concluded: Option<Cache>,
    /// Space.
    pub usage: Usage,
    /// The largest replica that it can hold, if there is a known limit.
    pub max_volume: Option<u64>,
    /// How snapshots are made.
    pub snapshots: Snapshots,
    /// Why nothing new should come into it; what is in it is served.
    pub obstacle: Option<String>,
    /// The obstacle is a failure of the storage, and not a lack of space.
    pub storage_failed: bool,
    /// See [`Backing::occupant`].
    pub occupant: Option<String>,
    /// What was done, or why not.
    pub replicas: BTreeMap<Key, Result<Worked, String>>,
    /// What there is of copies for snapshots.
    pub copies: BTreeMap<CopyKey, Result<Found, String>>,
    /// What belongs to nothing, once it was looked for.
    pub orphans: Option<Vec<Orphan>>,
    /// What LVM commands that were cut short had left, and was mended last.
    pub mended: Option<Mended>,
}

/// What was found in a pool beside what is known: what each replica says of itself, or why it can't be read.
pub type Search = BTreeMap<Key, Result<Superblock, String>>;

/// Holds a pool open between jobs.
#[derive(Debug, Default)]
pub struct Keeper {
    pool: Option<Box<dyn Backing>>,
    max_volume: Option<u64>,
    lvm: Lvm,
    copies: Copies,
    own: OwnSpace,
    checked: Option<(Instant, Wanted, Vec<Orphan>)>,
    refused: BTreeMap<String, Refused>,
}

/// Between looks for what belongs to nothing: they go through every directory of the pool.
const CHECK: Duration = Duration::from_secs(10);
/// The same when something else belongs to something now.
const CHECK_CHANGED: Duration = Duration::from_secs(1);

/// What a look is about.
#[derive(Debug, Default)]
pub struct Task {
    /// What to do with replicas.
    pub work: BTreeMap<Key, Work>,
    /// And with copies for snapshots.
    pub copies: BTreeMap<CopyKey, CopyWork>,
    /// All that belongs to something; absent while that is not known.
    pub wanted: Option<Wanted>,
    /// What belongs to nothing and is to be removed.
    pub remove: Vec<String>,
    /// A replica in the pool has failed: test whether the disk still takes writes.
    pub test_disk: bool,
}

impl Keeper {
    /// Which asks LVM in this way: all pools of a node in the same.
    pub fn new(lvm: Lvm) -> Self {
        Self {
            lvm,
            ..Self::default()
        }
    }

    /// Opens the pool where that is still to do, looks at it and does the work. The error is for people.
    pub fn look(
        &mut self,
        spec: &PoolSpec,
        boot: &str,
        opener: &Opener,
        task: &Task,
    ) -> Result<PoolReport, String> {
        self.try_look(spec, boot, opener, task)
            .map_err(|error| error.to_string())
    }

    fn try_look(
        &mut self,
        spec: &PoolSpec,
        boot: &str,
        opener: &Opener,
        task: &Task,
    ) -> Result<PoolReport, PoolError> {
        let Task { work, copies, .. } = task;
        let moved = |pool: &dyn Backing| pool.path() != spec.path || !pool.is_in_place();
        if self.pool.as_deref().is_some_and(moved) {
            self.pool = None;
        }
        let mut pool = if let Some(pool) = self.pool.take() {
            pool
        } else {
            let mut pool = backing::open(spec, &self.lvm, opener)?;
            // It is tried again as that replica's own work, and no reason not to serve the others.
            let finished = pool.finish_deletions().unwrap_or_else(|error| {
                tracing::warn!(pool = %spec.name, %error, "a replica that was deleted can't be removed yet");
                0
            });
            if let Room::Thin(room) = pool.room()
                && let Err(error) = self.own.end_former(&room)
            {
                tracing::warn!(pool = %spec.name, %error, "a walk that was cut short may keep what volumes give back");
            }
            self.max_volume = match pool.room() {
                Room::Directory(path) => checks::max_volume(&path),
                Room::Thin(_) => None,
            };
            tracing::info!(pool = %spec.name, path = %spec.path.display(), finished, "pool opened");
            pool
        };
        let usage = pool.usage()?;
        let obstacle = pool.obstacle(usage).or_else(|| match pool.room() {
            Room::Directory(path) if task.test_disk => checks::write_test(&path).err(),
            Room::Directory(_) | Room::Thin(_) => None,
        });
        let storage_failed = obstacle.as_ref().is_some_and(PoolError::is_storage_failure);
        // A directory that is another one now must not get anything.
        let elsewhere = obstacle.as_ref().is_some_and(is_elsewhere);
        let silent = obstacle.as_ref().is_some_and(is_silent);
        let obstacle = obstacle.map(|error| error.to_string());
        if !elsewhere {
            let wanted = work.iter().filter(|(_, work)| **work != Work::Delete);
            pool.activate(&wanted.map(|(key, _)| *key).collect())?;
        }
        let replicas = work
            .iter()
            .map(|(key, work)| {
                let done = match &obstacle {
                    Some(reason) if elsewhere => Err(reason.clone()),
                    Some(reason) if *work == Work::Make && !pool.is_made(*key) => Err(reason.clone()),
                    _ => do_work(pool.as_mut(), *key, *work),
                };
                (*key, done)
            })
            .collect();
        let copies = match pool.room() {
            _ if elsewhere || silent => BTreeMap::new(),
            Room::Directory(path) => self.copies.look(&path, copies),
            Room::Thin(_) if copies.is_empty() => BTreeMap::new(),
            Room::Thin(room) => match thin_pool::look(&room, &self.own, copies) {
                Err(ThinError::Command(error)) => {
                    tracing::debug!(%error, "copies for snapshots are looked at again");
                    BTreeMap::new()
                }
                looked => looked?,
            },
        };
        // What is not found is given up: not because its file system went away in between.
        let lost = copies.values().any(|found| *found == Ok(Found::Lost));
        if lost && (moved(pool.as_ref()) || is_elsewhere_now(pool.as_mut())?) {
            return Err(PoolError::Missing {
                path: spec.path.clone(),
            });
        }
        let orphans = if elsewhere || silent {
            None
        } else {
            self.check(&pool.room(), task)
        };
        let (cache, concluded) = pool.cache(boot, opener.cache.as_ref());
        let report = PoolReport {
            copies,
            orphans,
            id: pool.id(),
            room: pool.room(),
            cache,
            concluded,
            usage,
            max_volume: self.max_volume,
            snapshots: pool.snapshots(),
            occupant: pool.occupant(),
            obstacle,
            storage_failed,
            replicas,
            mended: match pool.room() {
                Room::Directory(_) => None,
                Room::Thin(room) => room.lvm.mended(&room.group),
            },
        };
        self.pool = Some(pool);
        Ok(report)
    }

    /// Looks for what belongs to nothing, and removes of it what is asked for.
    fn check(&mut self, room: &Room, task: &Task) -> Option<Vec<Orphan>> {
        let Some(wanted) = &task.wanted else {
            self.checked = None;
            return None;
        };
        if task.remove.is_empty()
            && let Some((at, of, found)) = &self.checked
            && at.elapsed() < if of == wanted { CHECK } else { CHECK_CHANGED }
        {
            return Some(found.clone());
        }
        let removed = orphans::remove(room, wanted, &task.remove);
        let found = removed.and_then(|refused| Ok((orphans::find(room, wanted)?, refused)));
        match found {
            Ok((mut found, refused)) => {
                self.note_refusals(&mut found, refused);
                self.checked = Some((Instant::now(), wanted.clone(), found.clone()));
                Some(found)
            }
            Err(error) => {
                tracing::warn!(error, "the pool could not be checked for what belongs to nothing");
                self.checked = None;
                None
            }
        }
    }

    /// Adds the removals that have just failed to those before, of what is still there.
    fn note_refusals(&mut self, found: &mut [Orphan], mut refused: BTreeMap<String, String>) {
        let mut before = std::mem::take(&mut self.refused);
        for orphan in found {
            orphan.refused = before.remove(&orphan.name).unwrap_or_default();
            if let Some(why) = refused.remove(&orphan.name) {
                let times = orphan.refused.times.saturating_add(1);
                orphan.refused = Refused { times, why };
            }
            self.refused.insert(orphan.name.clone(), orphan.refused.clone());
        }
    }

    /// Looks for replicas that are not in `known`. `None`: the pool is not open, or could not be read.
    pub fn search(&self, known: &BTreeSet<Key>) -> Option<Search> {
        let pool = self.pool.as_ref()?;
        let all = match pool.list() {
            Ok(all) => all,
            Err(error) => {
                tracing::warn!(path = %pool.path().display(), %error, "the pool could not be searched");
                return None;
            }
        };
        let unknown = all.into_iter().filter(|key| !known.contains(key));
        Some(unknown.map(|key| (key, pool.superblock(key))).collect())
    }

    /// Gives the pool back, or goes on with that where it was cut short.
    pub fn retire(&mut self, spec: &PoolSpec, opener: &Opener) -> Result<(), Kept> {
        if let Kind::Thin(thin) = &spec.kind
            && was_refused(thin, &self.lvm, opener).map_err(|error| Kept::by(&error.into()))?
        {
            return Ok(());
        }
        let spec = &spec.leaving();
        let pool = match self.pool.take() {
            Some(pool) => pool,
            None => match backing::open(spec, &self.lvm, opener) {
                Ok(pool) => pool,
                Err(error) => {
                    tracing::debug!(path = %spec.path.display(), %error, "a pool that goes can't be opened");
                    // What is left is no pool any more.
                    let closed = error.to_string();
                    return backing::give_up_rest(spec, &self.lvm, opener, error).map_err(|error| Kept {
                        why: match error {
                            PoolError::Thin(ThinError::Unopened { .. }) => format!("{closed}; {error}"),
                            error => error.to_string(),
                        },
                        occupied: false,
                    });
                }
            },
        };
        let path = pool.path().to_owned();
        match pool.retire() {
            Ok(true) => tracing::info!(path = %path.display(), "pool given up"),
            Ok(false) => tracing::warn!(
                path = %path.display(),
                "the pool is no more desired but volumes are left in it; nothing was removed"
            ),
            Err(error) => return Err(Kept::by(&error)),
        }
        Ok(())
    }
}

/// Why a pool can't be given back yet.
#[derive(Debug)]
pub struct Kept {
    /// In words.
    pub why: String,
    /// There are volumes in it.
    pub occupied: bool,
}

impl Kept {
    fn by(error: &PoolError) -> Self {
        Self {
            why: error.to_string(),
            occupied: matches!(
                error,
                PoolError::Thin(ThinError::NotEmpty { .. } | ThinError::InOtherUse { .. })
            ),
        }
    }
}

/// The path leads to another pool than the one that was opened, or to none.
fn is_elsewhere(obstacle: &PoolError) -> bool {
    matches!(
        obstacle,
        PoolError::MarkerGone { .. }
            | PoolError::Exchanged { .. }
            | PoolError::Thin(ThinError::Exchanged { .. })
    )
}

/// The same by a look that is made now.
fn is_elsewhere_now(pool: &mut dyn Backing) -> Result<bool, PoolError> {
    let usage = pool.usage()?;
    Ok(pool.obstacle(usage).as_ref().is_some_and(is_elsewhere))
}

/// LVM gives no answer; the kernel does.
fn is_silent(obstacle: &PoolError) -> bool {
    matches!(obstacle, PoolError::Thin(ThinError::Command(_)))
}

fn do_work(pool: &mut dyn Backing, key: Key, work: Work) -> Result<Worked, String> {
    let worked = match work {
        Work::Prepare | Work::Make => pool.prepare(key).map(|allocated| Worked {
            allocated,
            deleted: false,
        }),
        Work::Delete => pool.delete(key).map(|()| Worked {
            allocated: 0,
            deleted: true,
        }),
    };
    worked.map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests;
