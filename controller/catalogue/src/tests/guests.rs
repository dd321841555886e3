//= docs/replication.md#H4
//= docs/replication.md#H7
//! Volumes on several nodes.

use super::*;
use crate::mutations::Defect;
use crate::row::Attachment;

fn shared(node: &str, epoch: u64) -> Attach {
    Attach {
        shared: true,
        ..attach(1, node, epoch)
    }
}

/// v1 served by k1, with s1 and s2 as guests, the latter read-only.
async fn with_guests() -> Catalogue {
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

async fn guest(c: &mut Catalogue, node: &str) -> Attachment {
    c.volume("v1").await.guests[node].clone()
}

/// The change for the attachment that the node has now.
async fn to(c: &mut Catalogue, node: &str, change: GuestChange) -> Action {
    Action::ChangeGuest {
        volume: id(1),
        node: node.into(),
        number: guest(c, node).await.number,
        change,
    }
}

fn succeed(epoch: u64) -> GuestChange {
    GuestChange::Succeed { expect: Epoch(epoch) }
}

#[tokio::test]
async fn others_have_it_too_when_all_say_so() {
    let mut c = with_volume().await;
    row(c.run(Action::Attach(attach(1, "k1", 0))).await);
    let refused = c.run(Action::Attach(shared("s1", 1))).await.unwrap_err();
    assert_eq!(refused.to_string(), "the volume is attached on node k1");
    let mut c = with_guests().await;
    let refused = c.run(Action::Attach(attach(1, "s1", 1))).await.unwrap_err();
    assert!(refused.to_string().contains("it is shared"), "{refused}");
    let volume = c.volume("v1").await;
    assert_eq!(
        (volume.row.owner.as_deref(), volume.row.view.epoch),
        (Some("k1"), Epoch(1)),
        "a guest changes nothing for whoever serves"
    );
    let modes: Vec<_> = volume
        .guests
        .iter()
        .map(|(node, is)| (node.as_str(), is.read_only))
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
async fn there_is_an_end_to_how_many_have_it() {
    let mut c = with_guests().await;
    for n in 3..16 {
        c.run(node(&format!("k{n}"), NodeKind::Diskless)).await.unwrap();
        row(c.run(Action::Attach(shared(&format!("k{n}"), 1))).await);
    }
    c.run(node("k16", NodeKind::Diskless)).await.unwrap();
    let refused = c.run(Action::Attach(shared("k16", 1))).await.unwrap_err();
    assert!(refused.to_string().contains("attached on 16 nodes"), "{refused}");
}

#[tokio::test]
async fn a_guest_goes_by_its_own_word() {
    let mut c = with_guests().await;
    let number = guest(&mut c, "s1").await.number;
    let before = (c.desired("s1").await, c.desired("k1").await);
    let ask = to(&mut c, "s1", GuestChange::Detach { force: false }).await;
    row(c.run(ask.clone()).await);
    assert!(c.desired("s1").await > before.0 && c.desired("k1").await > before.1);
    assert_eq!(c.run(ask).await, Ok(Outcome::Unchanged));
    assert!(guest(&mut c, "s1").await.detaching);
    let again = c.run(Action::Attach(shared("s1", 1))).await.unwrap_err();
    assert!(again.to_string().contains("is being detached"), "{again}");
    let ended = |number| Change::Detach {
        expect: Epoch(number),
        clean: true,
        milestone: Milestone(0),
    };
    let other = c.run(change(1, ended(number + 1), "s1")).await.unwrap_err();
    assert!(matches!(
        other,
        Refused::View {
            refusal: Refusal::NotOwner { .. },
            ..
        }
    ));
    row(c.run(change(1, ended(number), "s1")).await);
    let volume = c.volume("v1").await;
    assert!(!volume.guests.contains_key("s1") && volume.guests.contains_key("s2"));
    assert_eq!(volume.row.owner.as_deref(), Some("k1"));
}

#[tokio::test]
async fn when_its_owner_goes_a_guest_has_it_under_a_new_epoch() {
    let mut c = with_guests().await;
    let number = guest(&mut c, "s1").await.number;
    let early = to(&mut c, "s1", succeed(1)).await;
    let early = c.run(early).await.unwrap_err();
    assert_eq!(early.to_string(), "the volume is attached on node k1");
    // In order: k1's engine says that it ended clean.
    let ended = Change::Detach {
        expect: Epoch(1),
        clean: true,
        milestone: Milestone(0),
    };
    assert_eq!(row(c.run(change(1, ended, "k1")).await).owner, None);
    // Until one of them has it, nobody else gets in between.
    c.run(node("k2", NodeKind::Diskless)).await.unwrap();
    for other in [attach(1, "k2", 1), healing("s1", 1)] {
        let refused = c.run(Action::Attach(other)).await.unwrap_err();
        assert_eq!(refused.to_string(), "the volume is attached on node s1");
    }
    row(c.run(Action::Attach(shared("k2", 1))).await);
    let succeeds = to(&mut c, "s1", succeed(1)).await;
    let served = row(c.run(succeeds.clone()).await);
    assert_eq!(
        (served.owner.as_deref(), served.view.epoch, served.clean_before),
        (Some("s1"), Epoch(2), true)
    );
    assert_eq!(c.run(succeeds).await, Ok(Outcome::Unchanged));
    let volume = c.volume("v1").await;
    let is = volume.attachment.unwrap();
    assert_eq!((is.number, is.shared, is.purpose), (number, true, Purpose::User));
    assert_eq!(volume.guests.keys().collect::<Vec<_>>(), ["k2", "s2"]);
}

#[test]
fn without_the_rule_a_test_fails() {
    assert!(Defect::GuestsOvertaken.fails(when_its_owner_goes_a_guest_has_it_under_a_new_epoch));
}

fn healing(node: &str, epoch: u64) -> Attach {
    Attach {
        transport: "none".into(),
        purpose: Purpose::Healing,
        ..attach(1, node, epoch)
    }
}

#[tokio::test]
async fn a_dead_owner_is_fenced_and_may_come_back_as_a_guest() {
    let mut c = with_guests().await;
    let cut = Action::Detach {
        volume: id(1),
        expect: Epoch(1),
        force: true,
    };
    row(c.run(cut).await);
    let succeeds = to(&mut c, "s2", succeed(1)).await;
    let served = row(c.run(succeeds).await);
    assert_eq!((served.view.epoch, served.clean_before), (Epoch(2), false));
    assert!(c.volume("v1").await.attachment.unwrap().read_only);
    let late = Change::Restart {
        owner: "k1".into(),
        expect: Epoch(1),
    };
    assert!(c.run(change(1, late, "k1")).await.is_err());
    // Its engine may go on until s2's serves.
    let early = c.run(Action::Attach(shared("k1", 2))).await.unwrap_err();
    assert!(early.to_string().contains("is being detached"), "{early}");
    let forget = forget(&mut c, "k1").await;
    assert_eq!(c.run(forget).await, Ok(Outcome::Changed));
    row(c.run(Action::Attach(shared("k1", 2))).await);
    assert!(c.volume("v1").await.guests.contains_key("k1"));
}

/// What whoever serves has confirmed.
async fn forget(c: &mut Catalogue, node: &str) -> Action {
    Action::ChangeGuest {
        volume: id(1),
        node: node.into(),
        number: c.volume("v1").await.cut_off[node].was.number,
        change: GuestChange::Forget,
    }
}

#[tokio::test]
async fn who_is_cut_off_is_listed_until_nothing_of_it_can_be_done() {
    let mut c = with_guests().await;
    let number = guest(&mut c, "s1").await.number;
    let before = c.desired("k1").await;
    let cut = to(&mut c, "s1", GuestChange::Detach { force: true }).await;
    let since = row(c.run(cut.clone()).await).revision;
    assert!(c.desired("k1").await > before, "its engine has to hear of it");
    assert_eq!(c.run(cut).await, Ok(Outcome::Unchanged));
    // Nor does an engine that was killed with requests under way end it at once.
    let other = guest(&mut c, "s2").await.number;
    let ended = Change::Detach {
        expect: Epoch(other),
        clean: false,
        milestone: Milestone(0),
    };
    row(c.run(change(1, ended, "s2")).await);
    let volume = c.volume("v1").await;
    assert!(volume.guests.is_empty());
    let listed: Vec<_> = volume
        .cut_off
        .iter()
        .map(|(node, cut)| (node.as_str(), cut.since))
        .collect();
    assert_eq!((listed[0], listed[1].0), (("s1", since), "s2"));
    let early = c.run(Action::Attach(shared("s1", 1))).await.unwrap_err();
    assert!(early.to_string().contains("is being detached"), "{early}");
    let over = forget(&mut c, "s1").await;
    assert_eq!(c.run(over.clone()).await, Ok(Outcome::Changed));
    assert_eq!(c.run(over.clone()).await, Ok(Outcome::Unchanged));
    row(c.run(Action::Attach(shared("s1", 1))).await);
    assert_ne!(guest(&mut c, "s1").await.number, number);
    assert_eq!(c.run(over).await, Ok(Outcome::Unchanged), "that was another one");
    assert!(guest(&mut c, "s1").await.shared);
    // Who takes the volume for himself fences whoever did their I/O, his own too.
    let alone = Attach {
        force: true,
        ..attach(1, "s2", 1)
    };
    row(c.run(Action::Attach(alone)).await);
    let volume = c.volume("v1").await;
    assert!(volume.guests.is_empty());
    assert_eq!(volume.cut_off.keys().collect::<Vec<_>>(), ["k1", "s1"]);
}

#[tokio::test]
async fn a_detach_is_not_lost_when_the_guest_takes_over_meanwhile() {
    for force in [false, true] {
        let mut c = with_guests().await;
        let ask = to(&mut c, "s1", GuestChange::Detach { force }).await;
        let ended = Change::Detach {
            expect: Epoch(1),
            clean: true,
            milestone: Milestone(0),
        };
        row(c.run(change(1, ended, "k1")).await);
        let succeeds = to(&mut c, "s1", succeed(1)).await;
        row(c.run(succeeds).await);
        row(c.run(ask).await);
        let volume = c.volume("v1").await;
        if force {
            assert_eq!(volume.row.owner, None);
            assert!(volume.cut_off.contains_key("s1"));
        } else {
            assert_eq!(volume.row.owner.as_deref(), Some("s1"));
            assert!(volume.attachment.unwrap().detaching);
        }
    }
}

#[tokio::test]
async fn whoever_takes_it_for_himself_ends_the_others() {
    let mut c = with_guests().await;
    let alone = Attach {
        force: true,
        ..attach(1, "s1", 1)
    };
    let served = row(c.run(Action::Attach(alone)).await);
    assert_eq!(
        (served.owner.as_deref(), served.view.epoch),
        (Some("s1"), Epoch(2))
    );
    let volume = c.volume("v1").await;
    assert!(volume.guests.is_empty() && !volume.attachment.unwrap().shared);
    assert_eq!(
        volume.cut_off.keys().collect::<Vec<_>>(),
        ["k1", "s2"],
        "until the new engine has begun"
    );
}

#[tokio::test]
async fn neither_node_nor_volume_goes_while_it_is_used() {
    let mut c = with_guests().await;
    let k2 = || Action::DeleteNode {
        name: "k2".into(),
        expect: None,
        force: true,
    };
    c.run(node("k2", NodeKind::Diskless)).await.unwrap();
    row(c.run(Action::Attach(shared("k2", 1))).await);
    let refused = c.run(k2()).await.unwrap_err();
    assert!(
        refused.to_string().contains("volume v1 is attached there"),
        "{refused}"
    );
    // Emptying a node is about its replicas: who uses volumes there goes on.
    let drain = Action::EmptyNode {
        name: "s1".into(),
        leaving: Some(Leaving::Drain),
    };
    c.run(drain).await.unwrap();
    assert!(!guest(&mut c, "s1").await.detaching);
    let cut = Action::Detach {
        volume: id(1),
        expect: Epoch(1),
        force: true,
    };
    row(c.run(cut).await);
    let delete = |force| Action::DeleteVolume {
        name: "v1".into(),
        expect: None,
        gone: false,
        force,
    };
    let refused = c.run(delete(None)).await.unwrap_err();
    assert!(
        refused.to_string().contains("it is attached on node k2"),
        "{refused}"
    );
    let forced = ForcedDelete {
        expect: Epoch(1),
        allocated: Vec::new(),
    };
    c.run(delete(Some(forced))).await.unwrap();
    assert!(
        load::volumes_which(&mut c.conn, load::Which::Shared)
            .await
            .unwrap()
            .is_empty()
    );
    let left: i64 = sqlx::query_scalar("SELECT COUNT(*) FROM guests")
        .fetch_one(&mut c.conn)
        .await
        .unwrap();
    assert_eq!(left, 0);
    assert_eq!(c.run(k2()).await, Ok(Outcome::Changed));
}
