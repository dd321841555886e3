//! Tests of attachments and of changes to the in-sync set.

use super::*;
use crate::attachment::{ChangeSecondary, Purpose, SecondaryChange};
use crate::node::DeleteNode;

#[tokio::test]
async fn volume_is_available_once_all_replicas_are_ready() {
    let mut c = cluster().await;
    c.run(Action::CreateVolume(volume(1))).await.unwrap();
    std::assert_matches!(
        c.run(Action::Attach(attach(1, "k1", 0))).await,
        Err(Rejected::State { .. })
    );
    assert_eq!(
        c.run(observed("s2", 1, 0)).await,
        Ok(Outcome::Unchanged),
        "s2 does not hold replica 0"
    );
    assert_eq!(c.run(observed("s1", 1, 0)).await, Ok(Outcome::Changed));
    let volume = c.volume("v1").await;
    assert_eq!(volume.phase, VolumePhase::Creating);
    assert_eq!(volume.locations[&ReplicaId(0)].phase, ReplicaPhase::Ready);
    assert_eq!(c.run(observed("s2", 1, 1)).await, Ok(Outcome::Changed));
    let volume = c.volume("v1").await;
    assert_eq!(volume.phase, VolumePhase::Available);
    assert!(volume.row.clean && volume.row.owner.is_none());
    assert_eq!(volume.row.in_sync().count(), 2);
}

#[tokio::test]
async fn exclusive_attachment_allows_one_node_at_a_time() {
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
    std::assert_matches!(c.run(Action::Attach(as_file)).await, Err(Rejected::Exists { .. }));
    let rejected = c.run(Action::Attach(attach(1, "s1", 1))).await.unwrap_err();
    assert_eq!(rejected.to_string(), "the volume is attached on node k1");
    let forced = Attach {
        force: true,
        ..attach(1, "s1", 1)
    };
    let second = row(c.run(Action::Attach(forced)).await);
    assert_eq!(
        (second.view.epoch, second.owner.as_deref(), second.clean_before),
        (Epoch(2), Some("s1"), false)
    );
    // The fenced engine on k1 requests a restart, which is rejected.
    let rejected = c
        .run(change(
            1,
            Change::Restart {
                owner: "k1".into(),
                expect: Epoch(1),
            },
            "k1",
        ))
        .await;
    std::assert_matches!(
        rejected,
        Err(Rejected::View {
            rejection: Rejection::NotOwner { .. },
            ..
        })
    );
    let events = event::events(&mut c.conn, 0, 100).await.unwrap();
    assert!(
        events
            .iter()
            .any(|e| e.kind == "volume-fenced" && e.severity == "warning")
    );
}

#[tokio::test]
async fn detach_waits_for_the_engine_unless_forced() {
    let mut c = with_volume().await;
    row(c.run(Action::Attach(attach(1, "k1", 0))).await);
    let detach = |force| {
        Action::Detach(Detach {
            volume: id(1),
            expect: Epoch(1),
            force,
        })
    };
    let requested = row(c.run(detach(false)).await);
    assert_eq!(requested.owner.as_deref(), Some("k1"));
    assert!(c.volume("v1").await.attachment.unwrap().detaching);
    assert_eq!(c.run(detach(false)).await, Ok(Outcome::Unchanged));
    std::assert_matches!(
        c.run(Action::Attach(attach(1, "k1", 1))).await,
        Err(Rejected::View { .. })
    );
    let detached = row(c.run(detach(true)).await);
    assert_eq!((detached.owner, detached.clean), (None, false));
    assert!(c.volume("v1").await.attachment.is_none());
    assert_eq!(c.run(detach(true)).await, Ok(Outcome::Unchanged));
}

#[tokio::test]
async fn fenced_primary_is_listed_until_another_engine_has_started() {
    let mut c = with_volume().await;
    row(c.run(Action::Attach(attach(1, "k1", 0))).await);
    let fence = |expect| {
        Action::Detach(Detach {
            volume: id(1),
            expect: Epoch(expect),
            force: true,
        })
    };
    let listed = async |c: &mut Catalogue| {
        let volume = c.volume("v1").await;
        volume.fenced.into_keys().collect::<Vec<_>>()
    };
    row(c.run(fence(1)).await);
    assert_eq!(listed(&mut c).await, ["k1"]);
    let resync = Attach {
        transport: "none".into(),
        purpose: Purpose::Maintenance,
        ..attach(1, "s1", 1)
    };
    row(c.run(Action::Attach(resync)).await);
    assert_eq!(
        listed(&mut c).await,
        ["k1"],
        "the new engine may not have started yet"
    );
    row(c.run(fence(2)).await);
    assert_eq!(
        listed(&mut c).await,
        ["k1"],
        "a fenced maintenance attachment must not be listed"
    );
    row(c.run(Action::Attach(attach(1, "s2", 2))).await);
    assert_eq!(listed(&mut c).await, ["k1"]);
    row(c.run(fence(3)).await);
    assert_eq!(listed(&mut c).await, ["k1", "s2"]);
    row(c.run(Action::Attach(attach(1, "k1", 3))).await);
    assert_eq!(
        listed(&mut c).await,
        ["s2"],
        "k1 is attached again and must no longer be listed"
    );
    let forced = Attach {
        force: true,
        ..attach(1, "s1", 4)
    };
    row(c.run(Action::Attach(forced)).await);
    assert_eq!(
        listed(&mut c).await,
        ["k1", "s2"],
        "a forced attach must list the fenced primary too"
    );
    let k1 = Action::DeleteNode(DeleteNode {
        name: "k1".into(),
        expect: None,
        force: false,
    });
    assert_eq!(
        c.run(k1).await,
        Ok(Outcome::Changed),
        "a fenced node must be deletable"
    );
}

