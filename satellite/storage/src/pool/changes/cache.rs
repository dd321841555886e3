//! Cache of the change maps of paged queries.
//!
//! Opening a map in a thin pool may take longer than a controller waits for a page. It therefore runs on its
//! own thread, once for all pages. Maps of files are not cached: they are cheap to open, and would keep the
//! space of deleted snapshots allocated.

use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use stor_host::lock;

use super::{ChangeMap, Purpose};
use crate::pool::snapshots::SnapshotReplicaKey;
use crate::pool::staged::Base;
use crate::pool::store::{Location, ReplicaStore};

/// Maximum number of maps, of up to 1 MiB each. It also limits the number of threads.
const MAX_ENTRIES: usize = 16;
/// A map that has not been used for this long is dropped by the next query.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);
/// Time that a page waits for its map. Together with the scan, it must stay well below the controller's 20 s.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// What a query compares.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Query {
    /// The pool that holds both.
    pub store: ReplicaStore,
    /// The snapshot replica to examine.
    pub snapshot: SnapshotReplicaKey,
    /// The data to compare it with, if any.
    pub base: Option<Base>,
    /// The size that the catalogue records for the base, or zero without a base.
    pub base_size: u64,
}

impl Query {
    fn open(&self) -> io::Result<ChangeMap> {
        Ok(
            ChangeMap::open(&self.store, self.snapshot, self.base, Purpose::Copy)?
                .with_base_size(self.base_size),
        )
    }
}

/// The change maps of recent queries. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct ChangeMapCache(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// The least recently used entry is first.
    entries: Mutex<Vec<Entry>>,
    opened: Condvar,
}

#[derive(Debug)]
struct Entry {
    query: Query,
    used: Instant,
    /// `None` while the map is being opened.
    map: Option<Arc<ChangeMap>>,
}

impl ChangeMapCache {
    /// The map for a query. If it is not ready in time, returns one that reports everything as changed, so
    /// that every page makes progress.
    pub fn get(&self, query: &Query) -> io::Result<Arc<ChangeMap>> {
        if let Location::Directory(_) = query.store.0 {
            return query.open().map(Arc::new);
        }
        let map = self.get_or_open(query, OPEN_TIMEOUT, Query::open)?;
        Ok(map.unwrap_or_else(|| Arc::new(ChangeMap::unknown())))
    }

    fn get_or_open(
        &self,
        query: &Query,
        timeout: Duration,
        open: impl FnOnce(&Query) -> io::Result<ChangeMap> + Send + 'static,
    ) -> io::Result<Option<Arc<ChangeMap>>> {
        let mut entries = self.lock();
        entries.retain(|entry| entry.map.is_none() || entry.used.elapsed() < IDLE_TIMEOUT);
        let map = if let Some(index) = entries.iter().position(|entry| entry.query == *query) {
            entries.remove(index).map
        } else {
            if entries.len() >= MAX_ENTRIES {
                let Some(oldest) = entries.iter().position(|entry| entry.map.is_some()) else {
                    return Ok(None);
                };
                entries.remove(oldest);
            }
            let (cache, query) = (self.clone(), query.clone());
            thread::Builder::new()
                .name("change-map".to_owned())
                .spawn(move || cache.finish(&query, open(&query)))?;
            None
        };
        entries.push(Entry {
            query: query.clone(),
            used: Instant::now(),
            map,
        });
        let is_opening = |entries: &mut Vec<Entry>| {
            entries
                .iter()
                .any(|entry| entry.query == *query && entry.map.is_none())
        };
        let (entries, _) = self
            .0
            .opened
            .wait_timeout_while(entries, timeout, is_opening)
            .unwrap_or_else(PoisonError::into_inner);
        let entry = entries.iter().find(|entry| entry.query == *query);
        Ok(entry.and_then(|entry| entry.map.clone()))
    }

    fn finish(&self, query: &Query, result: io::Result<ChangeMap>) {
        let mut entries = self.lock();
        match result {
            Ok(map) => {
                if let Some(entry) = entries.iter_mut().find(|entry| entry.query == *query) {
                    (entry.map, entry.used) = (Some(Arc::new(map)), Instant::now());
                }
            }
            // A snapshot replica cannot be opened. The query reports that when it opens the replica itself.
            Err(_) => entries.retain(|entry| entry.query != *query),
        }
        self.0.opened.notify_all();
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Entry>> {
        lock(&self.0.entries)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;

    use super::*;
    use crate::pool::changes::tests::key;

    const LONG: Duration = Duration::from_mins(1);

    fn query(number: usize) -> Query {
        Query {
            store: ReplicaStore::directory("/pool".into()),
            snapshot: key(number as u128),
            base: None,
            base_size: 0,
        }
    }

    fn fail(_: &Query) -> io::Result<ChangeMap> {
        Err(io::ErrorKind::NotFound.into())
    }

    #[test]
    fn slow_map_is_opened_once_for_all_pages() {
        let (cache, (release, released)) = (ChangeMapCache::default(), sync_channel(1));
        let slow = move |_: &Query| released.recv().map_err(io::Error::other);
        assert!(
            cache
                .get_or_open(&query(0), Duration::ZERO, slow)
                .unwrap()
                .is_none()
        );
        assert!(
            cache
                .get_or_open(&query(0), Duration::ZERO, fail)
                .unwrap()
                .is_none()
        );
        release.send(ChangeMap::unknown()).unwrap();
        assert!(cache.get_or_open(&query(0), LONG, fail).unwrap().is_some());
    }

    #[test]
    fn least_recently_used_map_is_evicted_and_errors_are_not_cached() {
        let cache = ChangeMapCache::default();
        assert!(cache.get_or_open(&query(0), LONG, fail).unwrap().is_none());
        for number in 0..=MAX_ENTRIES {
            let map = cache.get_or_open(&query(number), LONG, |_| Ok(ChangeMap::unknown()));
            assert!(map.unwrap().is_some());
        }
        assert_eq!(cache.lock().len(), MAX_ENTRIES);
        assert!(cache.get_or_open(&query(1), LONG, fail).unwrap().is_some());
        assert!(cache.get_or_open(&query(0), LONG, fail).unwrap().is_none());
    }
}
