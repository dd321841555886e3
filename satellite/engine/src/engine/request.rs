//! Tracking of client requests between their transport and the engine's state machine.

use std::time::Duration;

use stor_replication::engine::{IoError, Request};
use stor_replication::ids::IoId;
use stor_replication::range::ByteRange;
use stor_replication::time::Time;
use stor_replication::wire::Header;
use stor_satellite_control::engine_control::ClientCounters;
use stor_satellite_network::fast_map::FastMap;
use stor_satellite_network::payload::Data;
use stor_transport::fuse::Unique;
use stor_transport::nbd::{Cookie, Request as BlockStatus};

use super::client_counters::Measurement;
use super::event_loop::now;
use super::rate_limit::RateLimiter;
use super::write_zeroes::Zeroing;

/// Maximum number of client requests in flight. Further requests stay in the clients' sockets. This is four
/// times the deepest common queue (128 for a loop device). Together with [`MAX_BYTES`], it bounds the memory
/// of this process.
pub(super) const MAX_REQUESTS: usize = 512;
/// Maximum bytes of reads and writes in flight. The request that crosses the limit is still admitted.
pub(super) const MAX_BYTES: usize = 32 << 20;

/// The lower limits of a secondary. Fifteen of them and their primary share one connection to each replica, which is
/// closed above 4,096 requests or 256 MiB.
const SECONDARY_LIMITS: Room = Room {
    requests: 192,
    bytes: 8 << 20,
};

/// How much more the local clients may have in flight.
#[derive(Clone, Copy, Debug)]
pub(super) struct Room {
    requests: usize,
    bytes: usize,
}

impl Room {
    pub(super) fn is_left(self) -> bool {
        self.requests > 0 && self.bytes > 0
    }

    /// Deducts a request that is about to be added.
    pub(super) fn take(&mut self, request: &Request<Data>) {
        self.requests = self.requests.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(size(request));
    }
}

/// The sender of a request, to which the reply goes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Requester {
    /// An NBD client.
    Nbd {
        client: u64,
        cookie: Cookie,
        reply_kind: ReplyKind,
    },
    /// The kernel, through FUSE.
    Fuse { unique: Unique, reply_kind: ReplyKind },
    /// The kernel, through a ublk device.
    Ublk { tag: u16, reply_kind: ReplyKind },
    /// A secondary on another node, identified by its attachment and session.
    Secondary {
        attachment: u64,
        session: u64,
        header: Header,
        reply_kind: ReplyKind,
    },
}

impl Requester {
    pub(super) fn is_secondary(self) -> bool {
        matches!(self, Self::Secondary { .. })
    }
}

/// The kind of reply that a request needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ReplyKind {
    /// The data read at this offset.
    Read { offset: u64 },
    /// The number of bytes written.
    Written { len: u32 },
    /// A status without data.
    Done,
    /// The allocation extents for this block status request.
    Extents(BlockStatus),
}

/// The result of a request, with the data for a read.
pub(super) type Outcome = Result<Option<Data>, IoError>;

#[derive(Debug)]
struct PendingRequest {
    requester: Requester,
    /// Number of parts still in flight. A large discard is split into several parts.
    parts: u32,
    bytes: usize,
    failed: Option<IoError>,
    /// `None` for a request that a secondary measures, or whose client has disconnected.
    measurement: Option<Measurement>,
}

/// The requests in flight.
#[derive(Debug, Default)]
pub(super) struct Requests {
    next: u64,
    parts: FastMap<IoId, u64>,
    pending: FastMap<u64, PendingRequest>,
    next_request: u64,
    bytes: usize,
    /// Number of parts that belong to secondaries.
    secondary_parts: usize,
    /// This engine is a secondary.
    pub(super) forwards: bool,
    /// Local clients wait, whatever the limits, because of a handover.
    pub(super) held: bool,
    /// The rate limit for local clients.
    pub(super) rate_limiter: RateLimiter,
    /// Queue that paces the discards and zeroing of local clients. Requests of secondaries were already paced
    /// on their own node.
    pub(super) zeroing: Zeroing,
    pub(super) counters: ClientCounters,
}

impl Requests {
    /// Whether local clients must wait.
    pub(super) fn is_full(&self) -> bool {
        self.held || !self.room().is_left() || self.throttled_until().is_some()
    }

    /// Requests of secondaries are not counted: they have their own limits and would otherwise starve local clients.
    pub(super) fn room(&self) -> Room {
        let own_limits = Room {
            requests: MAX_REQUESTS,
            bytes: MAX_BYTES,
        };
        let limits = if self.forwards {
            SECONDARY_LIMITS
        } else {
            own_limits
        };
        Room {
            requests: limits
                .requests
                .saturating_sub(self.parts.len() - self.secondary_parts),
            bytes: limits.bytes.saturating_sub(self.bytes),
        }
    }

