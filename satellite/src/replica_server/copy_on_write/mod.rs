//! Runs copy-on-write snapshots ([`crate::snapshot::copy_on_write`]) on the server's loop: submits their reads,
//! writes and blocking tasks, and hands the results back.

use std::io;

use stor_device::{BufPool, Completion, Outcome, Reactor, Shared, Sync};
use stor_replication::ids::SnapshotId;
use stor_replication::range::ByteRange;
use stor_replication::replica::{Copied, DiskAction, SnapshotError};

use super::blocking::Done;
use super::event_loop::{ForReplica, Key, Loop, Slot, now, pool_of};
use super::replica::{Served, Tokens, Work};
use crate::payload::Data;
use crate::snapshot::copy_on_write::blocking::{empty, name, survey};
use crate::snapshot::copy_on_write::{Begun, Errand, Filling, Surveyed, Waiting};

impl Served {
    /// Has an action wait if it would change what a copy still lacks, and that copied at once.
    pub(super) fn keep_old(
        &mut self,
        op: u64,
        action: DiskAction<Data>,
        reactor: &mut Reactor,
        pool: &BufPool,
        tokens: &mut impl Tokens,
    ) -> Option<DiskAction<Data>> {
        if !self.fillings.may_hold() {
            return Some(action);
        }
        let since = now();
        self.hold(Waiting { op, action, since }, reactor, pool, tokens)
    }

    fn hold(
        &mut self,
        write: Waiting,
        reactor: &mut Reactor,
        pool: &BufPool,
        tokens: &mut impl Tokens,
    ) -> Option<DiskAction<Data>> {
        let (runs, free) = self.fillings.hold(write);
        for (number, run) in runs {
            self.read_old(number, run, reactor, pool, tokens);
        }
        free
    }

    fn read_old(
        &mut self,
        filling: u64,
        range: ByteRange,
        reactor: &mut Reactor,
        pool: &BufPool,
        tokens: &mut impl Tokens,
    ) {
        // At most a MiB.
        let len = usize::try_from(range.len).unwrap_or(usize::MAX);
        let token = tokens.token(Work::Old { filling, range });
        self.pending += 1;
        reactor.read_at(self.data, pool.take(len), range.offset, len, token);
    }

    /// Something old was read, or is in the copy.
    pub(super) fn old_moved(
        &mut self,
        work: Work,
        completion: Completion,
        reactor: &mut Reactor,
        pool: &BufPool,
        tokens: &mut impl Tokens,
    ) {
        let (Work::Old { filling, range } | Work::Kept { filling, range }) = work else {
            return;
        };
        let Some(of) = self.fillings.find(filling) else {
            return;
        };
        let (to, snapshot) = (of.to, of.snapshot);
        let len = usize::try_from(range.len).unwrap_or(usize::MAX);
        let moved = match (completion.result, completion.buf) {
            (Err(error), _) => Err(error),
            (Ok(Outcome::Count(count)), _) if count < len => Err(io::ErrorKind::UnexpectedEof.into()),
            (Ok(_), Some(mut buf)) if matches!(work, Work::Old { .. }) => {
                buf.set_len(len);
                Ok(Some(buf))
            }
            (Ok(_), _) => Ok(None),
        };
        match moved {
            Ok(Some(buf)) if buf.iter().any(|byte| *byte != 0) => {
                let token = tokens.token(Work::Kept { filling, range });
                self.pending += 1;
                reactor.write_at(to, Shared::from(buf), 0..len, range.offset, Sync::No, token);
                return;
            }
            // Zeroes are what the new file has there.
            Ok(_) => of.copied(range, matches!(work, Work::Kept { .. })),
            Err(error) => {
                tracing::warn!(
                    volume = %self.spec.volume, replica = %self.spec.replica, %snapshot, %error,
                    "the copy for a snapshot is given up"
                );
                self.fillings.give_up(reactor, |one| one.number == filling);
            }
        }
        self.release(reactor, pool, tokens);
    }

    /// Begins the writes that need not wait any more.
    fn release(&mut self, reactor: &mut Reactor, pool: &BufPool, tokens: &mut impl Tokens) {
        for write in self.fillings.take_waiting() {
            let op = write.op;
            if let Some(action) = self.hold(write, reactor, pool, tokens) {
                self.begin(op, action, reactor, pool, tokens);
            }
        }
    }

    /// What to do next for copies nobody waits for: at most one thing for each. A read is begun here.
    fn go_on_filling(
        &mut self,
        reactor: &mut Reactor,
        pool: &BufPool,
        tokens: &mut impl Tokens,
    ) -> Vec<Errand> {
        let (errands, reads) = self.fillings.next_work(self.data);
        for (number, run) in reads {
            self.read_old(number, run, reactor, pool, tokens);
        }
        self.pending += errands.len();
        errands
    }
}

