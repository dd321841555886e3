//! Tests of the forwarder's state machine: events in, commands out.

#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "tests"
)]

use std::collections::BTreeMap;

use stor_device::Buf;
use stor_replication::ids::{Epoch, Lineage, Milestone, VolumeId};
use stor_replication::range::ByteRange;
use stor_replication::volume_row::{ReplicaEntry, SyncState};

use super::*;

const A: ReplicaId = ReplicaId(1);
const B: ReplicaId = ReplicaId(2);

struct Harness {
    forwarder: Forwarder,
    now: Time,
    out: Vec<Command<Data>>,
}

fn row() -> VolumeRow {
    let member = |node: &str| ReplicaEntry {
        node: node.to_owned(),
        joined: Some(ConfigSeq(0)),
        state: SyncState::InSync,
        pending_removal: false,
        milestone: Milestone(0),
    };
    VolumeRow {
        volume: VolumeId::default(),
        size: 1 << 30,
        revision: 1,
        view: View {
            epoch: Epoch(3),
            config: ConfigSeq(0),
        },
        owner: Some("k1".to_owned()),
        clean: false,
        clean_before: true,
        lineage: Lineage::default(),
        min_in_sync: 1,
        replicas: BTreeMap::from([(A, member("s1")), (B, member("s2"))]),
    }
}

impl Harness {
    fn new() -> Self {
        let now = Time(Duration::from_secs(100));
        Self {
            forwarder: Forwarder::new(now, row(), 7),
            now,
            out: Vec::new(),
        }
    }

    fn step(&mut self, event: Event<Data>) {
        self.forwarder.step(self.now, event, &mut self.out);
    }

    /// Advances the clock and delivers a tick at each deadline that the forwarder requests, and at no other
    /// time.
    fn wait(&mut self, time: Duration) {
        let end = self.now + time;
        while self.forwarder.deadline() <= end {
            self.now = self.now.max(self.forwarder.deadline());
            self.step(Event::Tick);
        }
        self.now = end;
    }

    /// Returns the most recently requested connection.
    fn dialled(&mut self) -> (ReplicaId, LinkId) {
        let mut commands = std::mem::take(&mut self.out).into_iter().rev();
        let dialled = commands.find_map(|command| match command {
            Command::Connect { replica, link } => Some((replica, link)),
            _ => None,
        });
        dialled.unwrap()
    }

    /// Returns the kind and request ID of each sent message.
    fn sent(&mut self) -> Vec<(Kind, u64)> {
        let commands = std::mem::take(&mut self.out).into_iter();
        let sent = commands.filter_map(|command| match command {
            Command::Send { header, .. } => Some((header.kind, header.op.0)),
            _ => None,
        });
        sent.collect()
    }

    fn reply(&mut self, at: (ReplicaId, LinkId), kind: Kind, op: u64, status: Status) {
        self.receive(at, self.forwarder.header(kind, OpId(op)).reply(status));
    }

    fn receive(&mut self, (replica, link): (ReplicaId, LinkId), header: Header) {
        let body = Body::None;
        self.step(Event::Response {
            replica,
            link,
            header,
            body,
        });
    }

    /// Connects and has the primary accept the connection.
    fn open(&mut self) -> (ReplicaId, LinkId) {
        self.step(Event::Tick);
        let (replica, link) = self.dialled();
        self.step(Event::Connected { replica, link });
        assert_eq!(self.sent().last().unwrap().0, Kind::Secondary);
        self.reply((replica, link), Kind::Secondary, 1, Status::Ok);
        (replica, link)
    }

    fn write(&mut self, io: u64, len: usize) {
        let data = Data::whole(Buf::new(len).into());
        let range = ByteRange::new(0, len as u64);
        let fua = false;
        let request = Request::Write { range, data, fua };
        self.step(Event::Submit {
            io: IoId(io),
            request,
        });
    }
}

#[test]
fn unanswered_requests_are_resent_in_order_on_another_route() {
    let mut harness = Harness::new();
    harness.write(1, 4096);
    assert_eq!(harness.forwarder.state(), State::Starting);
    let first = harness.open();
    assert_eq!(harness.forwarder.state(), State::Serving);
    harness.write(2, 4096);
    harness.write(3, 4096);
    assert_eq!(
        harness.sent(),
        [(Kind::Write, 1), (Kind::Write, 2), (Kind::Write, 3)]
    );
    harness.reply(first, Kind::Write, 2, Status::Ok);
    harness.step(Event::Lost {
        replica: first.0,
        link: first.1,
    });
    std::assert_matches!(harness.forwarder.state(), State::Suspended(reason) if reason.contains("k1"));
    let second = harness.open();
    assert_ne!(first.0, second.0, "the second connection uses the other node");
    assert_eq!(harness.sent(), [(Kind::Write, 1), (Kind::Write, 3)]);
    // A late reply on the previous connection is ignored.
    harness.reply(first, Kind::Write, 1, Status::Ok);
    assert!(
        !harness
            .out
            .iter()
            .any(|command| matches!(command, Command::Complete { .. }))
    );
}

#[test]
fn in_flight_bytes_are_limited() {
    let mut harness = Harness::new();
    let link = harness.open();
    harness.out.clear();
    for io in 0..4 {
        harness.write(io, MAX_FORWARDED_BYTES);
    }
    assert_eq!(
        harness.sent(),
        [(Kind::Write, 1)],
        "one request is always sent, regardless of its size"
    );
    harness.reply(link, Kind::Write, 1, Status::Ok);
    assert_eq!(harness.sent(), [(Kind::Write, 2)]);
}

