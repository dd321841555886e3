//! Single-step tests: each checks the exact commands that an event produces in a given state.

use stor_replication::body::Body;
use stor_replication::engine::{Command, Event, IoError, LinkId, Request, Start, State};
use stor_replication::ids::{ConnId, Epoch, IoId, OpId};
use stor_replication::metadata_format::{DataFormat, PageId};
use stor_replication::range::ByteRange;
use stor_replication::replica::{self, DiskAction};
use stor_replication::wire::payloads::Roster;
use stor_replication::wire::{DIRTY_MAP, Header, Kind, MAX_CONTROL, Status, flags};

use super::bench::{A, B, Bench, Rig, SIZE, VOLUME, at, block, disk, pages, row, status, view};

type Engine = stor_replication::engine::Engine<u64>;

fn engine_step(engine: &mut Engine, millis: u64, event: Event<u64>) -> Vec<Command<u64>> {
    let mut out = Vec::new();
    engine.step(at(millis), event, &mut out);
    out
}

fn header(kind: Kind, replica: stor_replication::ids::ReplicaId, op: u64) -> Header {
    Header {
        kind,
        flags: 0,
        volume: VOLUME,
        replica,
        view: view(3, 1),
        op: OpId(op),
        offset: 0,
        length: 0,
        status: Status::Ok,
    }
}

fn new_engine() -> Engine {
    Engine::new(
        at(1000),
        Start {
            row: row(&[A, B], &[], 1),
            inherited_client: true,
            local: None,
        },
    )
}

#[test]
fn engine_starts_by_connecting_to_all_replicas() {
    let mut engine = new_engine();
    assert_eq!(
        engine_step(&mut engine, 1000, Event::Tick),
        [
            Command::Connect {
                replica: A,
                link: LinkId(1)
            },
            Command::Connect {
                replica: B,
                link: LinkId(2)
            },
            Command::StateChanged,
        ]
    );
    assert_eq!(engine.state(at(1000)), State::Starting);
}

fn connected(link: u64) -> Event<u64> {
    Event::Connected {
        replica: A,
        link: LinkId(link),
    }
}

#[test]
fn engine_sends_open_and_then_the_view() {
    let mut engine = new_engine();
    engine_step(&mut engine, 1000, Event::Tick);
    let open = Header {
        flags: flags::IN_SYNC,
        ..header(Kind::Open, A, 1)
    };
    assert_eq!(
        engine_step(&mut engine, 1001, connected(1)),
        [Command::Send {
            replica: A,
            link: LinkId(1),
            header: open,
            body: Body::None
        }]
    );
    let info = Rig::new(row(&[A, B], &[], 1), true, None).info[&A].clone();
    let response = Event::Response {
        replica: A,
        link: LinkId(1),
        header: open.reply(Status::Ok),
        body: Body::Bytes(info.encode()),
    };
    let roster = Roster {
        in_sync: vec![A, B],
        absent: Vec::new(),
    };
    let store = Header {
        flags: flags::IN_SYNC,
        ..header(Kind::StoreView, A, 2)
    };
    assert_eq!(
        engine_step(&mut engine, 1002, response),
        [Command::Send {
            replica: A,
            link: LinkId(1),
            header: store,
            body: Body::Bytes(roster.encode())
        }]
    );
}

#[test]
fn events_of_an_unknown_link_are_ignored() {
    let mut engine = new_engine();
    engine_step(&mut engine, 1000, Event::Tick);
    assert_eq!(engine_step(&mut engine, 1001, connected(77)), []);
    let late = Event::Response {
        replica: A,
        link: LinkId(77),
        header: header(Kind::Ping, A, 1).reply(Status::Ok),
        body: Body::None,
    };
    assert_eq!(engine_step(&mut engine, 1001, late), []);
}

