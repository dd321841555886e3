use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use stor_catalogue::Action;
use stor_catalogue::command::{NodeKind, Purpose};
use stor_catalogue::load::Moving;
use stor_catalogue::row::{Attachment, CutOff, Node, Place, ReplicaPhase, Volume, VolumePhase};
use stor_proto::satellite::{
    EngineCounters, EngineState, EngineStatus, ReplicaState, ReplicaStatus, Status, SyncProgress,
};
use stor_replication::ids::{ConfigSeq, Epoch, Lineage, Milestone, ReplicaId, View, VolumeId};
use stor_replication::volume_row::{EjectReason, Member, MemberState, VolumeRow};
use uuid::Uuid;

use super::node_reports;
use super::offline_resync::Healing;
use crate::observed::{Heard, LOST_AFTER, OFFLINE_AFTER, Observations};

pub(super) const SECOND: Duration = Duration::from_secs(1);
/// How long a leader led that has heard everybody who is there.
const LONG: Duration = Duration::from_mins(10);

fn id() -> VolumeId {
    VolumeId(Uuid::from_u128(1))
}

/// Replicas on s1 (in sync) and s2 (stale), detached, not clean.
pub(crate) fn volume() -> Volume {
    let member = |node: &str, state| Member {
        node: node.into(),
        joined: Some(ConfigSeq(0)),
        state,
        leaving: false,
        milestone: Milestone(0),
    };
    let stale = MemberState::Stale {
        since: Some(ConfigSeq(1)),
        reason: EjectReason::Unreachable,
    };
    let place = Place {
        pool: "sp01".into(),
        phase: ReplicaPhase::Ready,
        replaces: None,
    };
    Volume {
        places: BTreeMap::from([(ReplicaId(0), place.clone()), (ReplicaId(1), place)]),
        ..crate::tests::volume_of(VolumeRow {
            volume: id(),
            size: 4096,
            revision: 9,
            view: View {
                epoch: Epoch(3),
                config: ConfigSeq(1),
            },
            owner: None,
            clean: true,
            clean_before: true,
            lineage: Lineage(Uuid::from_u128(2)),
            min_in_sync: 1,
            replicas: BTreeMap::from([
                (ReplicaId(0), member("s1", MemberState::InSync)),
                (ReplicaId(1), member("s2", stale)),
            ]),
        })
    }
}

/// The same while s1 heals it.
fn healing_on_s1() -> Volume {
    let mut volume = volume();
    volume.row.owner = Some("s1".into());
    volume.attachment = Some(Attachment {
        transport: "none".into(),
        read_only: false,
        purpose: Purpose::Healing,
        detaching: false,
        shared: false,
        number: 0,
    });
    volume
}

/// Both nodes are there with their replica; s1 reports `engines`.
pub(super) fn seen(now: Instant, engines: Vec<EngineStatus>) -> Observations {
    let report = |replica, engines| {
        let replicas = vec![ReplicaStatus {
            volume_id: id().to_string(),
            replica,
            state: ReplicaState::Ready.into(),
            ..ReplicaStatus::default()
        }];
        Arc::new(Heard::new(
            Status {
                replicas,
                engines,
                ..Status::default()
            },
            now,
            String::new(),
        ))
    };
    let nodes = [
        ("s1".to_owned(), report(0, engines)),
        ("s2".to_owned(), report(1, Vec::new())),
    ];
    Observations::new(BTreeMap::from(nodes), now)
}

pub(super) fn without(seen_at: Instant, node: &str) -> Observations {
    let all = seen(seen_at, Vec::new());
    let rest: HashMap<_, _> = all
        .nodes()
        .filter(|(name, _)| *name != node)
        .map(|(n, h)| (n.to_owned(), h.clone()))
        .collect();
    Observations::new(rest.into_iter().map(|(n, h)| (n, Arc::new(h))).collect(), seen_at)
}

fn engine(state: EngineState) -> EngineStatus {
    EngineStatus {
        volume_id: id().to_string(),
        epoch: 3,
        state: state.into(),
        ..EngineStatus::default()
    }
}

fn is_start(actions: &[Action]) -> bool {
    matches!(actions, [Action::Attach(a)] if a.node == "s1" && a.purpose == Purpose::Healing && !a.force)
}

fn is_stop(actions: &[Action], forced: bool) -> bool {
    matches!(actions, [Action::Detach { force, expect: Epoch(3), .. }] if *force == forced)
}

