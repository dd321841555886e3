//! Replicas that found no room in their pool ask whether there is some by now, before they are brought up to date.

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use stor_device::file;
use stor_replication::replica::Event;
use stor_replication::time::Time;

use super::blocking::Done;
use super::event_loop::{Key, Loop, Slot, now, pool_of};
use crate::pool::FULL_BELOW;
use crate::pool::backing::Room;

/// Between two looks at a pool. Its replicas run out of room together, hundreds of them, and each is asked once a second.
const PAUSE: Duration = Duration::from_millis(500);

/// Of each pool that is waited for: when it may be looked at again; `None` while it is.
#[derive(Debug, Default)]
pub(super) struct Looks(HashMap<PathBuf, Option<Time>>);

impl Looks {
    /// Whether a look is due; it is under way then.
    fn begin(&mut self, pool: PathBuf, now: Time) -> bool {
        let next = self.0.entry(pool).or_insert(Some(now));
        next.take_if(|next| *next <= now).is_some()
    }

    fn end(&mut self, pool: PathBuf, now: Time) {
        self.0.retain(|_, next| next.is_none_or(|next| now < next));
        self.0.insert(pool, Some(now + PAUSE));
    }
}

impl Loop<'_> {
    /// Has a replica's pool looked at, unless that is being done or just was.
    //= docs/replication.md#R15
    pub(super) fn look_for_room(&mut self, key: Key) {
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return;
        };
        let (room, pool) = (served.spec.room.clone(), pool_of(&served.spec));
        if !self.room_looks.begin(pool.clone(), now()) {
            return;
        }
        served.pending += 1;
        let same = pool.clone();
        self.send_out(
            key,
            move || Done::Free(pool, free(&room)),
            |error| Done::Free(same, Err(error)),
        );
    }

    /// So many bytes are free in a pool.
    pub(super) fn looked_for_room(&mut self, pool: PathBuf, free: io::Result<u64>) {
        match free {
            Ok(free) if free >= FULL_BELOW => {
                tracing::info!(pool = %pool.display(), free, "the pool has room again");
                for key in self.served_in(&pool) {
                    self.step(key, Event::Room);
                }
            }
            Ok(_) => {}
            // What is wrong with a pool is told by the agent, which looks at it too.
            Err(error) => tracing::debug!(pool = %pool.display(), %error, "no look for room"),
        }
        self.room_looks.end(pool, now());
    }
}

/// Bytes, as the kernel tells them.
fn free(room: &Room) -> io::Result<u64> {
    match room {
        Room::Directory(path) => Ok(file::space(path)?.available),
        Room::Thin(room) => {
            let (_, fill) = room.mapped().map_err(io::Error::other)?;
            Ok(fill.free_bytes())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_is_looked_at_once_for_all_who_ask() {
        let (mut looks, start) = (Looks::default(), Time::default());
        assert!(looks.begin("a".into(), start));
        assert!(!looks.begin("a".into(), start + 9 * PAUSE), "one is under way");
        assert!(looks.begin("b".into(), start));
        looks.end("a".into(), start);
        assert!(!looks.begin("a".into(), start + PAUSE / 2));
        assert!(looks.begin("a".into(), start + PAUSE));
    }
}