#[test]
fn write_is_sent_to_all_replicas_with_the_view() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.sent.clear();
    let mut out = Vec::new();
    let request = Request::Write {
        range: block(5),
        data: 42,
        fua: true,
    };
    rig.engine
        .step(rig.now, Event::Submit { io: IoId(1), request }, &mut out);
    let [Command::Send { header: first, .. }, _] = &out[..] else {
        panic!("{out:?}")
    };
    let op = first.op.0;
    let write = |replica, op| Header {
        flags: flags::FUA,
        offset: 5 * 4096,
        length: 4096,
        ..header(Kind::Write, replica, op)
    };
    let send = |replica, op| Command::Send {
        replica,
        link: rig.links[&replica],
        header: write(replica, op),
        body: Body::Data(42),
    };
    assert_eq!(out, [send(A, op), send(B, op + 1)]);
}

#[test]
fn fenced_engine_disconnects_and_fails_all_requests() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.write(1, block(0));
    let sent = rig
        .sent
        .iter()
        .find(|sent| sent.header.kind == Kind::Write)
        .unwrap()
        .clone();
    let mut fenced = sent.header.reply(Status::Fenced);
    fenced.view.epoch = Epoch(4);
    let mut out = Vec::new();
    let response = Event::Response {
        replica: sent.replica,
        link: sent.link,
        header: fenced,
        body: Body::None,
    };
    rig.engine.step(rig.now, response, &mut out);
    assert_eq!(
        out,
        [
            Command::Disconnect {
                replica: A,
                link: rig.links[&A]
            },
            Command::Disconnect {
                replica: B,
                link: rig.links[&B]
            },
            Command::Complete {
                io: IoId(1),
                result: Err(IoError::Fenced)
            },
            Command::StateChanged,
        ]
    );
    let mut out = Vec::new();
    rig.engine.step(
        rig.now,
        Event::Submit {
            io: IoId(2),
            request: Request::Flush,
        },
        &mut out,
    );
    assert_eq!(
        out,
        [Command::Complete {
            io: IoId(2),
            result: Err(IoError::Fenced)
        }]
    );
}

#[test]
fn shutdown_flushes_clears_dirty_regions_and_releases_leases() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.write(1, block(0));
    rig.respond_if(|_| true);
    rig.step(Event::Stop);
    assert_eq!(rig.waiting(Kind::Flush), [A, B]);
    assert_eq!(rig.engine.state(rig.now), State::Stopping);
    rig.respond_if(|sent| sent.header.kind == Kind::Flush);
    assert_eq!(
        rig.waiting(Kind::StoreView),
        [A, B],
        "the final milestones must be sent"
    );
    assert_eq!(rig.engine.state(rig.now), State::Stopping);
    rig.respond_if(|sent| sent.header.kind == Kind::StoreView);
    let last: Vec<_> = rig
        .sent
        .iter()
        .map(|sent| (sent.header.kind, sent.replica))
        .collect();
    assert_eq!(
        last,
        [
            (Kind::Clean, A),
            (Kind::Close, A),
            (Kind::Clean, B),
            (Kind::Close, B)
        ]
    );
    assert_eq!(rig.engine.state(rig.now), State::Stopped { clean: true });
}

#[test]
fn shutdown_waits_for_requests_until_its_timeout() {
    let mut rig = Rig::serving(row(&[A, B], &[], 2));
    rig.write(1, block(0));
    rig.take_offline(B);
    rig.step(Event::Stop);
    rig.run(19_000);
    assert_eq!(rig.engine.state(rig.now), State::Stopping);
    rig.run(2000);
    assert_eq!(rig.engine.state(rig.now), State::Stopped { clean: false });
    assert_eq!(rig.done[&1], Err(IoError::Fenced));
}

#[test]
fn shutdown_during_startup_keeps_the_previous_clean_flag() {
    for clean in [true, false] {
        let mut row = row(&[A, B], &[], 1);
        row.clean_before = clean;
        let mut rig = Rig::new(row, true, None);
        rig.step(Event::Tick);
        rig.step(Event::Stop);
        assert_eq!(rig.engine.state(rig.now), State::Stopped { clean });
    }
}

