//! What differs is mended from where it is right, and looked at again.

use super::{Case, Stage, TRIES};
use crate::engine::resync::copy::{Reason, overlaps_unequal};
use crate::engine::{Command, Engine};
use crate::ids::ReplicaId;
use crate::range::{ByteRange, SECTOR};
use crate::scrub::{Finding, MOST_FOUND};
use crate::time::Time;

impl<P: Clone> Engine<P> {
    /// The sectors of a block were compared: for the first time, or after they were mended.
    pub(super) fn judged(&mut self, found: Vec<Finding>) {
        let Some(run) = &mut self.scrubs.run else { return };
        let Some(case) = &mut run.case else {
            if found.is_empty() {
                return run.close_case();
            }
            run.found = run.found.saturating_add(small(found.len()));
            run.case = Some(Case::new(found, run.ask));
            return;
        };
        //= docs/replication.md#C3
        let (still, new): (Vec<Finding>, Vec<Finding>) = found.into_iter().partition(|one| {
            let mut known = case.findings.iter();
            known.any(|known| known.range().overlaps(one.range()))
        });
        let differs = |one: &&Finding| still.iter().any(|still| still.range().overlaps(one.range()));
        let left = small(case.findings.iter().filter(differs).count());
        let left = if defect!(ScrubBlind) { 0 } else { left };
        let known = |one: &Finding| {
            let mut known = case.findings.iter();
            known.find(|known| known.range().overlaps(one.range()))
        };
        let todo: Vec<Finding> = still.iter().filter(|one| run.ask.mends(one)).cloned().collect();
        //= docs/replication.md#C4
        let retold = todo.iter().any(|one| {
            known(one).is_some_and(|known| (known.right, &known.wrong) != (one.right, &one.wrong))
        });
        if left > 0 && case.tries < TRIES && !todo.is_empty() {
            // Once more, by what is said now; and if that is something else, it is told first.
            case.told &= !retold;
            if retold {
                run.mended += small(case.findings.len()).saturating_sub(left);
                case.findings = still;
            }
            case.todo = todo;
            return;
        }
        run.left += left;
        run.mended += small(case.findings.len()).saturating_sub(left);
        if !defect!(ScrubForgetful) {
            run.settled.extend(case.findings.iter().map(Finding::range));
        }
        let new: Vec<Finding> = new.iter().flat_map(|one| outside(one, &run.settled)).collect();
        if new.is_empty() {
            return run.close_case();
        }
        if run.found >= MOST_FOUND {
            // It ends before this block: nobody was told of what is new in it.
            run.case = None;
            return;
        }
        run.found = run.found.saturating_add(small(new.len()));
        run.case = Some(Case::new(new, run.ask));
    }

    /// Has the differing sectors of the block at hand copied from where they are right.
    //= docs/replication.md#C3
    pub(super) fn mend_case(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let Some(run) = &mut self.scrubs.run else { return };
        let Some(case) = &mut run.case else { return };
        case.tries += 1;
        run.stage = Stage::Mending;
        for finding in std::mem::take(&mut case.todo) {
            let Some(source) = finding.right else { continue };
            let wrong = finding.wrong.iter().chain(&finding.unreadable);
            let targets = wrong
                .filter_map(|replica| self.peers.get(replica))
                .fold(0, |mask, peer| mask | peer.bit);
            let reason = Reason::Scrub { source, targets };
            self.begin_copy(now, finding.range(), reason, false, out);
        }
    }

    /// The one to copy from, if it still can be: not where it may lack what was acknowledged since.
    //= docs/replication.md#C3
    pub(in crate::engine) fn scrub_source(
        &self,
        source: ReplicaId,
        range: ByteRange,
        failed: u16,
    ) -> Option<ReplicaId> {
        let peer = self.peers.get(&source)?;
        let sound = peer.is_right() && !overlaps_unequal(&self.unequal, range);
        let may = self.is_member(source) && peer.is_open() && failed & peer.bit == 0;
        (may && (sound || defect!(ScrubFromDoubt))).then_some(source)
    }
}

/// What of a place is in none of `settled`.
fn outside(one: &Finding, settled: &[ByteRange]) -> Vec<Finding> {
    let mut left: Vec<Finding> = Vec::new();
    let sectors = one.range().units(SECTOR);
    for range in sectors.map(|sector| ByteRange::new(sector * SECTOR, SECTOR)) {
        if settled.iter().any(|known| known.overlaps(range)) {
            continue;
        }
        match left.last_mut().filter(|last| last.range().end() == range.offset) {
            Some(last) => last.length += SECTOR,
            None => left.push(Finding {
                offset: range.offset,
                length: SECTOR,
                ..one.clone()
            }),
        }
    }
    left
}

pub(super) fn small(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