#[tokio::test]
async fn in_sync_set_changes_require_the_primary_and_current_view() {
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
    std::assert_matches!(
        by_other,
        Rejected::View {
            rejection: Rejection::NotOwner { .. },
            ..
        }
    );
    row(c.run(change(1, remove(view(0)), "k1")).await);
    let stored = c.volume("v1").await.row;
    assert_eq!(
        stored.replicas[&ReplicaId(1)].state,
        SyncState::Stale {
            since: Some(view(1).config),
            reason: EjectReason::Unreachable
        }
    );
    // A retry after a lost response is rejected. The returned row shows that the change was applied.
    match c.run(change(1, remove(view(0)), "k1")).await {
        Err(Rejected::View {
            rejection: Rejection::ViewChanged { .. },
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
async fn user_attachment_preempts_offline_resync() {
    let mut c = with_volume().await;
    let offline_resync = |node: &str, epoch| Attach {
        transport: "none".into(),
        purpose: Purpose::Maintenance,
        ..attach(1, node, epoch)
    };
    row(c.run(Action::Attach(offline_resync("s1", 0))).await);
    let second = c
        .run(Action::Attach(Attach {
            force: true,
            ..offline_resync("s2", 1)
        }))
        .await;
    std::assert_matches!(
        second,
        Err(Rejected::View {
            rejection: Rejection::Attached { .. },
            ..
        })
    );
    let user = row(c.run(Action::Attach(attach(1, "k1", 1))).await);
    assert_eq!((user.owner.as_deref(), user.view.epoch), (Some("k1"), Epoch(2)));
    let over_user = c
        .run(Action::Attach(Attach {
            force: true,
            ..offline_resync("s1", 2)
        }))
        .await;
    std::assert_matches!(
        over_user,
        Err(Rejected::View {
            rejection: Rejection::Attached { .. },
            ..
        })
    );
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
    row(c.run(Action::Attach(offline_resync("s1", 2))).await);
    assert_eq!(
        c.run(Action::DeleteVolume(DeleteVolume {
            name: "v1".into(),
            expect: None,
            absent: false,
            force: None,
        }))
        .await,
        Ok(Outcome::Changed)
    );
    assert!(c.volume("v1").await.row.owner.is_none());
}

#[tokio::test]
async fn node_cannot_attach_a_volume_through_a_view_change() {
    let mut c = with_volume().await;
    row(c.run(Action::Attach(attach(1, "k1", 0))).await);
    let grab = Change::Attach {
        owner: "k1".into(),
        expect: Epoch(1),
        force: true,
    };
    std::assert_matches!(c.run(change(1, grab, "k1")).await, Err(Rejected::State { .. }));
}

#[tokio::test]
async fn attached_volumes_per_node_are_limited() {
    let mut c = with_volume().await;
    for n in [2, 3] {
        c.run(Action::CreateVolume(volume(n))).await.unwrap();
        c.run(observed("s1", n, 0)).await.unwrap();
        c.run(observed("s2", n, 1)).await.unwrap();
    }
    let attach_k1 = |n, epoch, shared| {
        Action::Attach(Attach {
            max_volumes: Some(2),
            shared,
            ..attach(n, "k1", epoch)
        })
    };
    row(c.run(attach_k1(1, 0, false)).await);
    let elsewhere = Attach {
        shared: true,
        ..attach(2, "s1", 0)
    };
    row(c.run(Action::Attach(elsewhere)).await);
    row(c.run(attach_k1(2, 1, true)).await);
    let rejected = c.run(attach_k1(3, 0, false)).await.unwrap_err();
    assert_eq!(
        rejected.to_string(),
        "node k1 has reached its volume limit: 2 volumes attached, limit 2"
    );
    assert_eq!(
        c.run(attach_k1(1, 1, false)).await,
        Ok(Outcome::Unchanged),
        "an existing attachment must not be rejected by the limit"
    );
    let force = Action::Detach(Detach {
        volume: id(1),
        expect: Epoch(1),
        force: true,
    });
    row(c.run(force).await);
    assert!(
        matches!(c.run(attach_k1(3, 0, false)).await, Err(Rejected::Quota { .. })),
        "a fenced attachment may still write and must count against the limit"
    );
    let fenced = Action::ChangeSecondary(ChangeSecondary {
        volume: id(1),
        node: "k1".into(),
        number: c.volume("v1").await.fenced["k1"].attachment.number,
        change: SecondaryChange::Forget,
    });
    assert_eq!(c.run(fenced).await, Ok(Outcome::Changed));
    row(c.run(attach_k1(3, 0, false)).await);
}

#[tokio::test]
async fn detach_stores_its_milestone_unless_it_has_none() {
    let mut c = with_volume().await;
    for (epoch, (reported, stored)) in (0..).zip([(7, 7), (0, 7)]) {
        row(c.run(Action::Attach(attach(1, "k1", epoch))).await);
        let detach = Change::Detach {
            expect: Epoch(epoch + 1),
            clean: true,
            milestone: Milestone(reported),
        };
        assert_eq!(
            row(c.run(change(1, detach, "k1")).await).milestone(),
            Milestone(stored)
        );
    }
}
