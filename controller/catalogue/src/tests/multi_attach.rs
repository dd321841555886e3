//= docs/dev/replication.md#H4
//= docs/dev/replication.md#H7
//! Tests of volumes that are attached on several nodes (multi-attach).

use super::*;
use crate::attachment::{Attach, Attachment, ChangeSecondary, Detach, Purpose, SecondaryChange};
use crate::mutations::Mutation;
use crate::node::{DeleteNode, EvacuateNode, EvacuationMode, NodeKind};
use crate::volume::{DeleteVolume, ForcedDelete, unfinished};

fn shared(node: &str, epoch: u64) -> Attach {
    Attach {
        shared: true,
        ..attach(1, node, epoch)
    }
}

/// Returns a catalogue in which v1 has the primary k1 and the secondaries s1 and s2. s2 is read-only.
async fn with_secondaries() -> Catalogue {
    let mut c = with_volume().await;
    row(c.run(Action::Attach(shared("k1", 0))).await);
    row(c.run(Action::Attach(shared("s1", 1))).await);
    let reader = Attach {
        read_only: true,
        ..shared("s2", 1)
    };
    row(c.run(Action::Attach(reader)).await);
    c
}

async fn secondary(c: &mut Catalogue, node: &str) -> Attachment {
    c.volume("v1").await.secondaries[node].clone()
}

/// Builds the action that applies `change` to the node's current secondary attachment.
async fn change_secondary(c: &mut Catalogue, node: &str, change: SecondaryChange) -> Action {
    Action::ChangeSecondary(ChangeSecondary {
        volume: id(1),
        node: node.into(),
        number: secondary(c, node).await.number,
        change,
    })
}

fn promotion(epoch: u64) -> SecondaryChange {
    SecondaryChange::Promote { expect: Epoch(epoch) }
}

#[tokio::test]
async fn multi_attach_requires_every_attachment_to_be_shared() {
    let mut c = with_volume().await;
    row(c.run(Action::Attach(attach(1, "k1", 0))).await);
    let rejected = c.run(Action::Attach(shared("s1", 1))).await.unwrap_err();
    assert_eq!(rejected.to_string(), "the volume is attached on node k1");
    let mut c = with_secondaries().await;
    let rejected = c.run(Action::Attach(attach(1, "s1", 1))).await.unwrap_err();
    assert!(rejected.to_string().contains("it is shared"), "{rejected}");
    let volume = c.volume("v1").await;
    assert_eq!(
        (volume.row.owner.as_deref(), volume.row.view.epoch),
        (Some("k1"), Epoch(1)),
        "adding a secondary must not change the primary or the epoch"
    );
    let modes: Vec<_> = volume
        .secondaries
        .iter()
        .map(|(node, attachment)| (node.as_str(), attachment.read_only))
        .collect();
    assert_eq!(modes, [("s1", false), ("s2", true)]);
    assert_eq!(
        c.run(Action::Attach(shared("s1", 1))).await,
        Ok(Outcome::Unchanged)
    );
    assert_eq!(
        c.run(Action::Attach(shared("k1", 1))).await,
        Ok(Outcome::Unchanged)
    );
    let writer = c.run(Action::Attach(shared("s2", 1))).await.unwrap_err();
    assert!(writer.to_string().contains("it is read-only"), "{writer}");
}

#[tokio::test]
async fn attachments_per_volume_are_limited() {
    let mut c = with_secondaries().await;
    for n in 3..16 {
        c.run(node(&format!("k{n}"), NodeKind::Diskless)).await.unwrap();
        row(c.run(Action::Attach(shared(&format!("k{n}"), 1))).await);
    }
    c.run(node("k16", NodeKind::Diskless)).await.unwrap();
    let rejected = c.run(Action::Attach(shared("k16", 1))).await.unwrap_err();
    assert!(
        rejected.to_string().contains("attached on 16 nodes"),
        "{rejected}"
    );
}

#[tokio::test]
async fn secondary_is_removed_when_its_node_confirms_the_detach() {
    let mut c = with_secondaries().await;
    let number = secondary(&mut c, "s1").await.number;
    let before = (c.desired("s1").await, c.desired("k1").await);
    let request = change_secondary(&mut c, "s1", SecondaryChange::Detach { force: false }).await;
    row(c.run(request.clone()).await);
    assert!(c.desired("s1").await > before.0 && c.desired("k1").await > before.1);
    assert_eq!(c.run(request).await, Ok(Outcome::Unchanged));
    assert!(secondary(&mut c, "s1").await.detaching);
    let again = c.run(Action::Attach(shared("s1", 1))).await.unwrap_err();
    assert!(again.to_string().contains("is being detached"), "{again}");
    let detach = |number| Change::Detach {
        expect: Epoch(number),
        clean: true,
        milestone: Milestone(0),
    };
    let other = c.run(change(1, detach(number + 1), "s1")).await.unwrap_err();
    std::assert_matches!(
        other,
        Rejected::View {
            rejection: Rejection::NotOwner { .. },
            ..
        }
    );
    row(c.run(change(1, detach(number), "s1")).await);
    let volume = c.volume("v1").await;
    assert!(!volume.secondaries.contains_key("s1") && volume.secondaries.contains_key("s2"));
    assert_eq!(volume.row.owner.as_deref(), Some("k1"));
}

