//= docs/dev/replication.md#S2
//! Snapshot creation on a replica: it starts when no disk write is in flight, and the response follows its
//! completion.

use stor_replication::body::Body;
use stor_replication::replica::{Command, DiskAction, Event, SnapshotError, SnapshotProgress};
use stor_replication::volume_row::Change;
use stor_replication::wire::{Kind, SNAPSHOT_STARTED, Status};

use super::bench::{A, B, Bench, Rig, block, disk, row, snapshot, status, view};

#[test]
fn snapshot_waits_for_in_flight_and_parked_writes() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    let (_, out) = bench.write(1, view(1, 0), block(0), 7);
    assert_eq!(disk(&out), [], "the write must wait for its dirty bit");
    let header = bench.header(Kind::Snapshot, view(1, 0));
    let body = || Body::Bytes(snapshot(1).0.as_bytes().to_vec());
    assert_eq!(disk(&bench.request(1, header, body())), []);
    let out = bench.stored();
    let [(write, DiskAction::Write { .. })] = disk(&out)[..] else {
        panic!("expected only the write: {out:?}");
    };
    let out = bench.disk_done(write, Ok(None));
    let [(snapshot_op, DiskAction::Snapshot(id))] = disk(&out)[..] else {
        panic!("the snapshot was not started: {out:?}");
    };
    assert_eq!(id, snapshot(1));
    assert_eq!(
        status(&out, header.op),
        None,
        "the response must wait until the snapshot exists"
    );
    let out = bench.step(Event::SnapshotDone {
        op: snapshot_op,
        result: Ok(SnapshotProgress::Complete),
    });
    assert_eq!(status(&out, header.op), Some(Status::Ok));
}

#[test]
fn snapshot_error_is_not_a_disk_failure() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    for (kind, error, expected) in [
        (Kind::MaySnapshot, SnapshotError::Unknown, Status::SnapshotUnknown),
        (
            Kind::MaySnapshot,
            SnapshotError::Unsupported,
            Status::SnapshotUnsupported,
        ),
        (Kind::Snapshot, SnapshotError::NoSpace, Status::NoSpace),
        (Kind::Snapshot, SnapshotError::Failed, Status::SnapshotFailed),
    ] {
        let header = bench.header(kind, view(1, 0));
        let out = bench.request(1, header, Body::Bytes(snapshot(1).0.as_bytes().to_vec()));
        let [(op, _)] = disk(&out)[..] else {
            panic!("{kind:?} was not started: {out:?}");
        };
        let out = bench.step(Event::SnapshotDone {
            op,
            result: Err(error),
        });
        assert_eq!(status(&out, header.op), Some(expected));
        assert!(!bench.replica.superblock().failed);
    }
}

#[test]
fn promise_waits_for_a_snapshot_in_progress() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    let header = bench.header(Kind::Snapshot, view(1, 0));
    let out = bench.request(1, header, Body::Bytes(snapshot(1).0.as_bytes().to_vec()));
    let [(snapshot_op, _)] = disk(&out)[..] else {
        panic!("the snapshot was not started: {out:?}");
    };
    let open = bench.header(Kind::Open, view(2, 0));
    let mut out = bench.request(2, open, Body::None);
    out.extend(bench.stored());
    out.extend(bench.tick(5000));
    assert_eq!(
        status(&out, open.op),
        None,
        "the promise must wait for the snapshot of the older engine"
    );
    let out = bench.step(Event::SnapshotDone {
        op: snapshot_op,
        result: Ok(SnapshotProgress::Complete),
    });
    assert_eq!(status(&out, open.op), Some(Status::Ok));
    assert_eq!(
        status(&out, header.op),
        None,
        "the fenced engine must not get a response"
    );
}

#[test]
fn unfinished_copy_on_write_snapshot_is_reported_to_the_catalogue() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    let header = bench.header(Kind::Snapshot, view(1, 0));
    let out = bench.request(1, header, Body::Bytes(snapshot(1).0.as_bytes().to_vec()));
    let [(op, _)] = disk(&out)[..] else {
        panic!("the snapshot was not started: {out:?}");
    };
    let out = bench.step(Event::SnapshotDone {
        op,
        result: Ok(SnapshotProgress::Started),
    });
    let response = out.iter().find_map(|command| match command {
        Command::Reply {
            header: reply, body, ..
        } if reply.op == header.op => Some(body.clone()),
        _ => None,
    });
    let Some(response) = response else {
        panic!("no response to the snapshot request: {out:?}");
    };
    assert_eq!(response.bytes(), SNAPSHOT_STARTED);

    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.request_snapshot(Some(1), false);
    rig.run_if(100, |sent| sent.header.kind != Kind::Snapshot);
    let requests: Vec<_> = rig
        .sent
        .iter()
        .filter(|sent| sent.header.kind == Kind::Snapshot)
        .cloned()
        .collect();
    for sent in requests {
        let body = if sent.replica == B {
            response.clone()
        } else {
            Body::None
        };
        rig.respond_with(&sent, Status::Ok, body);
    }
    assert!(
        matches!(&rig.proposed[..], [(_, Change::SnapshotReady { members, copying, .. })]
            if members[..] == [A, B] && copying[..] == [B]),
        "{:?}",
        rig.proposed
    );
}