#[test]
fn unanswered_keepalive_closes_the_connection() {
    let mut harness = Harness::new();
    let link = harness.open();
    harness.out.clear();
    harness.wait(KEEPALIVE_INTERVAL);
    assert_eq!(harness.sent(), [(Kind::Ping, 0)]);
    harness.reply(link, Kind::Ping, 0, Status::Ok);
    harness.wait(RESPONSE_TIMEOUT);
    assert_eq!(
        harness.sent(),
        [(Kind::Ping, 0)],
        "a keepalive reply keeps the connection open"
    );
    harness.wait(RESPONSE_TIMEOUT);
    assert!(harness.out.contains_disconnect(link.1));
}

#[test]
fn keepalive_timeout_grows_with_in_flight_bytes() {
    let mut harness = Harness::new();
    let link = harness.open();
    harness.write(1, MAX_FORWARDED_BYTES);
    harness.out.clear();
    harness.wait(KEEPALIVE_INTERVAL + RESPONSE_TIMEOUT + Duration::from_secs(2));
    assert_eq!(
        harness.sent(),
        [(Kind::Ping, 0)],
        "the timeout allows for the in-flight data"
    );
    harness.wait(Duration::from_secs(3));
    assert!(
        harness.out.contains_disconnect(link.1),
        "the extended timeout expires"
    );
}

#[test]
fn ping_from_a_stopping_primary_confirms_received_replies() {
    let mut harness = Harness::new();
    let link = harness.open();
    harness.write(1, 4096);
    harness.write(2, 4096);
    harness.reply(link, Kind::Write, 1, Status::Ok);
    harness.out.clear();
    harness.receive(link, harness.forwarder.header(Kind::Ping, OpId(0)));
    let sent = harness.out.iter().find_map(|command| match command {
        Command::Send { header, .. } => Some((header.kind, header.view.config)),
        _ => None,
    });
    assert_eq!(sent, Some((Kind::Ping, ConfigSeq(2))));
}

trait Commands {
    fn contains_disconnect(&self, of: LinkId) -> bool;
}

impl Commands for Vec<Command<Data>> {
    fn contains_disconnect(&self, of: LinkId) -> bool {
        let mut commands = self.iter();
        commands.any(|command| matches!(command, Command::Disconnect { link, .. } if *link == of))
    }
}

#[test]
fn state_is_suspended_until_a_suspended_primary_replies() {
    let mut harness = Harness::new();
    let (replica, link) = harness.open();
    harness.write(1, 4096);
    let mut header = harness.forwarder.header(Kind::Ping, OpId(0)).reply(Status::Ok);
    header.length = 1;
    let body = Body::None;
    harness.step(Event::Response {
        replica,
        link,
        header,
        body,
    });
    std::assert_matches!(harness.forwarder.state(), State::Suspended(reason) if reason.contains("replicas"));
    harness.reply((replica, link), Kind::Write, 1, Status::Ok);
    assert_eq!(harness.forwarder.state(), State::Serving);
}

#[test]
fn superseded_primary_is_disconnected_after_the_drain_timeout() {
    let mut harness = Harness::new();
    let link = harness.open();
    let mut later = row();
    later.view.epoch = Epoch(4);
    harness.step(Event::Row(later));
    harness.out.clear();
    harness.wait(Duration::from_secs(1));
    assert!(!harness.out.contains_disconnect(link.1));
    harness.reply(link, Kind::Ping, 0, Status::Ok);
    harness.wait(DRAIN_TIMEOUT);
    assert!(harness.out.contains_disconnect(link.1));
}

#[test]
fn promotion_stops_forwarding_and_hands_over_pending_requests() {
    let mut harness = Harness::new();
    let link = harness.open();
    for io in 11..14 {
        harness.write(io, 4096);
    }
    harness.reply(link, Kind::Write, 1, Status::Ok);
    harness.forwarder.stop_forwarding();
    harness.out.clear();
    harness.write(14, 4096);
    harness.step(Event::Lost {
        replica: link.0,
        link: link.1,
    });
    harness.wait(Duration::from_secs(5));
    assert!(harness.forwarder.is_down());
    assert_eq!(harness.sent().first(), None);
    let open: Vec<u64> = harness.forwarder.into_requests().map(|(io, _)| io.0).collect();
    assert_eq!(open, [12, 13, 14]);
}

#[test]
fn stop_completes_when_all_requests_are_answered_and_flushed() {
    let mut harness = Harness::new();
    let link = harness.open();
    harness.write(1, 4096);
    harness.out.clear();
    harness.step(Event::Stop);
    assert_eq!(harness.sent(), [(Kind::Flush, 2)]);
    harness.reply(link, Kind::Write, 1, Status::Ok);
    assert_eq!(harness.forwarder.state(), State::Stopping);
    harness.reply(link, Kind::Flush, 2, Status::Ok);
    assert_eq!(harness.forwarder.state(), State::Stopped { clean: true });
    assert_eq!(
        harness.sent(),
        [(Kind::Ping, 0)],
        "a final ping confirms all replies"
    );
    // Without replies, the stop times out and is unclean.
    let mut harness = Harness::new();
    harness.write(1, 4096);
    harness.step(Event::Stop);
    harness.wait(STOP_TIMEOUT + TICK_INTERVAL);
    assert_eq!(harness.forwarder.state(), State::Stopped { clean: false });
}
