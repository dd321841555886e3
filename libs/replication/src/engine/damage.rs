//! The search for good data when a replica reports damage or cannot verify a range (K5, K6). Client reads and copy
//! jobs share it.

use std::collections::BTreeSet;

use super::resync::copy::overlaps_divergent;
use super::{Engine, Peer};
use crate::body::Payload;
use crate::ids::ReplicaId;
use crate::range::{ByteRange, SECTOR};
use crate::wire::flags;

/// Maximum number of lost sectors that an engine lists. A scrub finds the rest.
const MAX_LOST_SECTORS: usize = 256;

/// The data that one replica returned.
#[derive(Debug)]
pub(super) struct Answer<P> {
    pub(super) replica: ReplicaId,
    pub(super) flags: u16,
    pub(super) data: P,
}

impl<P: Payload> Answer<P> {
    pub(super) fn is_unverified(&self) -> bool {
        self.flags & flags::UNVERIFIED != 0
    }

    fn differs_from(&self, other: &Self) -> bool {
        self.data.checksums().ne(other.data.checksums())
    }
}

/// The state of the search for one range. It proceeds in parts if no replica has all of the range.
#[derive(Debug)]
pub(super) struct Search<P> {
    part: Option<ByteRange>,
    /// Mask of the replicas that failed to read the current part.
    pub(super) failed: u16,
    /// One of them only lacks the data of its source, so the part is not lost (F1).
    pub(super) awaits_source: bool,
    /// The unverified answers for the current part, from the best source first.
    pub(super) answers: Vec<Answer<P>>,
}

impl<P> Default for Search<P> {
    fn default() -> Self {
        Self {
            part: None,
            failed: 0,
            awaits_source: false,
            answers: Vec::new(),
        }
    }
}

impl<P> Search<P> {
    /// Returns the part of `whole` to read next.
    pub(super) fn part(&self, whole: ByteRange) -> ByteRange {
        self.part.unwrap_or(whole)
    }

    /// Continues with the first sector of the current part. Returns false if the part is a single sector.
    pub(super) fn narrow(&mut self, whole: ByteRange) -> bool {
        let part = self.part(whole);
        part.len > SECTOR && self.move_to(ByteRange::new(part.offset, SECTOR))
    }

    /// Continues with the next part, which is twice as long after a part without errors. Returns false at the end.
    pub(super) fn advance(&mut self, whole: ByteRange) -> bool {
        let part = self.part(whole);
        let len = if self.failed == 0 { part.len * 2 } else { part.len };
        part.end() < whole.end()
            && self.move_to(ByteRange::new(part.end(), len.min(whole.end() - part.end())))
    }

    fn move_to(&mut self, part: ByteRange) -> bool {
        *self = Self {
            part: Some(part),
            ..Self::default()
        };
        true
    }
}

/// The next step of a search after an answer.
pub(super) enum Step<P> {
    /// Use this answer. The listed replicas have other data, which is not verified.
    Take(Answer<P>, Vec<ReplicaId>),
    /// The replicas differ in this sector although no write to it was interrupted, and none can verify its data. The
    /// answer is that of the best source, which is only a guess.
    Disputed(Answer<P>),
    /// Read the same part from this replica too.
    Ask(ReplicaId),
    /// Start again when a disconnected replica has returned or was removed.
    Wait,
    /// Start again, with the smaller part that is now current.
    Narrowed,
}

/// The sectors for which no replica had good data.
#[derive(Debug, Default)]
pub(super) struct LostSectors(BTreeSet<u64>);

impl LostSectors {
    pub(super) fn add(&mut self, offset: u64) {
        if self.0.len() < MAX_LOST_SECTORS {
            self.0.insert(offset / SECTOR);
        }
    }

    pub(super) fn contains(&self, offset: u64) -> bool {
        self.0.contains(&(offset / SECTOR))
    }

    pub(super) fn remove(&mut self, range: ByteRange) {
        if !self.0.is_empty() {
            self.0.extract_if(range.units(SECTOR), |_| true).for_each(drop);
        }
    }
}

impl<P: Payload> Engine<P> {
    /// Returns the offsets of the sectors that were found damaged on every replica, and that have not been
    /// written since.
    pub fn lost_sectors(&self) -> Vec<u64> {
        self.lost.0.iter().map(|sector| sector * SECTOR).collect()
    }

    /// Returns the mask of the disconnected replicas.
    pub(super) fn disconnected_mask(&self) -> u16 {
        self.peers
            .values()
            .filter(|peer| !peer.is_open())
            .fold(0, |mask, peer| mask | peer.bit)
    }

    /// Decides what follows an answer for the current part of `whole`. The replicas in `excluded` are not asked.
    //= docs/dev/replication.md#K5
    pub(super) fn weigh(
        &self,
        search: &mut Search<P>,
        whole: ByteRange,
        answer: Answer<P>,
        excluded: u16,
    ) -> Step<P> {
        let is_unchecked = search.answers.is_empty() && !answer.is_unverified();
        if answer.flags & flags::VERIFIED != 0 || is_unchecked || mutation!(UnverifiedTrusted) {
            let wrong = search
                .answers
                .drain(..)
                .filter(|earlier| earlier.differs_from(&answer));
            let wrong = wrong.map(|earlier| earlier.replica).collect();
            return Step::Take(answer, wrong);
        }
        let differ = search.answers.iter().any(|earlier| earlier.differs_from(&answer));
        search.answers.push(answer);
        let divergent = overlaps_divergent(&self.divergent, search.part(whole));
        let others = self.in_sync_peers().filter(|(replica, peer)| {
            peer.has_checksums
                && peer.bit & (search.failed | excluded) == 0
                && search.answers.iter().all(|answer| answer.replica != *replica)
                && (!divergent || self.is_most_recent(peer))
        });
        match others.max_by_key(|(_, peer)| peer.is_open()) {
            Some((replica, peer)) if peer.is_open() => Step::Ask(replica),
            Some(_) => Step::Wait,
            // Each replica may verify other sectors of the part.
            None if (differ || search.failed != 0) && search.narrow(whole) => Step::Narrowed,
            None if differ && !divergent => Step::Disputed(search.answers.swap_remove(0)),
            None => Step::Take(search.answers.swap_remove(0), Vec::new()),
        }
    }

    /// Returns whether no replica can have an acknowledged write that `peer` lacks. Old data with its old checksum
    /// verifies too, so only such a replica may replace unverified data of the repair source.
    //= docs/dev/replication.md#K6
    fn is_most_recent(&self, peer: &Peer<P>) -> bool {
        let shares_loss = peer
            .info
            .as_ref()
            .is_some_and(|info| self.common_losses.contains(&info.loss));
        (self.has_acked_writes(peer) && (peer.is_authoritative() || shares_loss))
            || mutation!(VerifiedOutranks)
    }
}
