//! Who has a volume and which replicas are in sync.

use super::*;

#[tokio::test]
async fn a_volume_is_available_once_all_replicas_are_there() {
    let mut c = cluster().await;
    c.run(Action::CreateVolume(volume(1))).await.unwrap();
    assert!(matches!(
        c.run(Action::Attach(attach(1, "k1", 0))).await,
        Err(Refused::State { .. })
    ));
    assert_eq!(
        c.run(observed("s2", 1, 0)).await,
        Ok(Outcome::Unchanged),
        "not its replica"
    );
    assert_eq!(c.run(observed("s1", 1, 0)).await, Ok(Outcome::Changed));
    let volume = c.volume("v1").await;
    assert_eq!(volume.phase, VolumePhase::Creating);
    assert_eq!(volume.places[&ReplicaId(0)].phase, ReplicaPhase::Ready);
    assert_eq!(c.run(observed("s2", 1, 1)).await, Ok(Outcome::Changed));
    let volume = c.volume("v1").await;
    assert_eq!(volume.phase, VolumePhase::Available);
    assert!(volume.row.clean && volume.row.owner.is_none());
    assert_eq!(volume.row.in_sync().count(), 2);
}

#[tokio::test]
async fn one_node_at_a_time_has_a_volume() {
    let mut c = with_volume().await;
    let first = row(c.run(Action::Attach(attach(1, "k1", 0))).await);
    assert_eq!(
        (first.view.epoch, first.owner.as_deref(), first.clean_before),
        (Epoch(1), Some("k1"), true)
    );
    assert_eq!(
        c.run(Action::Attach(attach(1, "k1", 1))).await,
        Ok(Outcome::Unchanged)
    );
    let as_file = Attach {
        transport: "fuse".into(),
        ..attach(1, "k1", 1)
    };
    assert!(matches!(
        c.run(Action::Attach(as_file)).await,
        Err(Refused::Exists { .. })
    ));
    let refused = c.run(Action::Attach(attach(1, "s1", 1))).await.unwrap_err();
    assert_eq!(refused.to_string(), "the volume is attached on node k1");
    let forced = Attach {
        force: true,
        ..attach(1, "s1", 1)
    };
    let second = row(c.run(Action::Attach(forced)).await);
    assert_eq!(
        (second.view.epoch, second.owner.as_deref(), second.clean_before),
        (Epoch(2), Some("s1"), false)
    );
    // The fenced engine of k1 asks in vain.
    let refused = c
        .run(change(
            1,
            Change::Restart {
                owner: "k1".into(),
                expect: Epoch(1),
            },
            "k1",
        ))
        .await;
    assert!(matches!(
        refused,
        Err(Refused::View {
            refusal: Refusal::NotOwner { .. },
            ..
        })
    ));
    let events = load::events(&mut c.conn, 0, 100).await.unwrap();
    assert!(
        events
            .iter()
            .any(|e| e.kind == "volume-fenced" && e.severity == "warning")
    );
}

#[tokio::test]
async fn a_detach_asks_the_engine_first_and_force_does_not() {
    let mut c = with_volume().await;
    row(c.run(Action::Attach(attach(1, "k1", 0))).await);
    let detach = |force| Action::Detach {
        volume: id(1),
        expect: Epoch(1),
        force,
    };
    let asked = row(c.run(detach(false)).await);
    assert_eq!(asked.owner.as_deref(), Some("k1"));
    assert!(c.volume("v1").await.attachment.unwrap().detaching);
    assert_eq!(c.run(detach(false)).await, Ok(Outcome::Unchanged));
    assert!(matches!(
        c.run(Action::Attach(attach(1, "k1", 1))).await,
        Err(Refused::View { .. })
    ));
    let ended = row(c.run(detach(true)).await);
    assert_eq!((ended.owner, ended.clean), (None, false));
    assert!(c.volume("v1").await.attachment.is_none());
    assert_eq!(c.run(detach(true)).await, Ok(Outcome::Unchanged));
}