    /// The number of requests in flight.
    pub(super) fn depth(&self) -> usize {
        self.pending.len()
    }

    /// When a request of a local client last completed.
    pub(super) fn last_completion(&self) -> Time {
        Time(Duration::from_micros(self.counters.last_completion_us))
    }

    /// Whether a request of a local client is in flight.
    pub(super) fn has_local(&self) -> bool {
        self.parts.len() > self.secondary_parts
    }

    /// Returns the time until which the rate limit blocks local clients, if it does.
    pub(super) fn throttled_until(&self) -> Option<Time> {
        if self.rate_limiter.is_set() {
            self.rate_limiter.throttled_until(now())
        } else {
            None
        }
    }

    /// Whether a request is in flight for an attachment that is no longer a secondary.
    pub(super) fn any_from_removed_secondary(&self, is_secondary: impl Fn(u64) -> bool) -> bool {
        let is_from_removed = |pending: &PendingRequest| match pending.requester {
            Requester::Secondary { attachment, .. } => !is_secondary(attachment),
            Requester::Nbd { .. } | Requester::Fuse { .. } | Requester::Ublk { .. } => false,
        };
        self.secondary_parts > 0 && self.pending.values().any(is_from_removed)
    }

    /// Registers a request, split into several parts if it exceeds the engine's size limit. Appends the parts
    /// to start now to `started`.
    pub(super) fn add(
        &mut self,
        now: Time,
        requester: Requester,
        request: Request<Data>,
        started: &mut Vec<(IoId, Request<Data>)>,
    ) {
        let is_local = !requester.is_secondary();
        let mut pending = PendingRequest {
            requester,
            parts: 0,
            bytes: if is_local { size(&request) } else { 0 },
            failed: None,
            measurement: is_local.then(|| Measurement::start(now, &request)),
        };
        if is_local && self.rate_limiter.is_set() {
            self.rate_limiter.record(pending.bytes, now);
        }
        let number = self.next_request;
        self.next_request += 1;
        for part in split(request) {
            let io = IoId(self.next);
            self.next += 1;
            self.parts.insert(io, number);
            pending.parts += 1;
            self.secondary_parts += usize::from(!is_local);
            started.extend(if is_local {
                self.zeroing.admit((io, part))
            } else {
                Some((io, part))
            });
        }
        self.bytes += pending.bytes;
        self.pending.insert(number, pending);
    }

    /// Drops the parts of a disconnected NBD client that have not started. The kernel sends unanswered requests
    /// again on its next connection, where they would otherwise queue behind these.
    pub(super) fn forget_client(&mut self, disconnected: u64) {
        let withdrawn = self.zeroing.withdraw(|io| {
            let pending = self.parts.get(&io).and_then(|number| self.pending.get(number));
            pending.is_some_and(|pending| matches!(pending.requester, Requester::Nbd { client, .. } if client == disconnected))
        });
        for io in withdrawn {
            // There is no client to answer, so this is not an I/O error.
            if let Some(pending) = self
                .parts
                .get(&io)
                .and_then(|number| self.pending.get_mut(number))
            {
                pending.measurement = None;
            }
            self.complete(Time::default(), io, Err(IoError::Failed));
        }
    }

    /// Completes one part. After the last part, returns the requester and the outcome of the whole request.
    pub(super) fn complete(&mut self, now: Time, io: IoId, outcome: Outcome) -> Option<(Requester, Outcome)> {
        let number = self.parts.remove(&io)?;
        self.zeroing.complete(io);
        let pending = self.pending.get_mut(&number)?;
        pending.parts -= 1;
        self.secondary_parts -= usize::from(pending.requester.is_secondary());
        let data = outcome.unwrap_or_else(|error| {
            pending.failed = Some(error);
            None
        });
        if pending.parts > 0 {
            return None;
        }
        let pending = self.pending.remove(&number)?;
        self.bytes -= pending.bytes;
        if let Some(measurement) = pending.measurement {
            measurement.finish(now, pending.failed.is_some(), &mut self.counters);
        }
        Some((pending.requester, pending.failed.map_or(Ok(data), Err)))
    }
}

fn size(request: &Request<Data>) -> usize {
    match request {
        Request::Read(range) => usize::try_from(range.len).unwrap_or(usize::MAX),
        Request::Write { data, .. } => data.len(),
        Request::Zero { .. } | Request::Flush | Request::Extents(_) => 0,
    }
}

