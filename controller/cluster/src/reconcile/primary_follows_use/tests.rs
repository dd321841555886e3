use std::sync::Arc;

use DeviceUse::{Idle, Open, Unspecified};
use stor_api::name::linstor::DRBD_NAME_PROPERTY;
use stor_catalogue::attachment::{ChangeSecondary, Detach, FencedAttachment, SecondaryChange};
use stor_proto::satellite::{EngineActivity, EngineStatus, ReplicaStatus, Status, StatusDelta, StatusKey};

use super::super::multi_attach;
use super::super::tests::SECOND;
use super::*;
use crate::samples::volume;

const UPTIME: Duration = Duration::from_mins(10);

fn attachment(number: u64) -> Attachment {
    Attachment {
        transport: "nbd".into(),
        read_only: false,
        purpose: Purpose::User,
        detaching: false,
        shared: true,
        number,
    }
}

/// A volume with the primary k1 and the secondaries k2 and k3, on a simulated clock.
struct Scene {
    volume: Volume,
    reports: BTreeMap<String, Arc<NodeReport>>,
    /// The nodes that no longer report.
    silent: Vec<&'static str>,
    now: Instant,
    state: Switchovers,
}

impl Scene {
    fn new(uses: [DeviceUse; 3]) -> Self {
        let mut volume = volume();
        volume.properties.insert(DRBD_NAME_PROPERTY.into(), "DB1".into());
        (volume.row.owner, volume.attachment) = (Some("k1".into()), Some(attachment(1)));
        volume.secondaries = [("k2".into(), attachment(2)), ("k3".into(), attachment(3))].into();
        let mut scene = Self {
            volume,
            reports: BTreeMap::new(),
            silent: Vec::new(),
            now: Instant::now(),
            state: Switchovers::default(),
        };
        scene.report(uses);
        scene
    }

    fn report(&mut self, uses: [DeviceUse; 3]) {
        for (node, device_use) in ["k1", "k2", "k3"].into_iter().zip(uses) {
            let secondary = self.volume.secondaries.get(node);
            let engine = EngineStatus {
                volume_id: self.volume.row.volume.to_string(),
                epoch: secondary.map_or(self.volume.row.view.epoch.0, |_| 0),
                attachment: secondary.map_or(0, |one| one.number),
                device_use: device_use.into(),
                ..EngineStatus::default()
            };
            let status = Status {
                engines: vec![engine],
                ..Status::default()
            };
            let report = NodeReport::new(status, self.now, String::new());
            self.reports.insert(node.into(), Arc::new(report));
        }
    }

    /// Sets what the in-sync replica hears from the primary.
    fn hear(&mut self, activity: EngineActivity) {
        let replica = ReplicaStatus {
            volume_id: self.volume.row.volume.to_string(),
            engine_activity: activity.into(),
            ..ReplicaStatus::default()
        };
        let status = Status {
            replicas: vec![replica],
            ..Status::default()
        };
        self.reports.insert(
            "s1".into(),
            Arc::new(NodeReport::new(status, self.now, String::new())),
        );
    }

    fn observed(&self) -> Observations {
        Observations::new(self.reports.clone(), self.now)
    }

    /// Runs one pass each second, and returns the first commands with the seconds that have passed.
    fn run(&mut self, passes: u32) -> Option<(u32, Vec<Action>)> {
        (0..passes).find_map(|second| {
            for (node, report) in &mut self.reports {
                if !self.silent.contains(&node.as_str()) {
                    *report = Arc::new(report.after(StatusDelta::default(), self.now, String::new()));
                }
            }
            let observed = self.observed();
            let loaded = self.state.candidates(&observed).into_iter();
            let loaded: Vec<_> = loaded.map(|_| self.volume.clone()).collect();
            let actions = self.state.decide(&loaded, &observed, UPTIME, self.now);
            self.now += SECOND;
            (!actions.is_empty()).then_some((second, actions))
        })
    }

    /// The scene after the leader has asked k1 to detach for k3.
    fn detaching() -> Self {
        let mut scene = Self::new([Idle, Idle, Open]);
        assert_eq!(scene.run(10), Some((5, detach())));
        scene.volume.attachment.as_mut().unwrap().detaching = true;
        scene
    }