#[tokio::test]
async fn an_owner_that_was_cut_off_is_listed_until_another_engine_has_begun() {
    let mut c = with_volume().await;
    row(c.run(Action::Attach(attach(1, "k1", 0))).await);
    let cut = |expect| Action::Detach {
        volume: id(1),
        expect: Epoch(expect),
        force: true,
    };
    let listed = async |c: &mut Catalogue| {
        let volume = c.volume("v1").await;
        volume.cut_off.into_keys().collect::<Vec<_>>()
    };
    row(c.run(cut(1)).await);
    assert_eq!(listed(&mut c).await, ["k1"]);
    let heals = Attach {
        transport: "none".into(),
        purpose: Purpose::Healing,
        ..attach(1, "s1", 1)
    };
    row(c.run(Action::Attach(heals)).await);
    assert_eq!(listed(&mut c).await, ["k1"], "its engine may need a while");
    row(c.run(cut(2)).await);
    assert_eq!(listed(&mut c).await, ["k1"], "nobody waits for one that healed");
    row(c.run(Action::Attach(attach(1, "s2", 2))).await);
    assert_eq!(listed(&mut c).await, ["k1"]);
    row(c.run(cut(3)).await);
    assert_eq!(listed(&mut c).await, ["k1", "s2"]);
    row(c.run(Action::Attach(attach(1, "k1", 3))).await);
    assert_eq!(listed(&mut c).await, ["s2"], "the other one has it again");
    let taken = Attach {
        force: true,
        ..attach(1, "s1", 4)
    };
    row(c.run(Action::Attach(taken)).await);
    assert_eq!(listed(&mut c).await, ["k1", "s2"], "by force too");
    let k1 = Action::DeleteNode {
        name: "k1".into(),
        expect: None,
        force: false,
    };
    assert_eq!(c.run(k1).await, Ok(Outcome::Changed), "it has nothing any more");
}

#[tokio::test]
async fn members_leave_and_join_under_the_view_only() {
    let mut c = with_volume().await;
    row(c.run(Action::Attach(attach(1, "k1", 0))).await);
    let view = |config| View {
        epoch: Epoch(1),
        config: ConfigSeq(config),
    };
    let members = vec![(ReplicaId(1), EjectReason::Unreachable)];
    let remove = |expect| Change::Remove {
        expect,
        members: members.clone(),
        milestone: Milestone(0),
    };
    let by_other = c.run(change(1, remove(view(0)), "s1")).await.unwrap_err();
    assert!(matches!(
        by_other,
        Refused::View {
            refusal: Refusal::NotOwner { .. },
            ..
        }
    ));
    row(c.run(change(1, remove(view(0)), "k1")).await);
    let stored = c.volume("v1").await.row;
    assert_eq!(
        stored.replicas[&ReplicaId(1)].state,
        MemberState::Stale {
            since: Some(view(1).config),
            reason: EjectReason::Unreachable
        }
    );
    // Proposed again because its answer was lost: refused, with the row that shows it was done.
    match c.run(change(1, remove(view(0)), "k1")).await {
        Err(Refused::View {
            refusal: Refusal::ViewChanged { .. },
            row,
        }) => assert_eq!(*row, stored),
        other => panic!("{other:?}"),
    }
    let joined = row(c
        .run(change(
            1,
            Change::Add {
                expect: view(1),
                member: ReplicaId(1),
                size: None,
            },
            "k1",
        ))
        .await);
    assert_eq!(joined.replicas[&ReplicaId(1)].joined, Some(view(2).config));
    assert_eq!(c.volume("v1").await.row, joined);
}