#[tokio::test]
async fn secondary_is_promoted_under_new_epoch_after_primary_detaches() {
    let mut c = with_secondaries().await;
    let number = secondary(&mut c, "s1").await.number;
    let early = change_secondary(&mut c, "s1", promotion(1)).await;
    let early = c.run(early).await.unwrap_err();
    assert_eq!(early.to_string(), "the volume is attached on node k1");
    // Graceful detach: the engine on k1 reports a clean shutdown.
    let detach = Change::Detach {
        expect: Epoch(1),
        clean: true,
        milestone: Milestone(0),
    };
    assert_eq!(row(c.run(change(1, detach, "k1")).await).owner, None);
    // Until a secondary is promoted, no other node can attach the volume exclusively.
    c.run(node("k2", NodeKind::Diskless)).await.unwrap();
    for other in [attach(1, "k2", 1), offline_resync("s1", 1)] {
        let rejected = c.run(Action::Attach(other)).await.unwrap_err();
        assert_eq!(rejected.to_string(), "the volume is attached on node s1");
    }
    row(c.run(Action::Attach(shared("k2", 1))).await);
    let promote = change_secondary(&mut c, "s1", promotion(1)).await;
    let served = row(c.run(promote.clone()).await);
    assert_eq!(
        (served.owner.as_deref(), served.view.epoch, served.clean_before),
        (Some("s1"), Epoch(2), true)
    );
    assert_eq!(c.run(promote).await, Ok(Outcome::Unchanged));
    let volume = c.volume("v1").await;
    let attachment = volume.attachment.unwrap();
    assert_eq!(
        (attachment.number, attachment.shared, attachment.purpose),
        (number, true, Purpose::User)
    );
    assert_eq!(volume.secondaries.keys().collect::<Vec<_>>(), ["k2", "s2"]);
}

#[test]
fn mutation_is_caught_by_a_test() {
    assert!(
        Mutation::SecondariesOvertaken.fails(secondary_is_promoted_under_new_epoch_after_primary_detaches)
    );
}

fn offline_resync(node: &str, epoch: u64) -> Attach {
    Attach {
        transport: "none".into(),
        purpose: Purpose::Maintenance,
        ..attach(1, node, epoch)
    }
}

#[tokio::test]
async fn failed_primary_is_fenced_and_can_return_as_secondary() {
    let mut c = with_secondaries().await;
    let fence = Action::Detach(Detach {
        volume: id(1),
        expect: Epoch(1),
        force: true,
    });
    row(c.run(fence).await);
    let promote = change_secondary(&mut c, "s2", promotion(1)).await;
    let served = row(c.run(promote).await);
    assert_eq!((served.view.epoch, served.clean_before), (Epoch(2), false));
    assert!(c.volume("v1").await.attachment.unwrap().read_only);
    let late = Change::Restart {
        owner: "k1".into(),
        expect: Epoch(1),
    };
    std::assert_matches!(
        c.run(change(1, late, "k1")).await,
        Err(Rejected::View {
            rejection: Rejection::NotOwner { .. },
            ..
        })
    );
    // The engine on k1 may keep running until the engine on s2 serves the volume.
    let early = c.run(Action::Attach(shared("k1", 2))).await.unwrap_err();
    assert!(early.to_string().contains("is being detached"), "{early}");
    let forget = forget(&mut c, "k1").await;
    assert_eq!(c.run(forget).await, Ok(Outcome::Changed));
    row(c.run(Action::Attach(shared("k1", 2))).await);
    assert!(c.volume("v1").await.secondaries.contains_key("k1"));
}

/// Builds the action that removes a fenced attachment once the primary has confirmed the fence.
async fn forget(c: &mut Catalogue, node: &str) -> Action {
    Action::ChangeSecondary(ChangeSecondary {
        volume: id(1),
        node: node.into(),
        number: c.volume("v1").await.fenced[node].attachment.number,
        change: SecondaryChange::Forget,
    })
}

