//! Copies for snapshots in pools that can't share blocks between files: begun while writes are held, filled behind them.
//!
//! ```text
//!   begun ---> surveyed, copied in parts ---> whole ---> flushed and named
//!     |                  |                                     |
//!     +------------------+------- void: no room, an error, the replica is closed, another attempt, not wanted any more
//! ```
//!
//! From the moment a copy is begun, a write to the replica waits until what it would overwrite is copied
//! ([`pending_blocks`]); an idle disk copies the rest. Nothing of this is remembered on disk: what a process leaves half
//! done is void, and has a name that says so.
//!
//! The volume comes first: a copy that keeps a write waiting for long, or takes the room that one needs, is given up.

pub(crate) mod blocking;
pub(super) mod pending_blocks;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::time::Duration;

use stor_device::{Fd, Reactor};
use stor_replication::ids::SnapshotId;
use stor_replication::range::ByteRange;
use stor_replication::replica::DiskAction;
use stor_replication::time::Time;

use crate::payload::Data;
use pending_blocks::{Lacking, UNIT};

/// Looked through for holes at once.
const SURVEY: u64 = 256 << 20;
/// Bytes of a replica that are copied at once for writes that wait, about. Each byte is one of memory, and a discard of a whole
/// volume waits for all that it holds.
pub(crate) const MOVING: u64 = 32 << 20;
/// How long a write may wait for a copy. Its engine takes a member that does not answer for ten seconds for dead.
const PATIENCE: Duration = Duration::from_secs(5);

/// A copy that was begun: its file is there, empty, and as large as the replica.
#[derive(Debug)]
pub(crate) struct Begun {
    /// To be written to.
    pub(crate) file: OwnedFd,
    /// The name it gets when it is whole.
    pub(crate) copy: PathBuf,
    /// All that the replica has. Made beforehand: of a large volume that takes a while, and writes are held.
    pub(super) lacking: Lacking,
    /// Bytes that the replica's data take in the pool.
    pub(super) allocated: u64,
}

/// One copy in progress.
#[derive(Debug)]
pub(crate) struct Filling {
    pub(crate) snapshot: SnapshotId,
    /// Tells its operations from those of one that was given up.
    pub(crate) number: u64,
    pub(crate) to: Fd,
    copy: PathBuf,
    lacking: Lacking,
    /// Bytes that the replica took when it was begun, and that were written to the copy since.
    allocated: u64,
    written: u64,
    /// Up to here it is known what is a hole.
    surveyed: u64,
    ahead: Ahead,
    /// Percent that were told last.
    told: u64,
}

/// What is done for one while nobody waits for it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Ahead {
    Nothing,
    Surveying,
    Copying(ByteRange),
    Naming,
}

/// Those of one replica, and the writes that wait for them.
#[derive(Debug, Default)]
pub(crate) struct Fillings {
    all: Vec<Filling>,
    /// The first has waited longest.
    waiting: VecDeque<Waiting>,
    /// Files of those that were given up: they give their space back.
    void: Vec<OwnedFd>,
    /// Such files that are being emptied.
    emptying: usize,
    last: u64,
}

/// Ranges of the replica to read, each with the number of the copy that needs it.
pub(crate) type Reads = Vec<(u64, ByteRange)>;

/// A write that would change what a copy still lacks.
#[derive(Debug)]
pub(crate) struct Waiting {
    pub(crate) op: u64,
    pub(crate) action: DiskAction<Data>,
    pub(crate) since: Time,
}

/// What a look found: holes, up to where it looked, and whether the pool has room to go on.
#[derive(Debug)]
pub(crate) struct Surveyed {
    holes: Vec<ByteRange>,
    end: u64,
    room: bool,
}

/// Something that is not for the data thread.
pub(crate) enum Errand {
    Survey {
        number: u64,
        from: u64,
        data: Fd,
        beside: PathBuf,
    },
    Name {
        number: u64,
        to: Fd,
        copy: PathBuf,
    },
    Empty(OwnedFd),
}

impl Fillings {
    /// Which there are: bytes that are copied, and all.
    pub(crate) fn progress(&self) -> BTreeMap<SnapshotId, (u64, u64)> {
        let one = |filling: &Filling| {
            let size = filling.lacking.size();
            (filling.snapshot, (size - filling.lacking.left(), size))
        };
        self.all.iter().map(one).collect()
    }