#[test]
fn healing_starts_after_a_while_and_pauses_longer_after_each_failure() {
    let (mut healing, start) = (Healing::default(), Instant::now());
    let at = |healing: &mut Healing, seconds: u32| {
        let now = start + SECOND * seconds;
        healing.decide(&[volume()], &[], &seen(now, Vec::new()), LONG, now)
    };
    assert!(at(&mut healing, 0).is_empty());
    assert!(at(&mut healing, 1).is_empty());
    assert!(is_start(&at(&mut healing, 2)));
    // Healed by an engine that ended, and left stale again.
    let now = start + SECOND * 3;
    healing.decide(
        &[],
        &[healing_on_s1()],
        &seen(now, vec![engine(EngineState::Starting)]),
        LONG,
        now,
    );
    assert!(at(&mut healing, 4).is_empty());
    assert!(at(&mut healing, 13).is_empty());
    assert!(is_start(&at(&mut healing, 14)));
    let now = start + SECOND * 15;
    healing.decide(
        &[],
        &[healing_on_s1()],
        &seen(now, vec![engine(EngineState::Starting)]),
        LONG,
        now,
    );
    assert!(at(&mut healing, 16).is_empty());
    assert!(at(&mut healing, 35).is_empty());
    assert!(is_start(&at(&mut healing, 36)));
}

#[test]
fn what_was_healed_does_not_delay_what_is_to_be_healed_next() {
    let (mut healing, start) = (Healing::default(), Instant::now());
    let starts_after = |healing: &mut Healing, from: u32| {
        (from..from + 100).find(|seconds| {
            let now = start + SECOND * *seconds;
            is_start(&healing.decide(&[volume()], &[], &seen(now, Vec::new()), LONG, now))
        })
    };
    assert_eq!(starts_after(&mut healing, 0), Some(2));
    let mut whole = healing_on_s1();
    whole.row.replicas.get_mut(&ReplicaId(1)).unwrap().state = MemberState::InSync;
    for from in [100, 200, 300] {
        let now = start + SECOND * from;
        let serves = seen(now, vec![engine(EngineState::Serving)]);
        healing.decide(&[], std::slice::from_ref(&whole), &serves, LONG, now);
        // The next replica that was added fails to be filled once.
        assert_eq!(starts_after(&mut healing, from), Some(from + 10));
    }
}

#[test]
fn a_replica_in_a_full_pool_is_healed_as_soon_as_there_is_room() {
    let (mut healing, start) = (Healing::default(), Instant::now());
    let mut at = |seconds: u32, free_bytes, (unhealed, being_healed): (&[Volume], &[Volume])| {
        let now = start + SECOND * seconds;
        let with_pool = |(node, heard): (&str, &Heard)| {
            let pool = stor_proto::satellite::PoolStatus {
                capacity_bytes: 1 << 30,
                free_bytes,
                ..Default::default()
            };
            let mut heard = heard.clone();
            heard.pools.insert("sp01".to_owned(), pool);
            (node.to_owned(), Arc::new(heard))
        };
        let seen = Observations::new(seen(now, Vec::new()).nodes().map(with_pool).collect(), now);
        is_start(&healing.decide(unhealed, being_healed, &seen, LONG, now))
    };
    let (room, full) = (16 << 20, 1 << 20);
    let (unhealed, being_healed) = ((&[volume()][..], &[][..]), (&[][..], &[healing_on_s1()][..]));
    assert!(!at(0, room, unhealed) && at(2, room, unhealed));
    // It fills the pool.
    at(3, full, being_healed);
    assert!((4..100).all(|seconds| !at(seconds, full, unhealed)));
    assert!(!at(100, room, unhealed) && at(102, room, unhealed));
}

/// The replica on s2 is behind, and the one on s1 has taken its place.
#[test]
fn one_that_is_behind_goes_when_the_one_in_its_place_is_there() {
    let mut volume = volume();
    volume.places.get_mut(&ReplicaId(0)).unwrap().replaces = Some(ReplicaId(1));
    for owner in [None, Some("k1".to_owned())] {
        volume.row.owner = owner;
        let now = Instant::now();
        let goes = |seen| super::pending_changes::replaced(std::slice::from_ref(&volume), &seen).len();
        assert_eq!(goes(seen(now, Vec::new())), 1);
        assert_eq!(goes(without(now, "s1")), 0, "it may be the only one left");
    }
}

