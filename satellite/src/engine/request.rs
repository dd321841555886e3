//! A client's request between its transport and the engine: who asked, what for.

use std::collections::HashMap;

use stor_replication::engine::{IoError, Request};
use stor_replication::ids::IoId;
use stor_replication::range::ByteRange;
use stor_replication::time::Time;
use stor_replication::wire::Header;
use stor_transport::fuse::Unique;
use stor_transport::nbd::{Cookie, Request as BlockStatus};

use super::event_loop::now;
use super::rate_limit::Pace;
use super::write_zeroes::Zeroing;
use crate::payload::Data;

/// Client requests under way at once; clients' further ones stay in their sockets. Four times the usual
/// deepest queue (128 of a loop device), and with [`MAX_BYTES`] the bound of this process's memory.
pub(super) const MAX_REQUESTS: usize = 512;
/// Bytes of writes under way at once. One request more than this is always let in.
pub(super) const MAX_BYTES: usize = 32 << 20;

/// Who is to be answered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Asker {
    /// An NBD client.
    Nbd {
        client: u64,
        cookie: Cookie,
        what: Answer,
    },
    /// The kernel's FUSE.
    Fuse { unique: Unique, what: Answer },
    /// The kernel, on a ublk device.
    Ublk { tag: u16, what: Answer },
    /// Another node, by its attachment and process.
    Guest {
        attachment: u64,
        session: u64,
        header: Header,
        what: Answer,
    },
}

impl Asker {
    fn is_guest(self) -> bool {
        matches!(self, Self::Guest { .. })
    }
}

/// What the answer looks like.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Answer {
    /// Data from this offset.
    Read { offset: u64 },
    /// That this many bytes are written.
    Written { len: u32 },
    /// That it is done.
    Done,
    /// What is a hole, in answer to this.
    Extents(BlockStatus),
}

/// How a request went.
pub(super) type Outcome = Result<Option<Data>, IoError>;

#[derive(Debug)]
struct Asked {
    asker: Asker,
    /// Parts still under way: a large discard is cut up.
    parts: u32,
    bytes: usize,
    failed: Option<IoError>,
}

/// Requests under way.
#[derive(Debug, Default)]
pub(super) struct Requests {
    next: u64,
    parts: HashMap<IoId, u64>,
    asked: HashMap<u64, Asked>,
    next_asked: u64,
    bytes: usize,
    /// Of the parts, those of guests.
    guests: usize,
    /// What clients here get in a second.
    pub(super) pace: Pace,
    /// Parts of clients here that wait for their turn. Those of guests have had theirs on their own node.
    pub(super) zeroing: Zeroing,
}

impl Requests {
    /// No more may come in now. Guests' requests don't count: they have bounds of their own, and would keep clients here out.
    pub(super) fn is_full(&self) -> bool {
        self.parts.len() - self.guests >= MAX_REQUESTS || self.bytes >= MAX_BYTES || self.opens().is_some()
    }

    /// Until when clients have had what they get.
    pub(super) fn opens(&self) -> Option<Time> {
        if self.pace.is_set() {
            self.pace.opens(now())
        } else {
            None
        }
    }

    /// Whether something is under way for another node that is no guest.
    pub(super) fn any_of_others(&self, is_guest: impl Fn(u64) -> bool) -> bool {
        let of_others = |asked: &Asked| match asked.asker {
            Asker::Guest { attachment, .. } => !is_guest(attachment),
            Asker::Nbd { .. } | Asker::Fuse { .. } | Asker::Ublk { .. } => false,
        };
        self.guests > 0 && self.asked.values().any(of_others)
    }

    /// Takes a request in, under one number, or several when it is longer than the engine takes at once. Returns those that are
    /// to be begun now.
    pub(super) fn add(&mut self, asker: Asker, request: Request<Data>) -> Vec<(IoId, Request<Data>)> {
        let parts = cut(request);
        let bytes = if asker.is_guest() {
            self.guests += parts.len();
            0
        } else {
            let bytes = parts.iter().map(size).sum();
            if self.pace.is_set() {
                self.pace.note(bytes, now());
            }
            bytes
        };
        let number = self.next_asked;
        self.next_asked += 1;
        let count = u32::try_from(parts.len()).unwrap_or(u32::MAX);
        self.asked.insert(
            number,
            Asked {
                asker,
                parts: count,
                bytes,
                failed: None,
            },
        );
        self.bytes += bytes;
        parts
            .into_iter()
            .filter_map(|part| {
                let io = IoId(self.next);
                self.next += 1;
                self.parts.insert(io, number);
                if asker.is_guest() {
                    Some((io, part))
                } else {
                    self.zeroing.admit((io, part))
                }
            })
            .collect()
    }

