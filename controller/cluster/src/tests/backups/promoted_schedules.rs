//! Tests of the schedules and the settings that a promoted volume gets from its former primary.

use stor_catalogue::mirror::{self, Planner};
use stor_catalogue::schedule::Schedule;
use stor_catalogue::volume::{ProtectVolume, RateLimits, SetRateLimits};

use super::mirrors::pair;
use super::site::Site;
use super::*;

fn spec(target: Target, last: u16, remote: Option<&str>) -> StoredScheduleSpec {
    StoredScheduleSpec {
        cron: "0 2 * * *".into(),
        target,
        retention: Retention {
            last,
            ..Retention::default()
        },
        remote: remote.map(str::to_owned),
        ..StoredScheduleSpec::default()
    }
}

fn first_volume() -> Target {
    Target::Volume("v1".into())
}

impl Site {
    async fn add_schedule(&mut self, name: &str, spec: StoredScheduleSpec) {
        let (id, name) = (Uuid::now_v7(), name.to_owned());
        let create = CreateSchedule { id, name, spec };
        self.c.run(Action::CreateSchedule(create)).await.unwrap();
    }

    async fn schedules_of_first_volume(&mut self) -> Vec<Schedule> {
        let volume = self.c.volume("v1").await;
        let mut all = schedule::schedules(&mut self.c.conn).await.unwrap();
        all.retain(|one| one.covers_volume(&volume));
        all
    }

    async fn unapplied(&mut self) -> String {
        let (mirror, volume) = mirror::with_volumes(&mut self.c.conn).await.unwrap().remove(0);
        let mut planner = Planner::load(&mut self.c.conn).await.unwrap();
        planner
            .unapplied(&mut self.c.conn, &mirror, &volume)
            .await
            .unwrap()
            .join("\n")
    }

    /// Creates the volume v9, which no other cluster has.
    async fn add_own_volume(&mut self) {
        for action in [
            Action::CreateVolume(volume(9)),
            observed("s1", 9, 0),
            observed("s2", 9, 1),
        ] {
            self.c.run(action).await.unwrap();
        }
    }
}

#[tokio::test]
async fn all_schedules_and_settings_continue_and_changes_come_back() {
    let (mut a, mut b, ref mut remote) = pair(1).await;
    a.add_schedule("monthly", spec(first_volume(), 12, Some("r")))
        .await;
    a.add_schedule("hourly", spec(first_volume(), 24, None)).await;
    let (name, expect) = ("v1".to_owned(), None);
    let limits = RateLimits {
        requests: Some(500),
        bytes: None,
    };
    let protect = ProtectVolume {
        name: name.clone(),
        expect,
        protected: true,
    };
    a.c.run(Action::ProtectVolume(protect)).await.unwrap();
    a.c.run(Action::SetRateLimits(SetRateLimits { name, expect, limits }))
        .await
        .unwrap();
    for last in [30, 5] {
        let old = a.schedules_of_first_volume().await.pop().unwrap();
        let change = ChangeSchedule {
            name: old.name,
            spec: spec(first_volume(), last, Some("r")),
            expect: old.revision,
        };
        a.c.run(Action::ChangeSchedule(change)).await.unwrap();
        a.switch(Switch::Demote(None), &[1]).await.unwrap();
        a.settle(remote).await;
        b.settle(remote).await;
        assert_eq!(b.unapplied().await, "");
        b.switch(Switch::Promote, &[1]).await.unwrap();
        b.settle(remote).await;
        a.settle(remote).await;
        let essence = |all: Vec<Schedule>| {
            all.into_iter()
                .map(|one| (one.id, one.name, one.spec))
                .collect::<Vec<_>>()
        };
        assert_eq!(
            essence(b.schedules_of_first_volume().await),
            essence(a.schedules_of_first_volume().await)
        );
        let volume = b.c.volume("v1").await;
        assert_eq!((volume.limits, volume.protected), (limits, true));
        std::mem::swap(&mut a, &mut b);
    }
}

#[tokio::test]
async fn promotion_neither_joins_a_namesake_nor_takes_other_volumes() {
    let (mut a, mut b, ref mut remote) = pair(1).await;
    a.add_schedule("nightly", spec(first_volume(), 30, Some("r")))
        .await;
    b.add_own_volume().await;
    b.add_schedule("nightly", spec(Target::Volume("v9".into()), 2, Some("r")))
        .await;
    a.back_up(2, remote).await;
    b.settle(remote).await;
    let notes = b.unapplied().await;
    assert!(
        notes.contains("also matches volume v9") && notes.contains("continues as nightly-"),
        "{notes}"
    );

    b.switch(Switch::Force, &[1]).await.unwrap();
    let ids = |all: Vec<Schedule>| {
        all.into_iter()
            .map(|one| (one.id, one.spec.retention))
            .collect::<Vec<_>>()
    };
    let continued = b.schedules_of_first_volume().await;
    let own = b.c.volume("v9").await;
    assert!(continued.iter().all(|one| !one.covers_volume(&own)));
    assert_eq!(ids(continued), ids(a.schedules_of_first_volume().await));
}

#[tokio::test]
async fn schedule_with_a_missing_remote_or_a_twin_is_named_beforehand() {
    let (mut a, mut b, ref mut remote) = pair(1).await;
    let mut other = stor_catalogue::remote::remote(&mut a.c.conn, "r")
        .await
        .unwrap()
        .unwrap()
        .spec;
    (other.name, other.settings.url) = ("vault".into(), "file:///vault".into());
    a.c.run(Action::CreateRemote(Box::new(other))).await.unwrap();
    a.add_schedule("archive", spec(first_volume(), 9, Some("vault")))
        .await;
    b.add_schedule("dr", spec(first_volume(), 1, Some("r"))).await;
    a.back_up(2, remote).await;
    b.settle(remote).await;
    let notes = b.unapplied().await;
    assert!(
        notes.contains("lacks its remote vault") && notes.contains("own schedule dr"),
        "{notes}"
    );
    b.switch(Switch::Force, &[1]).await.unwrap();
    assert_eq!(b.schedules_of_first_volume().await.len(), 1);
    let events = stor_catalogue::event::events(&mut b.c.conn, 0, 999)
        .await
        .unwrap();
    assert_eq!(
        events
            .iter()
            .filter(|one| one.kind == "mirror-incomplete")
            .count(),
        2
    );
}