/// Splits a large zeroing request. It has no payload and may cover 4 GiB, but replicas accept at most 32 MiB.
/// The splits are aligned, so they fall on the boundaries of thin pool chunks up to that size: a chunk that
/// is discarded in two parts is not freed.
fn split(request: Request<Data>) -> impl Iterator<Item = Request<Data>> {
    const MAX_PART_SIZE: u64 = 32 << 20;
    let parts = match request {
        Request::Zero { range, discard, fua } if range.len > MAX_PART_SIZE => range
            .units(MAX_PART_SIZE)
            .map(|unit| {
                let (from, to) = (
                    range.offset.max(unit * MAX_PART_SIZE),
                    range.end().min((unit + 1) * MAX_PART_SIZE),
                );
                let range = ByteRange::new(from, to - from);
                Request::Zero { range, discard, fua }
            })
            .collect(),
        _ => Vec::new(),
    };
    parts.is_empty().then_some(request).into_iter().chain(parts)
}

#[cfg(test)]
mod tests {
    use stor_replication::ids::{OpId, ReplicaId, View, VolumeId};
    use stor_replication::wire::{Kind, Status};

    use super::*;

    fn at(micros: u64) -> Time {
        Time(Duration::from_micros(micros))
    }

    #[test]
    fn only_requests_of_local_clients_are_measured() {
        let reply_kind = ReplyKind::Done;
        let local = Requester::Ublk { tag: 0, reply_kind };
        let forwarded = Requester::Secondary {
            attachment: 1,
            session: 1,
            header: Header {
                kind: Kind::Read,
                flags: 0,
                volume: VolumeId(uuid::Uuid::nil()),
                replica: ReplicaId(0),
                view: View::default(),
                op: OpId(1),
                offset: 0,
                length: 4096,
                status: Status::Ok,
            },
            reply_kind,
        };
        let read = || Request::Read(ByteRange::new(0, 4096));
        let mut requests = Requests::default();
        for (requester, request, outcome) in [
            (local, read(), Ok(None)),
            (local, Request::Flush, Ok(None)),
            (local, read(), Err(IoError::Media)),
            (forwarded, read(), Ok(None)),
            (forwarded, read(), Err(IoError::Media)),
        ] {
            let mut started = Vec::new();
            requests.add(at(1000), requester, request, &mut started);
            requests.complete(at(1250), started[0].0, outcome);
        }
        let mut expected = ClientCounters {
            read_bytes: 4096,
            errors: 1,
            last_completion_us: 1250,
            ..ClientCounters::default()
        };
        expected.read_latency.record(Duration::from_micros(250));
        expected.flush_latency = expected.read_latency;
        assert_eq!(requests.counters, expected);
    }

    #[test]
    fn all_attachments_together_stay_within_the_limit_of_a_replica() {
        let admitted = |forwards, len| {
            let mut requests = Requests {
                forwards,
                ..Requests::default()
            };
            let requester = Requester::Ublk {
                tag: 0,
                reply_kind: ReplyKind::Done,
            };
            while !requests.is_full() {
                requests.add(
                    at(0),
                    requester,
                    Request::Read(ByteRange::new(0, len)),
                    &mut Vec::new(),
                );
            }
            requests.depth()
        };
        let total = |len| admitted(false, len) + 15 * admitted(true, len);
        assert!(total(4096) < stor_replication::replica::MAX_IN_FLIGHT && total(1 << 20) < 256);
    }

    #[test]
    fn large_discard_is_split_at_chunk_boundaries() {
        const MIB: u64 = 1 << 20;
        let parts = |offset, len| -> Vec<(u64, u64)> {
            let discard = Request::Zero {
                range: ByteRange::new(offset, len),
                discard: true,
                fua: false,
            };
            let parts = split(discard).map(|part| match part {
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
            let requester = Requester::Nbd {
                client,
                cookie: Cookie(offset),
                reply_kind: ReplyKind::Done,
            };
            let range = ByteRange::new(offset, len);
            let (discard, fua, mut started) = (true, false, Vec::new());
            requests.add(
                at(0),
                requester,
                Request::Zero { range, discard, fua },
                &mut started,
            );
            assert!(started.is_empty());
        };
        (0..5).for_each(|nth| discard(1, nth << 32, 1 << 32));
        discard(2, 0, 4096);
        let started: Vec<_> = std::iter::from_fn(|| requests.zeroing.next()).collect();
        assert!(started.len() == 8 && requests.is_full());

        requests.forget_client(1);
        assert!(!requests.is_full());
        for (io, _) in started {
            requests.complete(at(0), io, Ok(None));
        }
        let (io, _) = requests.zeroing.next().unwrap();
        let completed = requests.complete(at(0), io, Ok(None));
        std::assert_matches!(completed, Some((Requester::Nbd { client: 2, .. }, Ok(None))));
        assert!(requests.zeroing.next().is_none() && requests.pending.is_empty());
        assert_eq!(requests.counters, ClientCounters::default());
    }
}
