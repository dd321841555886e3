//! Events in, commands out.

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
use stor_replication::volume_row::{Member, MemberState};

use super::*;

const A: ReplicaId = ReplicaId(1);
const B: ReplicaId = ReplicaId(2);

struct Rig {
    forwarder: Forwarder,
    now: Time,
    out: Vec<Command<Data>>,
}

fn row() -> VolumeRow {
    let member = |node: &str| Member {
        node: node.to_owned(),
        joined: Some(ConfigSeq(0)),
        state: MemberState::InSync,
        leaving: false,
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

impl Rig {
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

    /// Lets time pass. It is woken as often as it asks for, and no more.
    fn wait(&mut self, time: Duration) {
        let end = self.now + time;
        while self.forwarder.deadline() <= end {
            self.now = self.now.max(self.forwarder.deadline());
            self.step(Event::Tick);
        }
        self.now = end;
    }

    /// The connection it asked for last.
    fn dialled(&mut self) -> (ReplicaId, LinkId) {
        let mut commands = std::mem::take(&mut self.out).into_iter().rev();
        let dialled = commands.find_map(|command| match command {
            Command::Connect { replica, link } => Some((replica, link)),
            _ => None,
        });
        dialled.unwrap()
    }

    /// Kinds and numbers of what it sent.
    fn sent(&mut self) -> Vec<(Kind, u64)> {
        let commands = std::mem::take(&mut self.out).into_iter();
        let sent = commands.filter_map(|command| match command {
            Command::Send { header, .. } => Some((header.kind, header.op.0)),
            _ => None,
        });
        sent.collect()
    }

    fn answer(&mut self, at: (ReplicaId, LinkId), kind: Kind, op: u64, status: Status) {
        self.hear(at, self.forwarder.header(kind, OpId(op)).reply(status));
    }

    fn hear(&mut self, (replica, link): (ReplicaId, LinkId), header: Header) {
        let body = Body::None;
        self.step(Event::Answer {
            replica,
            link,
            header,
            body,
        });
    }

    /// Connects, and is let in.
    fn open(&mut self) -> (ReplicaId, LinkId) {
        self.step(Event::Tick);
        let (replica, link) = self.dialled();
        self.step(Event::Connected { replica, link });
        assert_eq!(self.sent().last().unwrap().0, Kind::Guest);
        self.answer((replica, link), Kind::Guest, 1, Status::Ok);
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
fn what_is_not_answered_is_sent_again_by_another_way_in_its_order() {
    let mut rig = Rig::new();
    rig.write(1, 4096);
    assert_eq!(rig.forwarder.state(), State::Starting);
    let first = rig.open();
    assert_eq!(rig.forwarder.state(), State::Serving);
    rig.write(2, 4096);
    rig.write(3, 4096);
    assert_eq!(rig.sent(), [(Kind::Write, 1), (Kind::Write, 2), (Kind::Write, 3)]);
    rig.answer(first, Kind::Write, 2, Status::Ok);
    rig.step(Event::Lost {
        replica: first.0,
        link: first.1,
    });
    assert!(matches!(rig.forwarder.state(), State::Suspended(why) if why.contains("k1")));
    let second = rig.open();
    assert_ne!(first.0, second.0, "by the other node");
    assert_eq!(rig.sent(), [(Kind::Write, 1), (Kind::Write, 3)]);
    // What still comes of the connection before is of no account.
    rig.answer(first, Kind::Write, 1, Status::Ok);
    assert!(
        !rig.out
            .iter()
            .any(|command| matches!(command, Command::Complete { .. }))
    );
}

#[test]
fn only_so_much_is_on_its_way() {
    let mut rig = Rig::new();
    let link = rig.open();
    rig.out.clear();
    for io in 0..4 {
        rig.write(io, MOST_BYTES);
    }
    assert_eq!(
        rig.sent(),
        [(Kind::Write, 1)],
        "one is let through, however large"
    );
    rig.answer(link, Kind::Write, 1, Status::Ok);
    assert_eq!(rig.sent(), [(Kind::Write, 2)]);
}

#[test]
fn one_that_is_silent_though_asked_is_left() {
    let mut rig = Rig::new();
    let link = rig.open();
    rig.out.clear();
    rig.wait(QUIET);
    assert_eq!(rig.sent(), [(Kind::Ping, 0)]);
    rig.answer(link, Kind::Ping, 0, Status::Ok);
    rig.wait(SILENCE);
    assert_eq!(rig.sent(), [(Kind::Ping, 0)], "a sign of life counts");
    rig.wait(SILENCE);
    assert!(rig.out.contains_disconnect(link.1));
}

#[test]
fn a_sign_of_life_may_wait_behind_what_is_on_its_way() {
    let mut rig = Rig::new();
    let link = rig.open();
    rig.write(1, MOST_BYTES);
    rig.out.clear();
    rig.wait(QUIET + SILENCE + Duration::from_secs(2));
    assert_eq!(rig.sent(), [(Kind::Ping, 0)], "it is given the time that takes");
    rig.wait(Duration::from_secs(3));
    assert!(rig.out.contains_disconnect(link.1), "and no more");
}

#[test]
fn an_engine_that_ends_hears_what_is_known_here() {
    let mut rig = Rig::new();
    let link = rig.open();
    rig.write(1, 4096);
    rig.write(2, 4096);
    rig.answer(link, Kind::Write, 1, Status::Ok);
    rig.out.clear();
    rig.hear(link, rig.forwarder.header(Kind::Ping, OpId(0)));
    let told = rig.out.iter().find_map(|command| match command {
        Command::Send { header, .. } => Some((header.kind, header.view.config)),
        _ => None,
    });
    assert_eq!(told, Some((Kind::Ping, ConfigSeq(2))));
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
fn it_says_that_the_engine_waits_until_that_answers() {
    let mut rig = Rig::new();
    let (replica, link) = rig.open();
    rig.write(1, 4096);
    let mut header = rig.forwarder.header(Kind::Ping, OpId(0)).reply(Status::Ok);
    header.length = 1;
    let body = Body::None;
    rig.step(Event::Answer {
        replica,
        link,
        header,
        body,
    });
    assert!(matches!(rig.forwarder.state(), State::Suspended(why) if why.contains("replicas")));
    rig.answer((replica, link), Kind::Write, 1, Status::Ok);
    assert_eq!(rig.forwarder.state(), State::Serving);
}

#[test]
fn an_engine_with_a_successor_may_say_its_last_and_is_left() {
    let mut rig = Rig::new();
    let link = rig.open();
    let mut later = row();
    later.view.epoch = Epoch(4);
    rig.step(Event::Row(later));
    rig.out.clear();
    rig.wait(Duration::from_secs(1));
    assert!(!rig.out.contains_disconnect(link.1));
    rig.answer(link, Kind::Ping, 0, Status::Ok);
    rig.wait(LAST_ANSWERS);
    assert!(rig.out.contains_disconnect(link.1));
}

#[test]
fn when_it_is_to_serve_itself_it_sends_nothing_more_and_hands_on_what_is_open() {
    let mut rig = Rig::new();
    let link = rig.open();
    for io in 11..14 {
        rig.write(io, 4096);
    }
    rig.answer(link, Kind::Write, 1, Status::Ok);
    rig.forwarder.leave();
    rig.out.clear();
    rig.write(14, 4096);
    rig.step(Event::Lost {
        replica: link.0,
        link: link.1,
    });
    rig.wait(Duration::from_secs(5));
    assert!(rig.forwarder.is_down());
    assert!(rig.sent().is_empty());
    let open: Vec<u64> = rig.forwarder.into_requests().map(|(io, _)| io.0).collect();
    assert_eq!(open, [12, 13, 14]);
}

#[test]
fn it_ends_when_all_is_answered_and_flushed() {
    let mut rig = Rig::new();
    let link = rig.open();
    rig.write(1, 4096);
    rig.out.clear();
    rig.step(Event::Stop);
    assert_eq!(rig.sent(), [(Kind::Flush, 2)]);
    rig.answer(link, Kind::Write, 1, Status::Ok);
    assert_eq!(rig.forwarder.state(), State::Stopping);
    rig.answer(link, Kind::Flush, 2, Status::Ok);
    assert_eq!(rig.forwarder.state(), State::Stopped { clean: true });
    assert_eq!(rig.sent(), [(Kind::Ping, 0)], "it has all answers");
    // Or when nobody answers for long.
    let mut rig = Rig::new();
    rig.write(1, 4096);
    rig.step(Event::Stop);
    rig.wait(STOP_WITHIN + TICK);
    assert_eq!(rig.forwarder.state(), State::Stopped { clean: false });
}
