//! What a copy needs that may wait for a disk: done beside the loop, and taken in when it is done.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use stor_device::{Reactor, file};
use stor_replication::extents::MAX_EXTENTS;
use stor_replication::ids::SnapshotId;
use stor_replication::range::ByteRange;
use stor_replication::replica::{Copied, SnapshotError};

use super::{Ahead, Begun, Errand, Filling, SURVEY, Surveyed};
use crate::failpoint;
use crate::replica_server::blocking::Done;
use crate::replica_server::event_loop::{ForReplica, Key, Loop, Slot, now, pool_of};
use crate::replica_server::extents;
use crate::snapshot::copy_on_write::pending_blocks::UNIT;
use crate::snapshot::create::{self, RESERVE};

impl Loop<'_> {
    /// A copy is begun: nothing that is written from here on gets into it.
    pub(crate) fn begin_filling(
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
        match self.reactor.register(file) {
            Ok(to) => served.fillings.begin(snapshot, new, to),
            Err(error) => {
                tracing::warn!(path = %new.copy.display(), %error, "no copy for a snapshot");
                return Err(SnapshotError::Failed);
            }
        }
        Ok(Copied::Begun)
    }

    /// Goes on with what a replica's copies lack.
    pub(crate) fn fill(&mut self, key: Key) {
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
                    // Space that is wanted for better things, which ext4 gives back when that is durable. The name goes with
                    // the snapshot's row.
                    let file = File::from(file);
                    if let Err(error) = file.set_len(0).and_then(|()| file.sync_all()) {
                        tracing::warn!(%error, "half a copy for a snapshot keeps its space for now");
                    }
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
    pub(crate) fn surveyed(&mut self, key: Key, number: u64, found: io::Result<Surveyed>) {
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return;
        };
        served.pending -= 1;
        let Some(filling) = served.fillings.find(number) else {
            return;
        };
        let why = match found {
            Ok(found) if found.room => {
                for hole in found.holes {
                    filling.lacking.hole(hole);
                }
                filling.surveyed = found.end.min(filling.lacking.size());
                filling.ahead = Ahead::Nothing;
                return;
            }
            Ok(_) => "the pool has not enough room for it any more".to_owned(),
            Err(error) => error.to_string(),
        };
        self.give_up_filling(key, &why, |one| one.number == number);
    }

    /// A copy was flushed and has its name, or not.
    pub(crate) fn named(&mut self, key: Key, number: u64, outcome: io::Result<()>) {
        let Some(Slot::Served(served)) = self.slots.get_mut(&key) else {
            return;
        };
        served.pending -= 1;
        let Some(filling) = served.fillings.find(number) else {
            return;
        };
        // Whatever came of it, it is over. Nobody empties the file: it may have its name.
        let (snapshot, to) = (filling.snapshot, filling.to);
        served.fillings.all.retain(|one| one.number != number);
        self.reactor.close(to);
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
    pub(crate) fn give_up_fillings(&mut self, key: Key, why: &str, of: Option<SnapshotId>) {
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
    pub(crate) fn end_patience(&mut self, key: Key) {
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
    pub(crate) fn can_make_room(&self, key: Key) -> bool {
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
    pub(crate) fn promised_beside(&self, key: Key) -> u64 {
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

/// Looks where the next part has holes.
fn survey(data: &OwnedFd, from: u64, beside: &Path) -> io::Result<Surveyed> {
    let space = file::space(beside.parent().unwrap_or(Path::new("/")))?;
    let size = rustix::fs::fstat(data)?.st_size;
    let end = (from + SURVEY).min(u64::try_from(size).unwrap_or(0));
    let mut at = from;
    let mut holes = Vec::new();
    let found = extents::find(data, ByteRange::new(from, end.saturating_sub(from)));
    // More pieces than are told at once: the next look goes on there, at the beginning of a unit.
    let is_cut = found.len() >= MAX_EXTENTS;
    for extent in found {
        let range = ByteRange::new(at, u64::from(extent.length));
        at = range.end();
        if extent.hole {
            holes.push(range);
        }
    }
    // What is not told otherwise is data.
    let told = if is_cut && at < end {
        (at / UNIT * UNIT).max(from + UNIT)
    } else {
        end
    };
    Ok(Surveyed {
        holes,
        end: told,
        // A volume that has to wait for space is worse than a snapshot that fails.
        room: space.available >= space.total / RESERVE / 2,
    })
}

/// Makes a copy that is whole durable, and gives it its name. If that fails nothing is left of it: whoever finds the name takes
/// the copy for whole.
//= docs/replication.md#S2
pub(super) fn name(file: OwnedFd, copy: &Path) -> io::Result<()> {
    let unfinished = create::unfinished(copy);
    let named = flush_and_rename(file, &unfinished, copy);
    if named.is_err() {
        for left in [copy, &unfinished] {
            if let Err(error) = create::remove(left) {
                tracing::warn!(path = %left.display(), %error, "a copy for a snapshot that is void stays");
            }
        }
    }
    named
}

fn flush_and_rename(file: OwnedFd, unfinished: &Path, copy: &Path) -> io::Result<()> {
    failpoint::point("copy-filled");
    File::from(file).sync_all()?;
    failpoint::point("copy-flushed");
    // Opened before there is anything to take back.
    let directory = File::open(copy.parent().unwrap_or(Path::new("/")))?;
    fs::rename(unfinished, copy)?;
    failpoint::point("copy-named");
    directory.sync_all()?;
    failpoint::point("copy-made");
    Ok(())
}