#[test]
fn healing_needs_every_in_sync_replica_and_somebody_to_heal() {
    let later = |volume: Volume, seen: &dyn Fn(Instant) -> Observations| {
        let (mut healing, start) = (Healing::default(), Instant::now());
        healing.decide(std::slice::from_ref(&volume), &[], &seen(start), LONG, start);
        let now = start + SECOND * 10;
        healing.decide(&[volume], &[], &seen(now), LONG, now)
    };
    assert!(is_start(&later(volume(), &|now| seen(now, Vec::new()))));
    assert!(
        later(volume(), &|now| without(now, "s2")).is_empty(),
        "the stale one is away"
    );
    assert!(
        later(volume(), &|now| without(now, "s1")).is_empty(),
        "the good one is away"
    );
    let mut unequal = volume();
    unequal.row.clean = false;
    unequal.row.replicas.get_mut(&ReplicaId(1)).unwrap().state = MemberState::InSync;
    assert!(is_start(&later(unequal.clone(), &|now| seen(now, Vec::new()))));
    assert!(
        later(unequal.clone(), &|now| without(now, "s2")).is_empty(),
        "it would be taken out of the set"
    );
    unequal.row.clean = true;
    assert!(
        later(unequal, &|now| seen(now, Vec::new())).is_empty(),
        "nothing to heal"
    );
    let mut old = volume();
    old.row.view = View::default();
    assert!(
        later(old, &|now| {
            let report = ReplicaStatus {
                volume_id: id().to_string(),
                state: ReplicaState::Ready.into(),
                stored_epoch: 3,
                ..ReplicaStatus::default()
            };
            let status = Status {
                replicas: vec![report],
                ..Status::default()
            };
            let all = seen(now, Vec::new());
            let mut nodes: BTreeMap<_, _> = all
                .nodes()
                .map(|(n, h)| (n.to_owned(), Arc::new(h.clone())))
                .collect();
            nodes.insert("s1".into(), Arc::new(Heard::new(status, now, String::new())));
            Observations::new(nodes, now)
        })
        .is_empty(),
        "the catalogue is older than the data"
    );
    let deleting = Volume {
        phase: VolumePhase::Deleting,
        ..volume()
    };
    assert!(later(deleting, &|now| seen(now, Vec::new())).is_empty());
}

#[test]
fn who_was_cut_off_is_fenced_at_once_by_whichever_replica_is_there() {
    let now = Instant::now();
    let mut cut = volume();
    cut.row.clean = false;
    cut.row.replicas.get_mut(&ReplicaId(1)).unwrap().state = MemberState::InSync;
    let decide = |volume: &Volume, seen: &Observations| {
        Healing::default().decide(std::slice::from_ref(volume), &[], seen, LONG, now)
    };
    let one_is_away = without(now, "s2");
    assert!(decide(&cut, &one_is_away).is_empty(), "that can wait");
    let was = healing_on_s1().attachment.unwrap();
    let since = 50;
    cut.cut_off = [("k1".into(), CutOff { was, since })].into();
    assert!(is_start(&decide(&cut, &one_is_away)));
    assert!(is_start(&decide(&cut, &seen(now, Vec::new()))));
    let on_s1 = cut.cut_off.remove("k1").unwrap();
    cut.cut_off.insert("s1".into(), on_s1);
    assert!(is_start(&decide(&cut, &one_is_away)), "there is no other");
    let elsewhere = decide(&cut, &seen(now, Vec::new()));
    assert!(matches!(&elsewhere[..], [Action::Attach(a)] if a.node == "s2"));
    let begun = Volume {
        attachment: healing_on_s1().attachment,
        ..cut.clone()
    };
    let mut begun = [begun];
    begun[0].row.owner = Some("s1".into());
    let stops = |volumes: &[Volume], seen: &Observations| {
        Healing::default().decide(&[], volumes, seen, Duration::ZERO, now)
    };
    let s1_is_away = without(now, "s1");
    assert!(is_stop(&stops(&begun, &s1_is_away), true), "s2 can do it");
    begun[0].cut_off.clear();
    assert!(stops(&begun, &s1_is_away).is_empty(), "healing can wait");
    cut.guests = [("k2".into(), healing_on_s1().attachment.unwrap())].into();
    assert!(decide(&cut, &one_is_away).is_empty(), "a guest's engine does it");
}

