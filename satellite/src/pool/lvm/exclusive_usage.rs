//! How much each thin volume has to itself. The kernel does not tell: it is known by a walk through the pool's metadata
//! (`thin_ls`), as it is at one moment. The walk reads all of it, so that it is made beside everything else, the longer it takes
//! the more seldom, and only when something was written since the last one.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use super::ThinError;
use super::command::release;
use super::dm_status::Mapped;
use super::thin_volumes::ThinRoom;

/// From one walk to the next: at least this, and this many times as long as it took.
const AGAIN: Duration = Duration::from_secs(20);
const REST: u32 = 20;

/// Bytes by the number that a volume has in its pool.
pub type Own = BTreeMap<u32, u64>;

/// See [`Mapped::used`].
type Used = Vec<(String, u64)>;

/// What the last walk through a pool's metadata found.
#[derive(Debug, Default)]
pub struct OwnSpace(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    walks: bool,
    not_before: Option<Instant>,
    /// What the volumes held when the last walk that came to its end began, and the one before it.
    used: [Option<Used>; 2],
    found: Own,
    /// Why there was none; said when it changes.
    failed: String,
}

impl OwnSpace {
    /// What was found last; has somebody look again if it is time. Nothing is known where there is no `thin_ls`.
    pub fn of(&self, room: &ThinRoom, mapped: &Mapped) -> Own {
        let mut state = lock(&self.0);
        let due = !state.walks && state.not_before.is_none_or(|time| time <= Instant::now());
        let used = mapped.used(&room.group);
        // Twice the same: who has what is changed by a discard a moment after that is shown.
        let is_known = state.used.iter().all(|before| before.as_ref() == Some(&used));
        if due && !is_known {
            state.walks = true;
            let (shared, room) = (Arc::clone(&self.0), room.clone());
            let started = thread::Builder::new()
                .name("thin-ls".to_owned())
                .spawn(move || walk(&shared, &room, used));
            if let Err(error) = started {
                tracing::warn!(%error, "no thread to look what thin volumes have to themselves");
                state.walks = false;
            }
        }
        state.found.clone()
    }

    /// Ends a walk whose process was killed. Without snapshots there is no next one to do it, and what volumes give back would
    /// stay taken.
    pub fn end_former(&self, room: &ThinRoom) -> Result<(), ThinError> {
        let state = lock(&self.0);
        let (_, fill) = room.mapped()?;
        if fill.held && !state.walks {
            release(&room.group, &room.pool)?;
        }
        Ok(())
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

fn walk(shared: &Mutex<State>, room: &ThinRoom, used: Used) {
    let start = Instant::now();
    let found = room.lvm.exclusive(&room.group, &room.pool);
    let rest = (start.elapsed() * REST).max(AGAIN);
    let mut state = lock(shared);
    state.walks = false;
    state.not_before = Some(Instant::now() + rest);
    let failed = match found {
        Ok(found) => {
            state.found = found;
            let before = state.used[0].replace(used);
            state.used[1] = before;
            String::new()
        }
        Err(error) => error.to_string(),
    };
    if failed != state.failed && !failed.is_empty() {
        let pool = room.path();
        tracing::warn!(pool = %pool.display(), error = failed, "what snapshots have to themselves is not known");
    }
    state.failed = failed;
}
