//! Scrub repair: overwrites mismatched extents from the authoritative replica and verifies the result.

use super::{MAX_REPAIR_ATTEMPTS, MismatchedBlock, Stage};
use crate::body::Payload;
use crate::engine::resync::copy::{Reason, overlaps_divergent};
use crate::engine::{Command, Engine};
use crate::ids::ReplicaId;
use crate::range::{ByteRange, SECTOR};
use crate::scrub::Finding;
use crate::time::Time;

impl<P: Payload> Engine<P> {
    /// Handles the result of a per-sector comparison of a block, either the first one or the verification
    /// after a repair.
    pub(super) fn on_sectors_compared(&mut self, found: Vec<Finding>) {
        let lost = found.iter().filter(|finding| finding.authoritative.is_none());
        for sector in lost.flat_map(|finding| finding.range().units(SECTOR)) {
            self.lost.add(sector * SECTOR);
        }
        let Some(run) = &mut self.scrubs.run else { return };
        let Some(block) = &mut run.current_block else {
            if found.is_empty() {
                return run.finish_block();
            }
            run.current_block = Some(MismatchedBlock::new(found, run.task));
            return;
        };
        //= docs/dev/replication.md#C3
        let (persisting, new): (Vec<Finding>, Vec<Finding>) = found.into_iter().partition(|finding| {
            let mut previous = block.findings.iter();
            previous.any(|previous| previous.range().overlaps(finding.range()))
        });
        let differs = |finding: &&Finding| {
            persisting
                .iter()
                .any(|persisting| persisting.range().overlaps(finding.range()))
        };
        let unrepaired = saturating_u32(block.findings.iter().filter(differs).count());
        let unrepaired = if mutation!(ScrubBlind) { 0 } else { unrepaired };
        let previous = |finding: &Finding| {
            let mut previous = block.findings.iter();
            previous.find(|previous| previous.range().overlaps(finding.range()))
        };
        let to_repair: Vec<Finding> = persisting
            .iter()
            .filter(|finding| run.task.should_repair(finding))
            .cloned()
            .collect();
        //= docs/dev/replication.md#C4
        let vote_changed = to_repair.iter().any(|finding| {
            previous(finding).is_some_and(|previous| {
                (previous.authoritative, &previous.mismatched) != (finding.authoritative, &finding.mismatched)
            })
        });
        if unrepaired > 0 && block.attempts < MAX_REPAIR_ATTEMPTS && !to_repair.is_empty() {
            // Retry with the latest result. If the vote has changed, report it before repairing.
            block.reported &= !vote_changed;
            if vote_changed {
                run.repaired += saturating_u32(block.findings.len()).saturating_sub(unrepaired);
                block.findings = persisting;
            }
            block.to_repair = to_repair;
            return;
        }
        run.unrepaired += unrepaired;
        run.repaired += saturating_u32(block.findings.len()).saturating_sub(unrepaired);
        if !mutation!(ScrubForgetful) {
            run.processed.extend(block.findings.iter().map(Finding::range));
        }
        let new: Vec<Finding> = new
            .iter()
            .flat_map(|finding| unprocessed_parts(finding, &run.processed))
            .collect();
        if new.is_empty() {
            return run.finish_block();
        }
        run.current_block = Some(MismatchedBlock::new(new, run.task));
    }

    /// Starts copy jobs that repair the mismatched sectors of the current block from the authoritative
    /// replica.
    //= docs/dev/replication.md#C3
    pub(super) fn repair_current_block(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let Some(run) = &mut self.scrubs.run else { return };
        let Some(block) = &mut run.current_block else {
            return;
        };
        block.attempts += 1;
        run.stage = Stage::Repairing;
        let prefer = run.task.prefer;
        for finding in std::mem::take(&mut block.to_repair) {
            let accept = finding.authoritative.is_none();
            let Some(source) = finding
                .authoritative
                .or(prefer)
                .or(finding.unreadable.first().copied())
            else {
                continue;
            };
            let damaged = finding.mismatched.iter().chain(&finding.unreadable);
            let targets = damaged
                .filter_map(|replica| self.peers.get(replica))
                .fold(0, |mask, peer| mask | peer.bit);
            let reason = Reason::Scrub {
                source,
                targets,
                accept,
            };
            self.begin_copy(now, finding.range(), reason, false, out);
        }
    }

    /// Returns `source` if it is still a valid source for `range`. A replica that may have lost acknowledged
    /// writes is not.
    //= docs/dev/replication.md#C3
    pub(in crate::engine) fn scrub_source(
        &self,
        source: ReplicaId,
        range: ByteRange,
        failed: u16,
    ) -> Option<ReplicaId> {
        let peer = self.peers.get(&source)?;
        let intact = peer.is_authoritative() && !overlaps_divergent(&self.divergent, range);
        let usable = self.is_in_sync(source) && peer.is_open() && failed & peer.bit == 0;
        (usable && (intact || mutation!(ScrubFromLostWrites))).then_some(source)
    }
}

/// Returns the parts of `finding` that overlap none of the `processed` ranges.
fn unprocessed_parts(finding: &Finding, processed: &[ByteRange]) -> Vec<Finding> {
    let mut parts: Vec<Finding> = Vec::new();
    let sectors = finding.range().units(SECTOR);
    for range in sectors.map(|sector| ByteRange::new(sector * SECTOR, SECTOR)) {
        if processed.iter().any(|done| done.overlaps(range)) {
            continue;
        }
        match parts.last_mut().filter(|last| last.range().end() == range.offset) {
            Some(last) => last.length += SECTOR,
            None => parts.push(Finding {
                offset: range.offset,
                length: SECTOR,
                ..finding.clone()
            }),
        }
    }
    parts
}

pub(super) fn saturating_u32(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