#[test]
fn fences_take_no_places_and_get_none_beyond_the_limit() {
    let now = Instant::now();
    let many = |cut: bool| -> Vec<Volume> {
        let volume = |n| {
            let mut one = healing_on_s1();
            one.row.volume = VolumeId(Uuid::from_u128(n));
            one.row.clean = false;
            let was = one.attachment.clone().unwrap();
            if cut {
                one.cut_off = [("k1".into(), CutOff { was, since: 50 })].into();
            }
            one
        };
        (10..16).map(volume).collect()
    };
    let all = seen(now, Vec::new());
    let decide = |unhealed: &[Volume], healed: &[Volume], seconds| {
        let mut healing = Healing::default();
        healing.decide(unhealed, healed, &all, LONG, now);
        healing.decide(unhealed, healed, &all, LONG, now + SECOND * seconds)
    };
    assert_eq!(decide(&[], &many(true), 1).len(), 0);
    assert_eq!(decide(&[], &many(false), 1).len(), 2, "four may heal");
    assert!(is_start(&decide(&[volume()], &many(true), 5)));
    assert!(decide(&[volume()], &many(false)[..4], 5).is_empty());
}

#[test]
fn healing_ends_when_nothing_was_copied_for_a_while() {
    let (mut healing, start) = (Healing::default(), Instant::now());
    let mut healed = healing_on_s1();
    healed.row.replicas.get_mut(&ReplicaId(1)).unwrap().state = MemberState::InSync;
    let mut at = |volume: &Volume, seconds: u32, engine: EngineStatus| {
        let now = start + SECOND * seconds;
        healing.decide(
            &[],
            std::slice::from_ref(volume),
            &seen(now, vec![engine]),
            LONG,
            now,
        )
    };
    let copied = |repaired_bytes| EngineStatus {
        counters: Some(EngineCounters {
            repaired_bytes,
            ..EngineCounters::default()
        }),
        ..engine(EngineState::Serving)
    };
    let syncing = EngineStatus {
        syncing: vec![SyncProgress::default()],
        ..copied(1)
    };
    assert!(at(&healing_on_s1(), 0, syncing).is_empty());
    assert!(
        at(&healing_on_s1(), 5, copied(1)).is_empty(),
        "s2 is there and still stale"
    );
    assert!(at(&healed, 6, copied(1)).is_empty());
    assert!(at(&healed, 8, copied(2)).is_empty());
    assert!(at(&healed, 10, copied(2)).is_empty());
    assert!(is_stop(&at(&healed, 11, copied(2)), false));
    let mut stopping = healed.clone();
    stopping.attachment.as_mut().unwrap().detaching = true;
    assert!(at(&stopping, 12, copied(2)).is_empty(), "asked once");
    assert!(is_stop(&at(&healed, 13, engine(EngineState::Failed)), false));
    let other_epoch = EngineStatus {
        epoch: 2,
        ..engine(EngineState::Failed)
    };
    assert!(at(&healed, 14, other_epoch).is_empty(), "that is an older engine");
}

#[test]
fn a_snapshot_of_a_detached_volume_gets_an_engine_at_once_and_keeps_it() {
    let (mut healing, now) = (Healing::default(), Instant::now());
    let mut whole = volume();
    whole.row.replicas.retain(|id, _| *id == ReplicaId(0));
    let decide = |healing: &mut Healing| {
        healing.decide(
            std::slice::from_ref(&whole),
            &[],
            &seen(now, Vec::new()),
            LONG,
            now,
        )
    };
    assert!(decide(&mut healing).is_empty(), "one replica has nothing to heal");
    healing.wait_for([id()].into());
    assert!(is_start(&decide(&mut healing)));
    let mut engine_at = |seconds: u32, snapping: bool| {
        healing.wait_for(snapping.then(id).into_iter().collect());
        let now = now + SECOND * seconds;
        let mut running = healing_on_s1();
        running.row.replicas.retain(|id, _| *id == ReplicaId(0));
        let seen = seen(now, vec![engine(EngineState::Serving)]);
        healing.decide(&[], &[running], &seen, LONG, now)
    };
    assert!(engine_at(1, true).is_empty());
    assert!(engine_at(10, true).is_empty(), "it is not made yet");
    assert!(engine_at(11, false).is_empty());
    assert!(is_stop(&engine_at(14, false), false));
}