    /// Bytes they may still take.
    pub(crate) fn promised(&self) -> u64 {
        self.all.iter().map(Filling::promised).sum()
    }

    /// There are none, and nothing is left to do for any.
    pub(crate) fn is_over(&self) -> bool {
        self.all.is_empty() && self.void.is_empty()
    }

    /// Room that they take is the pool's soon, or can be.
    pub(crate) fn can_make_room(&self) -> bool {
        let can = |filling: &Filling| filling.ahead != Ahead::Naming;
        self.emptying > 0 || !self.void.is_empty() || self.all.iter().any(can)
    }

    /// The file of one that was given up takes no space any more.
    pub(crate) fn emptied(&mut self) {
        self.emptying = self.emptying.saturating_sub(1);
    }

    /// Whether a write may have to wait. If not, it need not go through [`Fillings::hold`].
    pub(crate) fn may_hold(&self) -> bool {
        !self.all.is_empty() || !self.waiting.is_empty()
    }

    /// Queues a write if it would change data that is not copied yet. Returns the ranges to read for it now, and
    /// its action if it need not wait.
    pub(crate) fn hold(&mut self, write: Waiting) -> (Reads, Option<DiskAction<Data>>) {
        let Some(range) = changed(&write.action) else {
            return (Vec::new(), Some(write.action));
        };
        let (runs, holds) = self.claim(range);
        // In the order in which they came, where they overlap.
        let earlier = |other: &Waiting| changed(&other.action).is_some_and(|other| other.overlaps(range));
        if holds || self.waiting.iter().any(earlier) {
            self.waiting.push_back(write);
            return (runs, None);
        }
        (runs, Some(write.action))
    }

    /// Empties the queue of writes. The caller passes each to [`Fillings::hold`] again, in order.
    pub(crate) fn take_waiting(&mut self) -> VecDeque<Waiting> {
        std::mem::take(&mut self.waiting)
    }

    #[cfg(test)]
    pub(crate) fn waiting(&mut self) -> &mut VecDeque<Waiting> {
        &mut self.waiting
    }

    /// Bytes that are being copied.
    pub(crate) fn moving(&self) -> u64 {
        self.all.iter().map(|filling| filling.lacking.moving()).sum()
    }

    /// The next background work, at most one task or read for each copy. `data` is the replica's data file.
    pub(crate) fn next_work(&mut self, data: Fd) -> (Vec<Errand>, Reads) {
        let mut errands: Vec<Errand> = self.void.drain(..).map(Errand::Empty).collect();
        self.emptying += errands.len();
        let mut reads = Vec::new();
        // Clients first.
        let idle = self.waiting.is_empty();
        for filling in self.all.iter_mut().filter(|one| one.ahead == Ahead::Nothing) {
            let number = filling.number;
            if filling.lacking.is_whole() {
                filling.ahead = Ahead::Naming;
                let copy = filling.copy.clone();
                errands.push(Errand::Name {
                    number,
                    to: filling.to,
                    copy,
                });
            } else if !idle {
            } else if let Some(run) = filling.lacking.next(filling.surveyed) {
                filling.ahead = Ahead::Copying(run);
                reads.push((number, run));
            } else if filling.surveyed < filling.lacking.size() {
                filling.ahead = Ahead::Surveying;
                errands.push(Errand::Survey {
                    number,
                    from: filling.surveyed,
                    data,
                    beside: filling.copy.clone(),
                });
            }
        }
        (errands, reads)
    }

    /// Forgets a copy whose naming has ended, and returns its snapshot.
    pub(crate) fn finish(&mut self, number: u64, reactor: &mut Reactor) -> Option<SnapshotId> {
        let filling = self.find(number)?;
        // Whatever came of it, it is over. Nobody empties the file: it may have its name.
        let (snapshot, to) = (filling.snapshot, filling.to);
        self.all.retain(|one| one.number != number);
        reactor.close(to);
        Some(snapshot)
    }

    /// What has to be copied now for a write to this range, and whether that has to wait.
    fn claim(&mut self, range: ByteRange) -> (Reads, bool) {
        // A small write does not stand in line behind the discard of a whole volume.
        let least = if range.len <= UNIT { 2 * UNIT } else { 0 };
        let mut moving = self.moving();
        let (mut runs, mut holds) = (Vec::new(), false);
        for filling in &mut self.all {
            let most = MOVING.saturating_sub(moving).max(least);
            for run in filling.lacking.claim(range, most) {
                moving += run.len;
                runs.push((filling.number, run));
            }
            holds |= filling.lacking.holds(range);
        }
        (runs, holds)
    }