    /// Drops the parts of a disconnected NBD client that have not started. The kernel sends unanswered requests
    /// again after a timeout, and each round would otherwise queue behind the one before.
    pub(super) fn forget_client(&mut self, gone: u64) {
        let withdrawn = self.zeroing.withdraw(|io| {
            let asked = self.parts.get(&io).and_then(|number| self.asked.get(number));
            asked.is_some_and(|asked| matches!(asked.asker, Asker::Nbd { client, .. } if client == gone))
        });
        for io in withdrawn {
            // There is no client to answer.
            self.complete(io, Err(IoError::Failed));
        }
    }

    /// A part ended; when it was the last, who is to be told what.
    pub(super) fn complete(&mut self, io: IoId, outcome: Outcome) -> Option<(Asker, Outcome)> {
        let number = self.parts.remove(&io)?;
        self.zeroing.ended(io);
        let asked = self.asked.get_mut(&number)?;
        asked.parts -= 1;
        self.guests -= usize::from(asked.asker.is_guest());
        let data = outcome.unwrap_or_else(|error| {
            asked.failed = Some(error);
            None
        });
        if asked.parts > 0 {
            return None;
        }
        let asked = self.asked.remove(&number)?;
        self.bytes -= asked.bytes;
        Some((asked.asker, asked.failed.map_or(Ok(data), Err)))
    }
}

fn size(request: &Request<Data>) -> usize {
    match request {
        Request::Read(range) => usize::try_from(range.len).unwrap_or(usize::MAX),
        Request::Write { data, .. } => data.len(),
        Request::Zero { .. } | Request::Flush | Request::Extents(_) => 0,
    }
}

/// Zeroing has no payload and may be asked for 4 GiB at once; the replicas take 32 MiB. Cut where chunks of a thin pool end, as far as
/// they are no larger: a chunk that is discarded in two parts is not given back.
fn cut(request: Request<Data>) -> Vec<Request<Data>> {
    const STEP: u64 = 32 << 20;
    match request {
        Request::Zero { range, discard, fua } if range.len > STEP => range
            .units(STEP)
            .map(|unit| {
                let (from, to) = (range.offset.max(unit * STEP), range.end().min((unit + 1) * STEP));
                let range = ByteRange::new(from, to - from);
                Request::Zero { range, discard, fua }
            })
            .collect(),
        other => vec![other],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_discard_is_cut_between_chunks() {
        const MIB: u64 = 1 << 20;
        let parts = |offset, len| -> Vec<(u64, u64)> {
            let discard = Request::Zero {
                range: ByteRange::new(offset, len),
                discard: true,
                fua: false,
            };
            let parts = cut(discard).into_iter().map(|part| match part {
                Request::Zero { range, .. } => (range.offset / MIB, range.len / MIB),
                other => panic!("{other:?}"),
            });
            parts.collect()
        };
        assert_eq!(parts(MIB, 32 * MIB), [(1, 32)]);
        assert_eq!(parts(MIB, 70 * MIB), [(1, 31), (32, 32), (64, 7)]);
        assert_eq!(parts(32 * MIB, 64 * MIB), [(32, 32), (64, 32)]);
    }

    #[test]
    fn waiting_discards_of_a_disconnected_client_are_dropped() {
        let mut requests = Requests::default();
        let mut discard = |client, offset, len| {
            let asker = Asker::Nbd {
                client,
                cookie: Cookie(offset),
                what: Answer::Done,
            };
            let range = ByteRange::new(offset, len);
            assert!(
                requests
                    .add(
                        asker,
                        Request::Zero {
                            range,
                            discard: true,
                            fua: false
                        }
                    )
                    .is_empty()
            );
        };
        (0..5).for_each(|nth| discard(1, nth << 32, 1 << 32));
        discard(2, 0, 4096);
        let started: Vec<_> = std::iter::from_fn(|| requests.zeroing.next()).collect();
        assert!(started.len() == 8 && requests.is_full());

        requests.forget_client(1);
        assert!(!requests.is_full());
        for (io, _) in started {
            requests.complete(io, Ok(None));
        }
        let (io, _) = requests.zeroing.next().unwrap();
        let answered = requests.complete(io, Ok(None));
        assert!(matches!(answered, Some((Asker::Nbd { client: 2, .. }, Ok(None)))));
        assert!(requests.zeroing.next().is_none() && requests.asked.is_empty());
    }
}
