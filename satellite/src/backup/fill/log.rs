//! The recent downloads of a node. The other nodes read them in order, and a request for a block looks here first.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use stor_replication::range::BLOCK;
use stor_replication::replica::Content;
use tokio::time::Instant;

use super::source::Piece;

/// A piece stays for at least this long, so that the nodes that need it for the same write find it.
const MIN_AGE: Duration = Duration::from_secs(2);
/// Background downloads pause while a reader is this far behind.
const MAX_UNREAD_BYTES: u64 = 32 << 20;
/// The oldest pieces are dropped beyond this size. A reader that misses them downloads them again.
const MAX_BYTES: u64 = 96 << 20;
/// The size from which a response takes no further piece.
const RESPONSE_BYTES: u64 = 4 << 20;
/// A node that has been silent for this long holds nobody back.
pub(super) const PEER_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Log {
    /// Each with its position, which counts the weights of all earlier pieces.
    pieces: VecDeque<(u64, Instant, Piece)>,
    end: u64,
    /// How far each node has read, and when.
    readers: BTreeMap<String, (u64, Instant)>,
}

fn weight(piece: &Piece) -> u64 {
    1024 + if let Content::Data(data) = &piece.content {
        data.len() as u64
    } else {
        0
    }
}

impl Log {
    /// Sets the nodes that read the log. A new one has [`PEER_TIMEOUT`] to begin.
    pub(super) fn expect<'a>(&mut self, nodes: impl Iterator<Item = &'a String>, now: Instant) {
        let reader = |node: &String| (node.clone(), self.readers.get(node).copied().unwrap_or((0, now)));
        self.readers = nodes.map(reader).collect();
    }

    pub(super) fn append(&mut self, pieces: &[Piece], now: Instant) {
        for piece in pieces {
            self.pieces.push_back((self.end, now, piece.clone()));
            self.end += weight(piece);
        }
        self.trim(now);
    }

    pub(super) fn trim(&mut self, now: Instant) {
        let read = self.end - self.unread(now);
        let is_over = |(at, since, _): &mut (u64, Instant, Piece)| {
            self.end - *at > MAX_BYTES || *at < read && now >= *since + MIN_AGE
        };
        while self.pieces.pop_front_if(is_over).is_some() {}
    }

    /// How far the slowest reader that is alive is behind.
    pub(super) fn unread(&self, now: Instant) -> u64 {
        let alive = self.readers.values().filter(|(_, at)| now < *at + PEER_TIMEOUT);
        alive.map(|(position, _)| self.end - position).max().unwrap_or(0)
    }

    pub(super) fn has_room(&self, now: Instant) -> bool {
        self.unread(now) < MAX_UNREAD_BYTES
    }

    /// Notes that `node` has everything before `position`. Returns the next pieces, their end, and whether more follow.
    pub(super) fn read(&mut self, node: &str, position: u64, now: Instant) -> (Vec<Piece>, u64, bool) {
        let position = position.min(self.end);
        if let Some(reader) = self.readers.get_mut(node) {
            *reader = (position, now);
        }
        let mut rest = self
            .pieces
            .iter()
            .skip_while(|(at, ..)| *at < position)
            .peekable();
        let limit = rest.peek().map_or(0, |(at, ..)| at + RESPONSE_BYTES);
        let pieces = std::iter::from_fn(|| rest.next_if(|(at, ..)| *at < limit))
            .map(|(.., piece)| piece.clone())
            .collect();
        let end = rest.next().map_or(self.end, |(at, ..)| *at);
        (pieces, end, end < self.end)
    }

    /// Returns the pieces that have any of these ascending blocks, and the other blocks.
    pub(super) fn find(&self, blocks: &[u64]) -> (Vec<Piece>, Vec<u64>) {
        let (mut found, mut rest) = (Vec::new(), blocks.to_vec());
        for (.., piece) in self.pieces.iter().rev() {
            let own = piece.range.units(BLOCK);
            let covered = rest.partition_point(|block| *block < own.start)
                ..rest.partition_point(|block| *block < own.end);
            if rest.drain(covered).count() > 0 {
                found.push(piece.clone());
            }
        }
        (found, rest)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::backup::fill::source::piece;

    fn mebibytes(all: std::ops::Range<u64>) -> Vec<Piece> {
        let data = Bytes::from(vec![1; 1 << 20]);
        all.map(|at| piece(at << 20..(at + 1) << 20, Content::Data(data.clone())))
            .collect()
    }

    #[test]
    fn reader_gets_every_piece_once_and_holds_back_the_download_until_it_is_silent() {
        let (mut log, now, node) = (Log::default(), Instant::now(), "s2".to_owned());
        log.expect([&node].into_iter(), now);
        log.append(&mebibytes(0..40), now);
        assert!(!log.has_room(now) && log.has_room(now + PEER_TIMEOUT));
        log.trim(now + MIN_AGE);
        let (mut all, mut position, mut has_more) = (Vec::new(), 0, true);
        while has_more {
            let pieces;
            (pieces, position, has_more) = log.read(&node, position, now);
            all.extend(pieces);
        }
        assert!(all == mebibytes(0..40) && log.has_room(now));
        let (found, rest) = log.find(&[15, 16, 640]);
        assert!(found.into_iter().rev().eq(mebibytes(0..2)) && rest == [640]);
        log.read(&node, position, now);
        log.trim(now + MIN_AGE);
        assert_eq!((log.unread(now), log.pieces.len()), (0, 0));
    }

    #[test]
    fn log_is_limited_whatever_its_readers_do() {
        let (mut log, now, node) = (Log::default(), Instant::now(), "s2".to_owned());
        log.expect([&node].into_iter(), now);
        log.append(&mebibytes(0..500), now);
        assert_eq!(log.pieces.len(), 95);
        assert_eq!(log.read(&node, u64::MAX, now).0.len(), 0);
    }
}