    /// When a write will have waited too long.
    pub(crate) fn patience_ends(&self) -> Option<Time> {
        let first = self.waiting.front().filter(|_| !self.all.is_empty())?;
        Some(first.since + PATIENCE)
    }

    /// Those for which a write has waited too long.
    pub(crate) fn too_slow(&self, now: Time) -> Vec<u64> {
        let late = self
            .waiting
            .iter()
            .take_while(|write| now.since(write.since) >= PATIENCE);
        let late: Vec<ByteRange> = late.filter_map(|write| changed(&write.action)).collect();
        let holds = |filling: &&Filling| late.iter().any(|range| filling.lacking.holds(*range));
        self.all
            .iter()
            .filter(holds)
            .map(|filling| filling.number)
            .collect()
    }

    /// The file of one is about to get its name: no other attempt may begin.
    pub(crate) fn is_naming(&self) -> bool {
        self.all.iter().any(|filling| filling.ahead == Ahead::Naming)
    }

    pub(crate) fn find(&mut self, number: u64) -> Option<&mut Filling> {
        self.all.iter_mut().find(|filling| filling.number == number)
    }

    pub(crate) fn begin(&mut self, snapshot: SnapshotId, new: Begun, to: Fd) {
        self.last += 1;
        self.all.push(Filling {
            snapshot,
            number: self.last,
            to,
            copy: new.copy,
            lacking: new.lacking,
            allocated: new.allocated,
            written: 0,
            surveyed: 0,
            ahead: Ahead::Nothing,
            told: 0,
        });
    }

    /// Gives up what `which` says. Its files keep their unfinished names: whoever may remove them does.
    pub(crate) fn give_up(&mut self, reactor: &mut Reactor, which: impl Fn(&Filling) -> bool) -> usize {
        let before = self.all.len();
        let void = &mut self.void;
        self.all.retain(|filling| {
            // The errand that names it is not called back, and what it names is whole.
            if !which(filling) || filling.ahead == Ahead::Naming {
                return true;
            }
            let file = reactor
                .descriptor(filling.to)
                .map(|file| file.try_clone_to_owned());
            void.extend(file.and_then(Result::ok));
            reactor.close(filling.to);
            false
        });
        before - self.all.len()
    }

    /// Percent have changed since they were told last.
    pub(crate) fn is_news(&mut self) -> bool {
        let mut news = false;
        for filling in &mut self.all {
            let size = filling.lacking.size();
            let percent = (size - filling.lacking.left()) * 100 / size.max(1);
            news |= std::mem::replace(&mut filling.told, percent) != percent;
        }
        news
    }
}

impl Filling {
    /// Records that a range is in the copy. `written` is false for zeroes, which take no space.
    pub(crate) fn copied(&mut self, range: ByteRange, written: bool) {
        self.lacking.copied(range);
        if written {
            self.written += range.len;
        }
        if self.ahead == Ahead::Copying(range) {
            self.ahead = Ahead::Nothing;
        }
    }

    /// Records the holes that a survey found. An error is the reason to abandon the copy.
    pub(crate) fn take_survey(&mut self, found: io::Result<Surveyed>) -> Result<(), String> {
        let found = found.map_err(|error| error.to_string())?;
        if !found.room {
            return Err("the pool has not enough room for it any more".to_owned());
        }
        for hole in found.holes {
            self.lacking.hole(hole);
        }
        self.surveyed = found.end.min(self.lacking.size());
        self.ahead = Ahead::Nothing;
        Ok(())
    }

    /// Bytes it may still take: holes are not copied, and what is none yet is known only when it was looked at.
    fn promised(&self) -> u64 {
        self.lacking
            .left()
            .min(self.allocated.saturating_sub(self.written))
    }
}

/// Where an action changes what the replica holds.
fn changed(action: &DiskAction<Data>) -> Option<ByteRange> {
    match action {
        DiskAction::Write { range, .. } | DiskAction::Zero { range, .. } => Some(*range),
        DiskAction::Read { .. }
        | DiskAction::Flush
        | DiskAction::Extents { .. }
        | DiskAction::Digest { .. }
        | DiskAction::MaySnapshot(_)
        | DiskAction::Snapshot(_) => None,
    }
}