#[test]
fn healing_on_a_lost_node_is_given_up_once_nodes_had_time_to_come() {
    let now = Instant::now();
    let seen = without(now, "s1");
    assert!(
        Healing::default()
            .decide(&[], &[healing_on_s1()], &seen, SECOND * 29, now)
            .is_empty()
    );
    assert!(is_stop(
        &Healing::default().decide(&[], &[healing_on_s1()], &seen, LONG, now),
        true
    ));
}

#[test]
fn a_detach_is_forced_once_its_node_was_silent_for_long() {
    let heard = Instant::now();
    let mut volume = healing_on_s1();
    let all = seen(heard, Vec::new());
    let after = |silence: Duration| {
        let reports = all.nodes().map(|(n, h)| (n.to_owned(), Arc::new(h.clone())));
        Observations::new(reports.collect(), heard + silence)
    };
    let lost = |volume: &Volume, seen: &Observations, led| {
        node_reports::lost_owners(std::slice::from_ref(volume), seen, led)
    };
    assert!(lost(&volume, &after(Duration::ZERO), LONG).is_empty());
    assert!(
        lost(&volume, &after(OFFLINE_AFTER), LONG).is_empty(),
        "offline is not lost yet"
    );
    assert!(is_stop(&lost(&volume, &after(LOST_AFTER), LONG), true));
    // Never heard by this leader: the time it has listened counts.
    volume.row.owner = Some("k1".into());
    assert!(lost(&volume, &all, SECOND * 29).is_empty());
    assert!(is_stop(&lost(&volume, &all, LOST_AFTER), true));
}

#[test]
fn reports_move_only_what_is_moving() {
    let now = Instant::now();
    let moving = |node: &str, replica, phase| Moving {
        volume: id(),
        replica: ReplicaId(replica),
        node: node.into(),
        phase,
    };
    let all = [
        moving("s1", 0, ReplicaPhase::Creating),
        moving("s2", 1, ReplicaPhase::Deleting),
        moving("s3", 2, ReplicaPhase::Creating),
    ];
    let actions = node_reports::replicas(&all, &seen(now, Vec::new()));
    let expected = Action::ReplicasObserved {
        node: "s1".into(),
        ready: vec![(id(), ReplicaId(0))],
        gone: Vec::new(),
    };
    assert_eq!(actions, [expected]);
}

#[test]
fn nodes_are_lost_by_silence_and_never_before_they_came() {
    let node = |name: &str, online| Node {
        online,
        ..node_row(name)
    };
    let heard = Instant::now();
    let nodes = [node("s1", None), node("s2", Some(true)), node("s9", None)];
    let all = seen(heard, Vec::new());
    let came = Action::NodeConnection {
        name: "s1".into(),
        online: true,
    };
    assert_eq!(node_reports::connections(&nodes, &all, false), [came]);
    let reports = all
        .nodes()
        .map(|(n, h)| (n.to_owned(), Arc::new(h.clone())))
        .collect();
    let silent = Observations::new(reports, heard + OFFLINE_AFTER);
    assert!(node_reports::connections(&nodes, &silent, false).is_empty());
    let went = Action::NodeConnection {
        name: "s2".into(),
        online: false,
    };
    assert_eq!(node_reports::connections(&nodes, &silent, true), [went]);
}

/// A storage node of which nothing more is known.
pub(super) fn node_row(name: &str) -> Node {
    Node {
        name: name.into(),
        address: String::new(),
        kind: NodeKind::Storage,
        properties: BTreeMap::new(),
        data_address: None,
        version: None,
        boot_id: None,
        transports: Vec::new(),
        online: None,
        leaving: None,
        offline_since: None,
        desired: 0,
        revision: 0,
        tenant: None,
    }
}

#[test]
fn a_replica_does_not_leave_while_the_one_that_stays_is_rolled_back() {
    let mut volume = volume();
    volume.row.clean = true;
    for (id, member) in &mut volume.row.replicas {
        (member.state, member.milestone, member.leaving) = (MemberState::InSync, Milestone(8), id.0 == 0);
    }
    for (shown, leaves) in [(8, 1), (7, 0)] {
        let now = Instant::now();
        let mut s2 = seen(now, Vec::new()).last("s2").unwrap().clone();
        s2.replicas
            .values_mut()
            .for_each(|report| report.milestone = shown);
        let seen = Observations::new([("s2".to_owned(), Arc::new(s2))].into(), now);
        assert_eq!(
            super::pending_changes::leaving(std::slice::from_ref(&volume), &seen).len(),
            leaves
        );
    }
}
