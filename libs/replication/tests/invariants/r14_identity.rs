//= docs/dev/replication.md#R14
//! Message identity and authorization. A request has no effect if it names another volume, replica, epoch or
//! membership version, arrives on an unopened connection, or lacks a valid attach token.

use stor_replication::authorization::AttachTokenRejection;
use stor_replication::body::Body;
use stor_replication::engine::State;
use stor_replication::ids::{ConnId, Epoch, ReplicaId, VolumeId};
use stor_replication::replica;
use stor_replication::wire::{Framed, Header, Kind, MAX_TOKEN_SIZE, Status, WireError, crc32c, flags};

use super::bench::{A, B, Bench, Rig, Sent, VOLUME, authorised, block, disk, row, status, view};

type Change = fn(&mut Header);

#[test]
fn replica_rejects_request_with_wrong_identity_or_view() {
    let cases: [(Change, u64, Status); 5] = [
        (
            |header| header.volume = VolumeId(uuid::Uuid::from_u128(99)),
            1,
            Status::WrongReplica,
        ),
        (|header| header.replica = ReplicaId(9), 1, Status::WrongReplica),
        (|header| header.view = view(1, 9), 1, Status::WrongView),
        (|header| header.view = view(9, 0), 1, Status::WrongView),
        (|_| {}, 2, Status::NotOpen),
    ];
    for (index, (change, conn, expected)) in cases.into_iter().enumerate() {
        let mut bench = Bench::new();
        bench.open(1, view(1, 0), &[]);
        let mut header = bench.header(Kind::Write, view(1, 0));
        header.length = 4096;
        change(&mut header);
        let mut out = bench.request(conn, header, Body::Data(7));
        out.extend(bench.stored());
        assert_eq!(status(&out, header.op), Some(expected), "case {index}");
        assert_eq!(disk(&out), [], "case {index}");
    }
}

#[test]
fn engine_ignores_responses_for_other_volumes_and_connections() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.write(1, block(0));
    rig.respond_if(|sent| sent.replica == A);
    let good = rig.sent.iter().find(|sent| sent.replica == B).unwrap().clone();
    let mut other = good.clone();
    other.header.volume = VolumeId(uuid::Uuid::from_u128(99));
    rig.respond(&other);
    let mut other = good.clone();
    other.link = stor_replication::engine::LinkId(12345);
    rig.respond(&other);
    assert!(!rig.is_done(1));
    rig.respond(&good);
    assert!(rig.is_done(1));
}

#[test]
fn corrupt_header_is_rejected() {
    let mut bench = Bench::new();
    let header = bench.header(Kind::Ping, view(1, 0));
    let good = header.encode(0, 0);
    assert_eq!(Framed::try_from(&good).unwrap().header, header);
    for at in 0..good.len() {
        let mut bytes = good;
        bytes[at] ^= 4;
        let result = Framed::try_from(&bytes);
        assert!(
            matches!(
                result,
                Err(WireError::HeaderChecksum { .. } | WireError::Magic(_))
            ),
            "byte {at}: {result:?}"
        );
    }
}

/// An unauthorized Open must not change the fence, the in-sync set, the maps or the current session.
#[test]
fn unauthorized_open_has_no_effect() {
    let other_volume = VolumeId(uuid::Uuid::from_u128(99));
    let tokens = [
        None,
        Some(authorised(VOLUME, Epoch(1))),
        Some(authorised(VOLUME, Epoch(u64::MAX))),
        Some(authorised(other_volume, Epoch(7))),
    ];
    for (index, token) in tokens.into_iter().enumerate() {
        let mut bench = Bench::new();
        bench.open(1, view(1, 0), &[(B, stor_replication::ids::ConfigSeq(0))]);
        let before = bench.replica.superblock().clone();
        // Without the in-sync flag, an accepted Open would clear the stored in-sync set and the out-of-sync
        // maps.
        let header = bench.header(Kind::Open, view(7, 0));
        let out = match token {
            Some(token) => bench.open_with(2, header, token),
            None => bench.step(replica::Event::Request {
                conn: ConnId(2),
                header,
                body: Body::None,
            }),
        };
        assert_eq!(
            status(&out, header.op),
            Some(Status::NotAuthorised),
            "case {index}"
        );
        assert_eq!(out.len(), 1, "case {index}: {out:?}");
        assert_eq!(*bench.replica.superblock(), before, "case {index}");
        let (op, mut out) = bench.write(1, view(1, 0), block(0), 7);
        out.extend(bench.stored());
        let [(write, _)] = disk(&out)[..] else {
            panic!("case {index}: {out:?}")
        };
        let out = bench.disk_done(write, Ok(None));
        assert_eq!(
            status(&out, op),
            Some(Status::Ok),
            "case {index}: the current engine's session must continue"
        );
    }
}

fn reject_token(rig: &mut Rig, sent: &Sent, rejection: AttachTokenRejection) {
    rig.step(stor_replication::engine::Event::Response {
        replica: sent.replica,
        link: sent.link,
        header: sent.header.reject_token(rejection),
        body: Body::None,
    });
}