#[tokio::test]
async fn fenced_secondary_is_listed_until_the_fence_is_confirmed() {
    let mut c = with_secondaries().await;
    let number = secondary(&mut c, "s1").await.number;
    let before = c.desired("k1").await;
    let fence = change_secondary(&mut c, "s1", SecondaryChange::Detach { force: true }).await;
    let since = row(c.run(fence.clone()).await).revision;
    assert!(
        c.desired("k1").await > before,
        "the primary's engine must be notified"
    );
    assert_eq!(c.run(fence).await, Ok(Outcome::Unchanged));
    // A secondary whose engine was killed with requests in flight also stays listed as fenced.
    let other = secondary(&mut c, "s2").await.number;
    let detach = Change::Detach {
        expect: Epoch(other),
        clean: false,
        milestone: Milestone(0),
    };
    row(c.run(change(1, detach, "s2")).await);
    let volume = c.volume("v1").await;
    assert!(volume.secondaries.is_empty());
    let listed: Vec<_> = volume
        .fenced
        .iter()
        .map(|(node, fence)| (node.as_str(), fence.since))
        .collect();
    assert_eq!((listed[0], listed[1].0), (("s1", since), "s2"));
    let early = c.run(Action::Attach(shared("s1", 1))).await.unwrap_err();
    assert!(early.to_string().contains("is being detached"), "{early}");
    let forget_fenced = forget(&mut c, "s1").await;
    assert_eq!(c.run(forget_fenced.clone()).await, Ok(Outcome::Changed));
    assert_eq!(c.run(forget_fenced.clone()).await, Ok(Outcome::Unchanged));
    row(c.run(Action::Attach(shared("s1", 1))).await);
    assert_ne!(secondary(&mut c, "s1").await.number, number);
    assert_eq!(
        c.run(forget_fenced).await,
        Ok(Outcome::Unchanged),
        "the command refers to the previous attachment"
    );
    assert!(secondary(&mut c, "s1").await.shared);
    // A forced exclusive attach fences the primary, which did the I/O of all secondaries, including that of
    // the attaching node.
    let exclusive = Attach {
        force: true,
        ..attach(1, "s2", 1)
    };
    row(c.run(Action::Attach(exclusive)).await);
    let volume = c.volume("v1").await;
    assert!(volume.secondaries.is_empty());
    assert_eq!(volume.fenced.keys().collect::<Vec<_>>(), ["k1", "s1"]);
}

#[tokio::test]
async fn detach_still_applies_after_the_secondary_is_promoted() {
    for force in [false, true] {
        let mut c = with_secondaries().await;
        let request = change_secondary(&mut c, "s1", SecondaryChange::Detach { force }).await;
        let detach = Change::Detach {
            expect: Epoch(1),
            clean: true,
            milestone: Milestone(0),
        };
        row(c.run(change(1, detach, "k1")).await);
        let promote = change_secondary(&mut c, "s1", promotion(1)).await;
        row(c.run(promote).await);
        row(c.run(request).await);
        let volume = c.volume("v1").await;
        if force {
            assert_eq!(volume.row.owner, None);
            assert!(volume.fenced.contains_key("s1"));
        } else {
            assert_eq!(volume.row.owner.as_deref(), Some("s1"));
            assert!(volume.attachment.unwrap().detaching);
        }
    }
}

#[tokio::test]
async fn forced_exclusive_attach_fences_all_other_attachments() {
    let mut c = with_secondaries().await;
    let exclusive = Attach {
        force: true,
        ..attach(1, "s1", 1)
    };
    let served = row(c.run(Action::Attach(exclusive)).await);
    assert_eq!(
        (served.owner.as_deref(), served.view.epoch),
        (Some("s1"), Epoch(2))
    );
    let volume = c.volume("v1").await;
    assert!(volume.secondaries.is_empty() && !volume.attachment.unwrap().shared);
    assert_eq!(
        volume.fenced.keys().collect::<Vec<_>>(),
        ["k1", "s2"],
        "both must stay listed until the new engine has started"
    );
}

#[tokio::test]
async fn attached_node_and_volume_cannot_be_deleted() {
    let mut c = with_secondaries().await;
    let k2 = || {
        Action::DeleteNode(DeleteNode {
            name: "k2".into(),
            expect: None,
            force: true,
        })
    };
    c.run(node("k2", NodeKind::Diskless)).await.unwrap();
    row(c.run(Action::Attach(shared("k2", 1))).await);
    let rejected = c.run(k2()).await.unwrap_err();
    assert!(
        rejected.to_string().contains("volume v1 is attached on it"),
        "{rejected}"
    );
    // Draining a node affects only its replicas. Volumes that are attached on the node stay attached.
    let drain = Action::EvacuateNode(EvacuateNode {
        name: "s1".into(),
        mode: Some(EvacuationMode::Drain),
    });
    c.run(drain).await.unwrap();
    assert!(!secondary(&mut c, "s1").await.detaching);
    let fence = Action::Detach(Detach {
        volume: id(1),
        expect: Epoch(1),
        force: true,
    });
    row(c.run(fence).await);
    let delete = |force| {
        Action::DeleteVolume(DeleteVolume {
            name: "v1".into(),
            expect: None,
            absent: false,
            force,
        })
    };
    let rejected = c.run(delete(None)).await.unwrap_err();
    assert!(
        rejected.to_string().contains("it is attached on node k2"),
        "{rejected}"
    );
    let forced = ForcedDelete {
        expect: Epoch(1),
        allocated: Vec::new(),
    };
    c.run(delete(Some(forced))).await.unwrap();
    assert_eq!(
        unfinished::unfinished(&mut c.conn)
            .await
            .unwrap()
            .secondary_pending
            .first(),
        None
    );
    let remaining: i64 = sqlx::query_scalar("SELECT COUNT(*) FROM guests")
        .fetch_one(&mut c.conn)
        .await
        .unwrap();
    assert_eq!(remaining, 0);
    assert_eq!(c.run(k2()).await, Ok(Outcome::Changed));
}