#[tokio::test]
async fn healing_gives_way_to_users() {
    let mut c = with_volume().await;
    let healing = |node: &str, epoch| Attach {
        transport: "none".into(),
        purpose: Purpose::Healing,
        ..attach(1, node, epoch)
    };
    row(c.run(Action::Attach(healing("s1", 0))).await);
    let second = c
        .run(Action::Attach(Attach {
            force: true,
            ..healing("s2", 1)
        }))
        .await;
    assert!(matches!(
        second,
        Err(Refused::View {
            refusal: Refusal::Attached { .. },
            ..
        })
    ));
    let user = row(c.run(Action::Attach(attach(1, "k1", 1))).await);
    assert_eq!((user.owner.as_deref(), user.view.epoch), (Some("k1"), Epoch(2)));
    let over_user = c
        .run(Action::Attach(Attach {
            force: true,
            ..healing("s1", 2)
        }))
        .await;
    assert!(matches!(
        over_user,
        Err(Refused::View {
            refusal: Refusal::Attached { .. },
            ..
        })
    ));
    row(c
        .run(change(
            1,
            Change::Detach {
                expect: Epoch(2),
                clean: false,
                milestone: Milestone(0),
            },
            "k1",
        ))
        .await);
    row(c.run(Action::Attach(healing("s1", 2))).await);
    assert_eq!(
        c.run(Action::DeleteVolume {
            name: "v1".into(),
            expect: None,
            gone: false,
            force: None,
        })
        .await,
        Ok(Outcome::Changed)
    );
    assert!(c.volume("v1").await.row.owner.is_none());
}

#[tokio::test]
async fn a_node_never_attaches_by_itself() {
    let mut c = with_volume().await;
    row(c.run(Action::Attach(attach(1, "k1", 0))).await);
    let grab = Change::Attach {
        owner: "k1".into(),
        expect: Epoch(1),
        force: true,
    };
    assert!(matches!(
        c.run(change(1, grab, "k1")).await,
        Err(Refused::State { .. })
    ));
}

#[tokio::test]
async fn a_node_has_no_more_volumes_than_it_may() {
    let mut c = with_volume().await;
    for n in [2, 3] {
        c.run(Action::CreateVolume(volume(n))).await.unwrap();
        c.run(observed("s1", n, 0)).await.unwrap();
        c.run(observed("s2", n, 1)).await.unwrap();
    }
    let asked = |n, epoch, shared| {
        Action::Attach(Attach {
            most_volumes: Some(2),
            shared,
            ..attach(n, "k1", epoch)
        })
    };
    row(c.run(asked(1, 0, false)).await);
    let elsewhere = Attach {
        shared: true,
        ..attach(2, "s1", 0)
    };
    row(c.run(Action::Attach(elsewhere)).await);
    row(c.run(asked(2, 1, true)).await);
    let refused = c.run(asked(3, 0, false)).await.unwrap_err();
    assert_eq!(
        refused.to_string(),
        "node k1 has 2 volumes, and 2 is the most it may have"
    );
    assert_eq!(
        c.run(asked(1, 1, false)).await,
        Ok(Outcome::Unchanged),
        "it has it"
    );
    let force = Action::Detach {
        volume: id(1),
        expect: Epoch(1),
        force: true,
    };
    row(c.run(force).await);
    assert!(
        c.run(asked(3, 0, false)).await.is_err(),
        "it may still write there"
    );
    let fenced = Action::ChangeGuest {
        volume: id(1),
        node: "k1".into(),
        number: c.volume("v1").await.cut_off["k1"].was.number,
        change: GuestChange::Forget,
    };
    assert_eq!(c.run(fenced).await, Ok(Outcome::Changed));
    row(c.run(asked(3, 0, false)).await);
}

#[tokio::test]
async fn a_detach_stores_its_milestone_once_every_controller_does() {
    use crate::feature_version::FAULT_RECOVERY;
    let mut c = with_volume().await;
    c.run(Action::InitCluster {
        id: Uuid::from_u128(5),
    })
    .await
    .unwrap();
    for (epoch, (level, told, stored)) in (0..).zip([
        (FAULT_RECOVERY - 1, 7, 0),
        (FAULT_RECOVERY, 7, 7),
        (FAULT_RECOVERY, 0, 7),
    ]) {
        c.run(Action::RaiseLevel { to: level }).await.unwrap();
        row(c.run(Action::Attach(attach(1, "k1", epoch))).await);
        let detach = Change::Detach {
            expect: Epoch(epoch + 1),
            clean: true,
            milestone: Milestone(told),
        };
        assert_eq!(
            row(c.run(change(1, detach, "k1")).await).milestone(),
            Milestone(stored)
        );
    }
}
