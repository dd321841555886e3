//= docs/dev/replication.md#F3
//! Waiting for the source is neither slowness nor load, and a lost block fails only its own reads.

use std::collections::BTreeMap;

use stor_replication::body::Body;
use stor_replication::checksum::Mode;
use stor_replication::engine;
use stor_replication::ids::OpId;
use stor_replication::metadata_format::{PageId, Source, Superblock, encode_page};
use stor_replication::range::{BLOCK, ByteRange};
use stor_replication::replica::{Command, Content, DiskAction, DiskError, Event, Piece};
use stor_replication::wire::{Header, Kind, Status};
use uuid::Uuid;

use super::bench::{
    A, B, Bench, Data, LINEAGE, ReplicaCommands, Rig, SIZE, VOLUME, at, block, cache, disk, row, status, view,
};

/// Returns a replica that has nothing, and a read of its first sector that waits.
fn with_waiting_read(checksums: Mode) -> (Bench, OpId) {
    let source = Some(Source {
        id: Uuid::nil(),
        size: SIZE,
    });
    let superblock = Superblock {
        source,
        checksums,
        ..Superblock::fresh(SIZE, LINEAGE, cache(1), Some(A))
    };
    let page = encode_page(PageId::Superblock, VOLUME, A, 0, &superblock.encode());
    let mut bench = Bench::load(BTreeMap::from([(0, page.to_vec())]), cache(1), at(0));
    bench.open(1, view(1, 0), &[]);
    let read = Header {
        length: 4096,
        ..bench.header(Kind::Read, view(1, 0))
    };
    let out = bench.request(1, read, Body::None);
    assert!(
        out.contains(&Command::Fetch(0..1)) && disk(&out).is_empty(),
        "{out:?}"
    );
    (bench, read.op)
}

fn deliver(bench: &mut Bench, content: Content<Data>) -> ReplicaCommands {
    let piece = Piece {
        range: ByteRange::new(0, BLOCK),
        content,
    };
    bench.step(Event::Fetched {
        id: 1,
        piece,
        is_background: false,
    })
}

fn has_notice(out: &ReplicaCommands) -> bool {
    out.iter().any(
        |command| matches!(command, Command::Reply { header, .. } if header.noticed_op() == Some(OpId(0))),
    )
}

#[test]
fn engine_gets_notices_until_the_disk_may_hang() {
    let (mut bench, _) = with_waiting_read(Mode::Off);
    for _ in 0..100 {
        let out = bench.tick(500);
        assert!(has_notice(&out) && out.contains(&Command::Fetch(0..1)), "{out:?}");
    }
    assert_eq!(disk(&deliver(&mut bench, Content::Data(5))).len(), 1);
    assert!(!has_notice(&bench.tick(1000)));
}

#[test]
fn next_engine_does_not_wait_for_the_source_or_for_a_piece() {
    let (mut bench, _) = with_waiting_read(Mode::Off);
    assert_eq!(disk(&deliver(&mut bench, Content::Data(5))).len(), 1);
    bench.open(2, view(2, 0), &[]);
}

#[test]
fn lost_block_fails_its_reads() {
    for content in [Content::Damaged, Content::Unobtainable] {
        let (mut bench, read) = with_waiting_read(Mode::Off);
        assert_eq!(
            status(&deliver(&mut bench, content), read),
            Some(Status::MediaError)
        );
        assert!(bench.replica.missing_blocks().unwrap().get(0));
    }
    let (mut bench, read) = with_waiting_read(Mode::On);
    let [(zero, DiskAction::Zero { .. })] = disk(&deliver(&mut bench, Content::Damaged))[..] else {
        panic!("the block is not marked");
    };
    let [(op, DiskAction::Read { .. })] = disk(&bench.disk_done(zero, Ok(None)))[..] else {
        panic!("the read still waits");
    };
    assert_eq!(
        status(&bench.disk_done(op, Ok(Some(0))), read),
        Some(Status::MediaError)
    );
    assert!(!bench.replica.missing_blocks().unwrap().get(0));
}

#[test]
fn full_pool_is_reported_to_the_requests_that_wait() {
    let (mut bench, read) = with_waiting_read(Mode::Off);
    let (op, _) = disk(&deliver(&mut bench, Content::Data(5))).remove(0);
    assert_eq!(
        status(&bench.disk_done(op, Err(DiskError::NoSpace)), read),
        Some(Status::NoSpace)
    );
}

#[test]
fn requests_pass_those_that_wait_for_the_source() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    for io in 1..=200 {
        rig.write(io, block(io));
        for replica in [A, B] {
            let sent = rig.take(Kind::Write, replica);
            let header = Header::source_notice(VOLUME, replica, sent.header.op);
            rig.step(engine::Event::Response {
                replica,
                link: sent.link,
                header,
                body: Body::None,
            });
        }
    }
    rig.write(201, block(201));
    rig.run(10);
    assert!(rig.is_done(201) && !rig.is_done(1));
}