#[test]
fn write_to_full_last_replica_is_retried_until_it_succeeds() {
    let mut rig = Rig::serving(row(&[A], &[], 1));
    rig.write(1, block(0));
    for _ in 0..5 {
        let full = rig
            .sent
            .iter()
            .find(|sent| sent.header.kind == Kind::Write)
            .unwrap()
            .clone();
        rig.sent.clear();
        rig.respond_with(&full, Status::NoSpace, Body::None);
        let State::Suspended(reason) = rig.engine.state(rig.now) else {
            panic!("the engine must be suspended")
        };
        assert!(reason.contains("no-space"), "{reason}");
        rig.run_if(1500, |sent| sent.header.kind != Kind::Write);
        assert!(!rig.is_done(1));
        assert_eq!(rig.waiting(Kind::Write), [A], "the write must be retried");
    }
    rig.run(100);
    assert_eq!(rig.done[&1], Ok(None));
    assert_eq!(rig.engine.state(rig.now), State::Serving);
}

#[test]
fn unreadable_block_is_read_from_another_replica_and_rewritten() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.submit(1, Request::Read(block(7)));
    let bad = rig
        .sent
        .iter()
        .find(|sent| sent.header.kind == Kind::Read)
        .unwrap()
        .clone();
    let other = if bad.replica == A { B } else { A };
    rig.sent.clear();
    rig.respond_with(&bad, Status::MediaError, Body::None);
    assert_eq!(rig.waiting(Kind::Read), [other]);
    rig.run_if(20, |sent| sent.header.kind != Kind::Write);
    assert_eq!(rig.done[&1], Ok(Some(100 + u64::from(other.0))));
    let repair = rig
        .sent
        .iter()
        .find(|sent| sent.header.kind == Kind::Write)
        .unwrap();
    assert_eq!((repair.replica, repair.header.range()), (bad.replica, block(7)));
}

#[test]
fn block_unreadable_on_all_replicas_fails_only_that_read() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.submit(1, Request::Read(block(7)));
    while let Some(index) = rig.sent.iter().position(|sent| sent.header.kind == Kind::Read) {
        let read = rig.sent.remove(index).unwrap();
        rig.respond_with(&read, Status::MediaError, Body::None);
    }
    assert_eq!(rig.done[&1], Err(IoError::Media));
    rig.write(2, block(7));
    rig.run(50);
    assert_eq!(rig.done[&2], Ok(None), "the failed read must release its lock");
}

#[test]
fn large_dirty_map_is_read_page_by_page() {
    let mut big = row(&[A], &[], 1);
    big.size = 16 << 40;
    let mut rig = Rig::new(big, true, None);
    rig.info.get_mut(&A).unwrap().size = 16 << 40;
    rig.dirty.insert(A, 1);
    rig.step(Event::Tick);
    rig.respond_if(|sent| sent.header.kind != Kind::GetMap);
    let words = u64::from(MAX_CONTROL) / 8;
    for from in [0, words] {
        let request = rig.sent.pop_back().unwrap();
        assert_eq!(
            (request.header.kind, request.header.offset, request.header.length),
            (Kind::GetMap, from, DIRTY_MAP)
        );
        assert_eq!(rig.engine.state(rig.now), State::Starting);
        rig.respond_with(&request, Status::Ok, Body::Bytes(vec![0; MAX_CONTROL as usize]));
    }
    assert_eq!(rig.engine.state(rig.now), State::Serving);
}

#[test]
fn promise_stores_superblock_responds_and_stores_second_copy() {
    let mut bench = Bench::new();
    bench.now = at(5000);
    let mut open = bench.header(Kind::Open, view(1, 0));
    open.flags = flags::IN_SYNC;
    let out = bench.request(1, open, Body::None);
    assert_eq!(pages(&out), [PageId::Superblock]);
    assert_eq!(out.len(), 1);
    let out = bench.stored();
    // The second copy of the superblock is stored after the response.
    let [
        replica::Command::Reply { conn, header, .. },
        replica::Command::StorePages(_),
    ] = &out[..]
    else {
        panic!("expected 2 commands, got {}", out.len())
    };
    // The response reports the milestone of a new replica.
    open.offset = 1;
    assert_eq!((*conn, *header), (ConnId(1), open.reply(Status::Ok)));
    assert_eq!(pages(&out), [PageId::Superblock]);
}

