//! Property tests with arbitrary event sequences. No input from a peer, a disk, the catalogue or a client may
//! cause a state machine to panic, loop, or accumulate more state than its input accounts for.

use proptest::prelude::*;
use stor_replication::body::Body;
use stor_replication::engine::{self, Engine, LinkId, Request, Start};
use stor_replication::ids::{ConnId, IoId, OpId, ReplicaId};
use stor_replication::range::ByteRange;
use stor_replication::replica::{self, DiskError, MAX_IN_FLIGHT};
use stor_replication::volume_row::{EjectReason, Rejection, SyncState};
use stor_replication::wire::{DIRTY_MAP, Header, Kind, Status, flags};

use super::bench::{A, B, Bench, C, SIZE, VOLUME, at, row, view};

/// The random values from which an event is built. Each kind of event uses only some of them.
type RawEvent = (u8, u8, u8, u8, u64, Vec<u8>);

fn raw() -> impl Strategy<Value = RawEvent> {
    let bytes = proptest::collection::vec(any::<u8>(), 0..80);
    let number = prop_oneof![0_u64..20, Just(u64::MAX), any::<u64>()];
    (any::<u8>(), any::<u8>(), any::<u8>(), any::<u8>(), number, bytes)
}

fn kind(byte: u8) -> Kind {
    Kind::try_from(1 + byte % 12).unwrap()
}

fn header(raw: &RawEvent, replica: ReplicaId) -> Header {
    let (_, first, second, third, number, _) = raw;
    let lengths = [0, 1, 4096, 1 << 20, 32 << 20, DIRTY_MAP];
    Header {
        kind: kind(*first),
        flags: u16::from(*second) & flags::ALL & !flags::REPLY,
        volume: VOLUME,
        replica,
        view: view(u64::from(third % 6), u64::from(second % 3)),
        op: OpId(u64::from(*third)),
        offset: if second % 2 == 0 {
            number.saturating_mul(4096)
        } else {
            *number
        },
        length: lengths[usize::from(*third) % lengths.len()],
        status: Status::try_from(u16::from(second % 11)).unwrap(),
    }
}

fn body(raw: &RawEvent) -> Body<u64> {
    match raw.1 % 3 {
        0 => Body::None,
        1 => Body::Data(raw.4),
        _ => Body::Bytes(raw.5.clone()),
    }
}

fn replica_event(raw: &RawEvent) -> replica::Event<u64> {
    let error = [DiskError::NoSpace, DiskError::Transient, DiskError::Failed][usize::from(raw.1 % 3)];
    let failed = raw.2.is_multiple_of(4);
    let conn = ConnId(u64::from(raw.3 % 3));
    match raw.0 % 12 {
        0..=6 => {
            let header = Header {
                status: Status::Ok,
                ..header(raw, if raw.0 % 7 == 6 { B } else { A })
            };
            replica::Event::Request {
                conn,
                header,
                body: body(raw),
            }
        }
        7 => replica::Event::Disconnected { conn },
        8 | 9 => {
            let result = if failed {
                Err(error)
            } else {
                Ok((raw.1.is_multiple_of(2)).then_some(raw.4))
            };
            replica::Event::DiskDone {
                op: u64::from(raw.3 % 16),
                result,
            }
        }
        10 => replica::Event::PagesStored {
            result: if failed { Err(error) } else { Ok(()) },
        },
        _ => replica::Event::Tick,
    }
}

fn engine_event(raw: &RawEvent) -> engine::Event<u64> {
    let replica = [A, B, C, ReplicaId(9)][usize::from(raw.3 % 4)];
    let link = LinkId(u64::from(raw.1 % 12));
    let range = ByteRange::new(
        u64::from(raw.2) % (SIZE >> 12) * 4096,
        u64::from(raw.3 % 8 + 1) * 4096,
    );
    let mut other = row(&[A, B], &[C], 1 + raw.1 % 3);
    other.revision = raw.4;
    other.view = view(3 + u64::from(raw.2 % 3) / 2, u64::from(raw.3 % 4));
    if raw.1.is_multiple_of(5) {
        other.replicas.remove(&C);
    }
    if raw.1 % 5 == 1 {
        let since = Some(other.view.config);
        other.replicas.get_mut(&B).unwrap().state = SyncState::Stale {
            since,
            reason: EjectReason::Unreachable,
        };
    }
    match raw.0 % 14 {
        0 => engine::Event::Submit {
            io: IoId(raw.4 % 64),
            request: Request::Read(range),
        },
        1 => engine::Event::Submit {
            io: IoId(raw.4 % 64),
            request: Request::Write {
                range,
                data: 7,
                fua: raw.1.is_multiple_of(2),
            },
        },
        2 => engine::Event::Submit {
            io: IoId(raw.4 % 64),
            request: Request::Zero {
                range,
                discard: true,
                fua: false,
            },
        },
        3 => engine::Event::Submit {
            io: IoId(raw.4 % 64),
            request: Request::Flush,
        },
        4 | 5 => engine::Event::Connected { replica, link },
        6 => engine::Event::Lost { replica, link },
        7..=9 => {
            let header = header(raw, replica);
            engine::Event::Response {
                replica,
                link,
                header: header.reply(header.status),
                body: body(raw),
            }
        }
        10 => engine::Event::Row(other),
        11 => {
            let rejection = (raw.1.is_multiple_of(2)).then_some(Rejection::NoSuchReplica { replica });
            engine::Event::Outcome {
                proposal: raw.4 % 4,
                row: other,
                rejection,
            }
        }
        12 if raw.1.is_multiple_of(16) => engine::Event::Stop,
        _ => engine::Event::Tick,
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn replica_handles_arbitrary_events(events in proptest::collection::vec((0_u64..400, raw()), 0..150)) {
        let mut bench = Bench::new();
        bench.open(1, view(1, 0), &[]);
        let mut now = 10_000;
        for (index, (millis, raw)) in events.iter().enumerate() {
            now += millis;
            let mut out = Vec::new();
            bench.replica.step(at(now), replica_event(raw), &mut out);
            // All due work is done, so a driver that sleeps until the next deadline does not spin.
            prop_assert!(bench.replica.deadline().is_none_or(|due| due > at(now)));
            // An event completes at most the pending requests, and their number cannot exceed that of the
            // earlier events.
            prop_assert!(out.len() <= index + 8 && out.len() <= MAX_IN_FLIGHT + 8);
        }
    }

    #[test]
    fn engine_handles_arbitrary_events(events in proptest::collection::vec((0_u64..400, raw()), 0..250)) {
        let start = Start { row: row(&[A, B], &[C], 1), inherited_client: true, local: Some(A) };
        let mut engine = Engine::<u64>::new(at(1000), start);
        let mut now = 1000;
        let mut submitted = std::collections::BTreeSet::new();
        for (millis, raw) in &events {
            now += millis;
            let event = engine_event(raw);
            if let engine::Event::Submit { io, .. } = &event {
                // A driver never reuses the ID of a request that is still in flight.
                if !submitted.insert(*io) {
                    continue;
                }
            }
            let mut out = Vec::new();
            engine.step(at(now), event, &mut out);
            for command in &out {
                if let engine::Command::Complete { io, .. } = command {
                    prop_assert!(submitted.remove(io), "request {io} was completed twice or never submitted");
                }
            }
            prop_assert_eq!(engine.in_flight(), submitted.len());
            prop_assert!(out.len() < 20_000, "{} commands from one event", out.len());
            prop_assert!(engine.deadline() >= at(1000));
        }
    }
}