    fn release(&mut self) {
        (self.volume.row.owner, self.volume.attachment) = (None, None);
    }

    fn promote(&mut self, node: &str) {
        self.volume.attachment = self.volume.secondaries.remove(node);
        self.volume.row.owner = Some(node.into());
        self.volume.row.view.epoch.0 += 1;
    }
}

fn detach() -> Vec<Action> {
    vec![Action::Detach(Detach {
        volume: volume().row.volume,
        expect: Epoch(3),
        force: false,
    })]
}

#[test]
fn open_secondary_is_promoted_and_old_primary_is_attached_again() {
    let mut scene = Scene::detaching();
    assert_eq!(scene.run(3), None);
    scene.release();
    assert_eq!(scene.run(3), None, "k1 would become the primary");
    let promotion = multi_attach::decide(&[scene.volume.clone()], &scene.observed(), UPTIME);
    assert!(
        matches!(&promotion[..], [Action::ChangeSecondary(ChangeSecondary { node, change: SecondaryChange::Promote { .. }, .. })] if node == "k3"),
        "k2 is older, but idle: {promotion:?}"
    );
    scene.promote("k3");
    let fenced = FencedAttachment {
        attachment: attachment(1),
        since: 9,
    };
    scene.volume.fenced.insert("k1".into(), fenced);
    assert_eq!(scene.run(3), None);
    scene.volume.fenced.clear();
    let attach = Attach {
        volume: volume().row.volume,
        node: "k1".into(),
        expect: Epoch(3),
        force: false,
        transport: "nbd".into(),
        read_only: false,
        purpose: Purpose::User,
        shared: true,
        formats: true,
        max_volumes: None,
    };
    assert_eq!(scene.run(1), Some((0, vec![Action::Attach(attach)])));
    scene.volume.secondaries.insert("k1".into(), attachment(4));
    scene.report([Idle, Idle, Open]);
    assert_eq!(scene.run(20), None);
    assert!(scene.state.candidates(&scene.observed()).is_empty());
}

#[test]
fn old_primary_keeps_its_mode() {
    let mut scene = Scene::new([Idle, Idle, Open]);
    scene.volume.attachment.as_mut().unwrap().read_only = true;
    scene.run(10).unwrap();
    scene.promote("k3");
    std::assert_matches!(&scene.run(1).unwrap().1[..], [Action::Attach(attach)] if attach.read_only);
}

#[test]
fn flapping_restarts_the_delay() {
    for interruption in [
        [Open, Open, Idle],
        [Unspecified, Open, Idle],
        [Idle, Idle, Idle],
        [Idle, Idle, Open],
    ] {
        let mut scene = Scene::new([Idle, Open, Idle]);
        for _ in 0..3 {
            assert_eq!(scene.run(5), None);
            scene.report(interruption);
            assert_eq!(scene.run(1), None, "{interruption:?}");
            scene.report([Idle, Open, Idle]);
        }
        assert_eq!(scene.run(10), Some((5, detach())));
    }
}

#[test]
fn no_row_is_read_unless_primary_is_idle_and_secondary_is_open() {
    for uses in [
        [Idle, Idle, Idle],
        [Open, Idle, Idle],
        [Open, Open, Idle],
        [Unspecified, Open, Open],
    ] {
        let scene = Scene::new(uses);
        assert!(scene.state.candidates(&scene.observed()).is_empty(), "{uses:?}");
    }
    let mut scene = Scene::new([Idle, Open, Idle]);
    assert_eq!(scene.state.candidates(&scene.observed()).len(), 1);
    let removal = StatusDelta {
        node: Some(Status::default()),
        removed_engines: vec![StatusKey {
            volume_id: volume().row.volume.to_string(),
            ..StatusKey::default()
        }],
        ..StatusDelta::default()
    };
    let report = scene.reports["k2"].after(removal, scene.now, String::new());
    scene.reports.insert("k2".into(), Arc::new(report));
    assert!(scene.state.candidates(&scene.observed()).is_empty());
}

