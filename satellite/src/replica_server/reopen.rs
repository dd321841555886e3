//! Replicas whose disk failed a write or a flush. That is final for the opening it happened to (R15): each is closed and
//! opened anew, as a restart of the satellite would do it, after a pause and when its disk answers again.
//!
//! What the disk is asked is to store the failure, whether it is stored already or not: so the next opening has another
//! identity of its volatile state, and what was acknowledged and not flushed is not taken for being there.

use std::collections::HashMap;
use std::time::Duration;

use stor_replication::replica::Event;
use stor_replication::time::Time;

use super::blocking::Done;
use super::event_loop::{Key, Loop, Slot, now};
use super::report::disk_failed;
use crate::pool::backing::Room;

/// Pause before the first try.
const FIRST: Duration = Duration::from_secs(1);
/// It is twice as long each time, up to this. A disk that answers and fails the next write costs its volume two changes of
/// the in-sync set by every try; and whoever has put the disk right does not wait for longer.
const LONGEST: Duration = Duration::from_mins(1);
/// After so long without a failure the next one is a new one.
const OVER: Duration = Duration::from_mins(10);

/// How far it is with a replica whose disk failed.
#[derive(Clone, Copy, Debug)]
pub(super) enum Retry {
    /// The next try is then.
    At(Time),
    /// It is being found out whether the disk may take writes.
    Looking,
    /// The failure is being stored. If nothing comes of it, the next try is then.
    Storing(Time),
}

/// Since when each replica waits, or waited, for its next try, and how long. Beyond its closing: a disk may fail again at once.
#[derive(Debug, Default)]
pub(super) struct Pauses(HashMap<Key, (Time, Duration)>);

impl Pauses {
    fn next(&mut self, key: Key, now: Time) -> Duration {
        let before = self.0.get(&key).filter(|(since, _)| now.since(*since) < OVER);
        let pause = before.map_or(FIRST, |(_, pause)| (*pause * 2).min(LONGEST));
        self.0.insert(key, (now, pause));
        pause
    }

    /// Forgets all other replicas.
    pub(super) fn keep(&mut self, is_wanted: impl Fn(&Key) -> bool) {
        self.0.retain(|key, _| is_wanted(key));
    }
}

impl Loop<'_> {
    /// Does what is due for a replica whose disk failed.
    //= docs/replication.md#R15
    pub(super) fn tend_failed(&mut self, key: Key) {
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return;
        };
        if !served.core().superblock().failed || served.closing {
            return;
        }
        match served.retry {
            None => {
                let at = self.next_try(key);
                self.set_retry(key, Retry::At(at));
            }
            Some(Retry::Storing(_)) if served.core().is_failure_stored() => self.open_anew(key),
            Some(Retry::At(at) | Retry::Storing(at)) if at <= now() => {
                served.retry = Some(Retry::Looking);
                served.pending += 1;
                let room = served.spec.room.clone();
                self.send_out(
                    key,
                    move || Done::Looked(may_write(&room)),
                    |error| Done::Looked(Err(error.to_string())),
                );
            }
            Some(Retry::At(_) | Retry::Storing(_) | Retry::Looking) => {}
        }
    }

    /// Whether the disk of a replica may take writes is known: `Err` says why not.
    pub(super) fn looked_at_disk(&mut self, key: Key, found: Result<(), String>) {
        let at = self.next_try(key);
        match found {
            Ok(()) => {
                self.set_retry(key, Retry::Storing(at));
                self.step(key, Event::Answers);
            }
            Err(why) => {
                tracing::debug!(volume = %key.0, replica = %key.1, why, "its disk does not take writes yet");
                self.set_retry(key, Retry::At(at));
            }
        }
    }

    fn next_try(&mut self, key: Key) -> Time {
        let now = now();
        let at = now + self.pauses.next(key, now);
        self.due.insert((at, key));
        at
    }

    fn set_retry(&mut self, key: Key, retry: Retry) {
        if let Some(Slot::Served(served)) = self.slots.get_mut(&key) {
            served.retry = Some(retry);
        }
    }

    fn open_anew(&mut self, key: Key) {
        tracing::info!(volume = %key.0, replica = %key.1, "the disk answers again: the replica is opened anew");
        // Until it is.
        self.note_trouble(key, &disk_failed());
        self.end_service(key, "the replica is opened anew");
        self.give_up_fillings(key, "the replica is opened anew", None);
        self.close_when_idle(key);
    }
}

/// What of a pool can be told without a write. A directory shows it by the write that follows.
fn may_write(room: &Room) -> Result<(), String> {
    match room {
        Room::Directory(_) => Ok(()),
        Room::Thin(room) => room.may_write().map_err(|error| error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_goes_on_failing_is_tried_less_and_less_often() {
        let (mut pauses, key, mut now) = (Pauses::default(), Key::default(), Time::default());
        let mut tries = |pause_between: Duration| {
            now = now + pause_between;
            let pause = pauses.next(key, now);
            now = now + pause;
            pause.as_secs()
        };
        let waited: Vec<_> = (0..8).map(|_| tries(Duration::ZERO)).collect();
        assert_eq!(waited, [1, 2, 4, 8, 16, 32, 60, 60]);
        assert_eq!(tries(Duration::from_mins(5)), 60);
        assert_eq!(tries(OVER), 1, "it was good for long");
    }
}