impl Loop<'_> {
    /// A copy is begun: nothing that is written from here on gets into it.
    pub(super) fn begin_filling(
        &mut self,
        key: Key,
        snapshot: SnapshotId,
        new: Begun,
    ) -> Result<Copied, SnapshotError> {
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return Err(SnapshotError::Failed);
        };
        if served.closing {
            return Err(SnapshotError::Failed);
        }
        let file = new.file.try_clone().map_err(|_| SnapshotError::Failed)?;
        match self.reactor.register_in_pool(file, &served.spec.room.place()) {
            Ok(to) => served.fillings.begin(snapshot, new, to),
            Err(error) => {
                tracing::warn!(path = %new.copy.display(), %error, "no copy for a snapshot");
                return Err(SnapshotError::Failed);
            }
        }
        Ok(Copied::Begun)
    }

    /// Goes on with what a replica's copies lack.
    pub(super) fn fill(&mut self, key: Key) {
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return;
        };
        let mut tokens = ForReplica(&mut self.pending, key);
        let errands = served.go_on_filling(&mut self.reactor, &self.pool, &mut tokens);
        self.changed |= served.fillings.is_news();
        for errand in errands {
            self.do_for_filling(key, errand);
        }
    }

    fn do_for_filling(&mut self, key: Key, errand: Errand) {
        let open = |reactor: &mut Reactor, fd| {
            let file = reactor.descriptor(fd).map(|file| file.try_clone_to_owned());
            file.unwrap_or_else(|| Err(io::ErrorKind::NotFound.into()))
        };
        match errand {
            Errand::Empty(file) => self.send_out(
                key,
                move || {
                    empty(file);
                    Done::Emptied
                },
                |_| Done::Emptied,
            ),
            Errand::Survey {
                number,
                from,
                data,
                beside,
            } => {
                let data = open(&mut self.reactor, data);
                self.send_out(
                    key,
                    move || Done::Surveyed(number, data.and_then(|data| survey(&data, from, &beside))),
                    move |error| Done::Surveyed(number, Err(error)),
                );
            }
            Errand::Name { number, to, copy } => {
                let file = open(&mut self.reactor, to);
                self.send_out(
                    key,
                    move || Done::Named(number, file.and_then(|file| name(file, &copy))),
                    move |error| Done::Named(number, Err(error)),
                );
            }
        }
    }

    /// A part of what a replica holds was looked at.
    pub(super) fn surveyed(&mut self, key: Key, number: u64, found: io::Result<Surveyed>) {
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return;
        };
        served.pending -= 1;
        let Some(filling) = served.fillings.find(number) else {
            return;
        };
        if let Err(why) = filling.take_survey(found) {
            self.give_up_filling(key, &why, |one| one.number == number);
        }
    }

    /// A copy was flushed and has its name, or not.
    pub(super) fn named(&mut self, key: Key, number: u64, outcome: io::Result<()>) {
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return;
        };
        served.pending -= 1;
        let Some(snapshot) = served.fillings.finish(number, &mut self.reactor) else {
            return;
        };
        match outcome {
            Ok(()) => {
                tracing::info!(volume = %key.0, replica = %key.1, %snapshot, "the copy for a snapshot is whole");
            }
            Err(error) => {
                tracing::warn!(
                    volume = %key.0, replica = %key.1, %snapshot, %error, "the copy for a snapshot can't be made durable"
                );
            }
        }
        self.changed = true;
        // Another attempt may have waited for that.
        self.copy(key);
    }

    /// Gives up copies of a replica that are not whole, and lets the writes go that wait for them.
    pub(super) fn give_up_fillings(&mut self, key: Key, why: &str, of: Option<SnapshotId>) {
        self.give_up_filling(key, why, |one| of.is_none_or(|snapshot| one.snapshot == snapshot));
    }

    fn give_up_filling(&mut self, key: Key, why: &str, which: impl Fn(&Filling) -> bool) {
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return;
        };
        let count = served.fillings.give_up(&mut self.reactor, which);
        if count == 0 {
            return;
        }
        tracing::warn!(volume = %key.0, replica = %key.1, count, why, "copies for snapshots are given up");
        self.changed = true;
        let mut tokens = ForReplica(&mut self.pending, key);
        served.release(&mut self.reactor, &self.pool, &mut tokens);
        self.fill(key);
    }

    /// Gives up copies for which a write has waited too long.
    pub(super) fn end_patience(&mut self, key: Key) {
        let Some(Slot::Served(served)) = self.slots.get(&key) else {
            return;
        };
        let slow = served.fillings.too_slow(now());
        if !slow.is_empty() {
            self.give_up_filling(key, "a write has waited too long for it", |one| {
                slow.contains(&one.number)
            });
        }
    }

    /// Copies for snapshots take room in the pool of a replica that is about to be free, or can be.
    pub(super) fn can_make_room(&self, key: Key) -> bool {
        let Some(Slot::Served(served)) = self.slots.get(&key) else {
            return false;
        };
        let pool = pool_of(&served.spec);
        self.slots.values().any(|slot| match slot {
            Slot::Served(other) => other.fillings.can_make_room() && pool_of(&other.spec) == pool,
            _ => false,
        })
    }

    /// Bytes that copies in the pool of a replica may still take.
    pub(super) fn promised_beside(&self, key: Key) -> u64 {
        let Some(Slot::Served(served)) = self.slots.get(&key) else {
            return 0;
        };
        let pool = pool_of(&served.spec);
        let left = |slot: &Slot| match slot {
            Slot::Served(other) if pool_of(&other.spec) == pool => other.fillings.promised(),
            _ => 0,
        };
        self.slots.values().map(left).sum()
    }
}

#[cfg(test)]
mod tests;