#[test]
fn primary_stays_unless_every_condition_holds() {
    let obstacles: [fn(&mut Scene); 10] = [
        |scene| scene.volume.properties.clear(),
        |scene| scene.volume.name = "db2".into(),
        |scene| scene.volume.maybe_stale = true,
        |scene| scene.volume.row.view.epoch = Epoch(4),
        |scene| scene.volume.attachment.as_mut().unwrap().detaching = true,
        |scene| scene.volume.secondaries.get_mut("k2").unwrap().read_only = true,
        |scene| scene.volume.secondaries.get_mut("k2").unwrap().detaching = true,
        |scene| scene.volume.secondaries.get_mut("k2").unwrap().number = 9,
        |scene| scene.silent.push("k1"),
        |scene| scene.silent.push("k2"),
    ];
    for (case, obstacle) in obstacles.iter().enumerate() {
        let mut scene = Scene::new([Idle, Open, Idle]);
        obstacle(&mut scene);
        assert_eq!(scene.run(20), None, "case {case}");
    }
}

#[test]
fn rejected_detach_is_repeated() {
    let mut scene = Scene::new([Idle, Open, Idle]);
    assert_eq!(scene.run(10), Some((5, detach())));
    assert_eq!(scene.run(1), Some((0, detach())));
}

#[test]
fn intent_to_attach_again_is_dropped() {
    let reasons: [fn(&mut Scene); 7] = [
        |scene| scene.now += REATTACH_TIMEOUT,
        |scene| scene.silent.push("k1"),
        |scene| scene.state.cancel([(volume().row.volume, "k1".into())].into()),
        |scene| scene.volume.secondaries.clear(),
        |scene| {
            scene.release();
            scene.volume.secondaries.clear();
        },
        |scene| {
            scene.promote("k2");
            scene.volume.attachment.as_mut().unwrap().shared = false;
        },
        |scene| {
            scene.release();
            scene.volume.secondaries.insert("k1".into(), attachment(4));
        },
    ];
    for (case, reason) in reasons.iter().enumerate() {
        let mut scene = Scene::detaching();
        let before = scene.volume.clone();
        reason(&mut scene);
        assert_eq!(scene.run(5), None, "case {case}");
        scene.silent.clear();
        scene.volume = before;
        scene.promote("k3");
        assert_eq!(scene.run(5), None, "case {case}");
    }
}

#[test]
fn lost_primary_is_detached_only_if_it_was_idle() {
    let lost = |uses| {
        let mut scene = Scene::new(uses);
        scene.silent.push("k1");
        scene
    };
    let mut scene = lost([Idle, Idle, Open]);
    assert_eq!(scene.run(60), Some((30, detach())));
    scene.silent.clear();
    scene.promote("k3");
    assert_eq!(scene.run(5), None, "a lost node is not attached again");

    for uses in [[Open, Idle, Open], [Unspecified, Idle, Open], [Idle, Idle, Idle]] {
        assert_eq!(lost(uses).run(60), None, "{uses:?}");
    }
    let mut scene = lost([Idle, Idle, Open]);
    scene.reports.remove("k1");
    assert_eq!(scene.run(60), None, "a new leader has no report");
}

#[test]
fn lost_primary_that_was_open_is_detached_only_if_its_engine_is_silent() {
    let mut scene = Scene::new([Open, Open, Idle]);
    scene.silent.push("k1");
    for (activity, expected) in [
        (EngineActivity::Unspecified, None),
        (EngineActivity::Writing, Some(OfflineUse::Writing)),
        (EngineActivity::Running, Some(OfflineUse::Running)),
    ] {
        scene.hear(activity);
        assert_eq!(scene.run(60), None, "{activity:?}");
        assert_eq!(offline_use::of(&scene.volume, "k1", &scene.observed()), expected);
    }
    scene.hear(EngineActivity::Silent);
    assert_eq!(scene.run(1), Some((0, detach())));
}

#[test]
fn detach_of_another_node_does_not_keep_the_old_primary_detached() {
    let mut scene = Scene::detaching();
    scene.state.cancel([(volume().row.volume, "k2".into())].into());
    scene.promote("k3");
    std::assert_matches!(&scene.run(1).unwrap().1[..], [Action::Attach(_)]);
}