#[test]
fn newer_engine_closes_the_connection_of_the_older_one() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    let open = Header {
        flags: flags::IN_SYNC,
        ..bench.header(Kind::Open, view(2, 0))
    };
    let out = bench.request(2, open, Body::None);
    assert_eq!(out[0], replica::Command::Drop { conn: ConnId(1) });
}

#[test]
fn read_causes_one_disk_operation_and_one_response() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    let read = Header {
        offset: 8192,
        length: 4096,
        ..bench.header(Kind::Read, view(1, 0))
    };
    let out = bench.request(1, read, Body::None);
    let [(op, DiskAction::Read { range })] = disk(&out)[..] else {
        panic!("{out:?}")
    };
    assert_eq!(range, block(2));
    let body = Body::Data(9);
    let response = replica::Command::Reply {
        conn: ConnId(1),
        header: read.reply(Status::Ok),
        body,
    };
    assert_eq!(bench.disk_done(op, Ok(Some(9))), [response]);
}

#[test]
fn out_of_range_or_unaligned_request_is_invalid() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    for (offset, length) in [
        (SIZE, 4096),
        (SIZE - 4096, 8192),
        (1, 4096),
        (0, 1),
        (0, 0),
        (u64::MAX - 4095, 4096),
    ] {
        let read = Header {
            offset,
            length,
            ..bench.header(Kind::Read, view(1, 0))
        };
        let out = bench.request(1, read, Body::None);
        assert_eq!(status(&out, read.op), Some(Status::Invalid), "{offset}+{length}");
        assert_eq!(disk(&out), []);
    }
}

#[test]
fn dirty_bits_are_stored_in_batches() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    let (_, out) = bench.write(1, view(1, 0), ByteRange::new(0, 4096), 1);
    assert_eq!(pages(&out), [PageId::Dirty(0)]);
    for region in 1..4 {
        let (_, out) = bench.write(1, view(1, 0), ByteRange::new(region << 20, 4096), 1);
        assert_eq!(out, [], "a second batch must not start while one is in flight");
    }
    let batch = bench.pending.pop_front().unwrap();
    assert_eq!(batch.len(), 1);
    let out = bench.step(replica::Event::PagesStored { result: Ok(()) });
    assert_eq!(disk(&out).len(), 1, "only the first write may proceed");
    assert_eq!(
        pages(&out),
        [PageId::Dirty(0)],
        "the other three dirty bits must share one batch"
    );
    let out = bench.stored();
    assert_eq!(disk(&out).len(), 3);
}

#[test]
fn parked_write_is_dropped_when_its_connection_closes() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    bench.write(1, view(1, 0), block(0), 7);
    bench.step(replica::Event::Disconnected { conn: ConnId(1) });
    let out = bench.stored();
    assert_eq!(disk(&out), []);
    assert_eq!(
        bench.replica.dirty_regions(),
        1,
        "the dirty bit must stay set, because an extra copy is harmless"
    );
}

#[test]
fn new_format_replaces_both_copies_of_one_that_is_being_stored() {
    let mut bench = Bench::new();
    let format = |key: &str| replica::Event::Format(DataFormat::new(512, key.to_owned()).unwrap());
    bench.step(format("old key"));
    bench.step(format("new key"));
    bench.stored();
    for second in [false, true] {
        assert!(
            bench.meta[&PageId::Superblock.offset(second)]
                .windows(7)
                .any(|part| part == b"new key")
        );
    }
    assert_eq!(pages(&bench.step(format("new key"))), []);
}