/// A replica must not be removed immediately because its node has not received a controller's signing key
/// yet.
#[test]
fn replica_that_rejects_the_token_is_retried_before_removal() {
    let mut rig = Rig::new(row(&[A, B], &[], 1), false, None);
    let mut rejections = 0;
    rig.step(stor_replication::engine::Event::Tick);
    for _ in 0..50 {
        let to_b = |sent: &Sent| sent.replica == B && sent.header.kind == Kind::Open;
        while let Some(at) = rig.sent.iter().position(to_b) {
            let sent = rig.sent.remove(at).unwrap();
            reject_token(&mut rig, &sent, AttachTokenRejection::UnknownKey);
            rejections += 1;
        }
        rig.run_if(100, |sent| sent.replica == A);
    }
    assert!(rejections >= 4, "only {rejections} open attempts in 5 s");
    assert_eq!(rig.proposed, [], "the replica must not be removed within 5 s");
    assert_eq!(rig.engine.state(rig.now), State::Starting);
    let description = rig.engine.token_rejections();
    assert!(
        description.contains("replica 2 on node n2 rejects the attach token"),
        "{description}"
    );
    rig.run(1500);
    assert_eq!(rig.engine.state(rig.now), State::Serving);
    assert_eq!(rig.engine.token_rejections(), "");
}

/// All replicas reject the token until it is renewed. The first replica that accepts it must not trigger the
/// removal of the others.
#[test]
fn renewed_token_is_presented_to_all_replicas_before_any_removal() {
    let mut rig = Rig::new(row(&[A, B], &[], 1), false, None);
    rig.step(stor_replication::engine::Event::Tick);
    let open = |sent: &Sent| sent.header.kind == Kind::Open;
    for _ in 0..150 {
        while let Some(at) = rig.sent.iter().position(open) {
            let sent = rig.sent.remove(at).unwrap();
            reject_token(&mut rig, &sent, AttachTokenRejection::Expired);
        }
        rig.run_if(100, |_| false);
    }
    rig.run_if(2000, |sent| sent.replica == A);
    assert_eq!(rig.proposed, []);
    rig.run(1500);
    assert_eq!(rig.engine.state(rig.now), State::Serving);
    assert_eq!(rig.proposed, []);
}

/// A replica's address may now belong to another replica. Its rejection gives no information about the
/// expected replica, which may be the last one with all writes.
#[test]
fn wrong_replica_at_the_address_is_treated_as_unreachable() {
    let mut unclean = row(&[A, B], &[], 1);
    unclean.clean_before = false;
    let mut rig = Rig::new(unclean, false, None);
    rig.info.get_mut(&A).unwrap().loss = super::bench::lost(3);
    rig.step(stor_replication::engine::Event::Tick);
    let to_b = |sent: &Sent| sent.replica == B && sent.header.kind == Kind::Open;
    let mut attempts = 0;
    for _ in 0..200 {
        while let Some(at) = rig.sent.iter().position(to_b) {
            let sent = rig.sent.remove(at).unwrap();
            rig.respond_with(&sent, Status::WrongReplica, Body::None);
            attempts += 1;
        }
        rig.run_if(100, |sent| sent.replica == A);
    }
    assert!(attempts > 3, "only {attempts} open attempts in 20 s");
    assert_eq!(
        rig.proposed,
        [],
        "a response from another replica must not cause a removal"
    );
    rig.run(1500);
    assert_eq!(
        rig.engine.state(rig.now),
        State::Serving,
        "the engine must serve once B is reachable"
    );
}

#[test]
fn replica_that_keeps_rejecting_the_token_is_removed() {
    let mut rig = Rig::new(row(&[A, B], &[], 1), false, None);
    rig.step(stor_replication::engine::Event::Tick);
    for _ in 0..110 {
        let to_b = |sent: &Sent| sent.replica == B && sent.header.kind == Kind::Open;
        while let Some(at) = rig.sent.iter().position(to_b) {
            let sent = rig.sent.remove(at).unwrap();
            reject_token(&mut rig, &sent, AttachTokenRejection::Expired);
        }
        rig.run_if(100, |sent| sent.replica == A);
    }
    assert_eq!(rig.proposed.len(), 1, "{:?}", rig.proposed);
    rig.decide();
    rig.run_if(100, |sent| sent.replica == A);
    assert_eq!(rig.engine.state(rig.now), State::Serving);
}

#[test]
fn open_limits_token_size_and_rejection_codes_round_trip() {
    let mut bench = Bench::new();
    let mut header = bench.header(Kind::Open, view(1, 0));
    header.flags = flags::IN_SYNC;
    assert!(Framed::try_from(&header.encode(MAX_TOKEN_SIZE, 0)).is_ok());
    let larger = Framed::try_from(&header.encode(MAX_TOKEN_SIZE + 1, 0));
    assert_eq!(larger, Err(WireError::Malformed(Kind::Open)));
    for code in 0..20 {
        let rejection = AttachTokenRejection::from_code(code);
        assert!(
            rejection.code() == code || rejection == AttachTokenRejection::Unknown,
            "{code}: {rejection:?}"
        );
    }
}

#[test]
fn corrupt_payload_is_rejected() {
    let mut bench = Bench::new();
    let header = bench.header(Kind::PutMap, view(1, 0));
    let framed = Framed::try_from(&header.encode(4, crc32c(b"good"))).unwrap();
    assert_eq!(framed.check(b"good"), Ok(framed.payload_crc));
    std::assert_matches!(framed.check(b"goof"), Err(WireError::PayloadChecksum { .. }));
}
