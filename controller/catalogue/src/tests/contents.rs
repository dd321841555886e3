//! Whether a volume is blank, so that a file system may be made on it; its properties and limits.

use stor_replication::ids::{Milestone, SnapshotId};

use super::*;

fn formats(n: u128, node: &str, epoch: u64) -> Attach {
    Attach {
        formats: true,
        ..attach(n, node, epoch)
    }
}

fn used(n: u128, node: &str, epoch: u64) -> Action {
    Action::UseVolume {
        volume: id(n),
        expect: Epoch(epoch),
        caller: node.into(),
    }
}

fn detach(n: u128, node: &str, epoch: u64) -> Action {
    let clean = Change::Detach {
        expect: Epoch(epoch),
        clean: true,
        milestone: Milestone(0),
    };
    change(n, clean, node)
}

#[tokio::test]
async fn a_volume_is_blank_until_somebody_may_have_written_to_it() {
    let mut c = with_volume().await;
    assert!(c.volume("v1").await.blank, "a new one");
    row(c.run(Action::Attach(formats(1, "k1", 0))).await);
    assert!(
        c.volume("v1").await.blank,
        "whoever has it says so before he uses it"
    );
    row(c.run(detach(1, "k1", 1)).await);
    let looks = Attach {
        read_only: true,
        ..attach(1, "k1", 1)
    };
    row(c.run(Action::Attach(looks)).await);
    assert!(c.volume("v1").await.blank, "nobody writes");
    row(c.run(detach(1, "k1", 2)).await);
    row(c.run(Action::Attach(formats(1, "k1", 2))).await);

    assert!(
        c.run(used(1, "k1", 2)).await.is_err(),
        "of an engine that is over"
    );
    assert!(c.run(used(1, "s1", 3)).await.is_err(), "of another node");
    let told = c.desired("k1").await;
    assert_eq!(c.run(used(1, "k1", 3)).await, Ok(Outcome::Changed));
    assert!(!c.volume("v1").await.blank);
    assert!(c.desired("k1").await > told, "its node is told");
    assert_eq!(c.run(used(1, "k1", 3)).await, Ok(Outcome::Unchanged));
    row(c.run(detach(1, "k1", 3)).await);
    row(c.run(Action::Attach(formats(1, "k1", 3))).await);
    assert!(!c.volume("v1").await.blank, "for good");
}

#[tokio::test]
async fn who_does_not_say_that_he_makes_a_file_system_uses_it() {
    let mut c = with_volume().await;
    row(c.run(Action::Attach(attach(1, "k1", 0))).await);
    assert!(!c.volume("v1").await.blank);

    c.run(Action::CreateVolume(volume(2))).await.unwrap();
    c.run(observed("s1", 2, 0)).await.unwrap();
    c.run(observed("s2", 2, 1)).await.unwrap();
    row(c.run(Action::Attach(formats(2, "k1", 0))).await);
    // Somebody else asks for what is there already, and gets a device to write to.
    assert_eq!(
        c.run(Action::Attach(attach(2, "k1", 1))).await,
        Ok(Outcome::Changed)
    );
    assert!(!c.volume("v2").await.blank);
    assert_eq!(
        c.run(Action::Attach(attach(2, "k1", 1))).await,
        Ok(Outcome::Unchanged)
    );
}

async fn snapshot_of_a_blank(c: &mut Catalogue, then_used: bool) -> SnapshotId {
    row(c.run(Action::Attach(formats(1, "k1", 0))).await);
    let snapshot = SnapshotId(Uuid::from_u128(77));
    let wanted = NewSnapshot {
        id: snapshot,
        volume: "v1".into(),
        name: "a".into(),
    };
    let ask = Action::CreateSnapshots {
        batch: Uuid::from_u128(7),
        snapshots: vec![wanted],
    };
    c.run(ask).await.unwrap();
    if then_used {
        c.run(used(1, "k1", 1)).await.unwrap();
    }
    let taken = Change::SnapshotReady {
        expect: View {
            epoch: Epoch(1),
            config: ConfigSeq(0),
        },
        snapshot,
        members: vec![ReplicaId(0), ReplicaId(1)],
        copying: Vec::new(),
    };
    row(c.run(change(1, taken, "k1")).await);
    snapshot
}

fn restore(snapshot: SnapshotId) -> Action {
    let mut new = volume(2);
    new.placements.truncate(1);
    Action::RestoreSnapshot(Restore {
        new,
        snapshot,
        copies: vec![Some(ReplicaId(0))],
        replaces: Vec::new(),
        transfer: false,
    })
}

#[tokio::test]
async fn what_is_made_of_a_blank_snapshot_is_blank() {
    for (then_used, blank) in [(false, true), (true, false)] {
        let mut c = with_volume().await;
        let snapshot = snapshot_of_a_blank(&mut c, then_used).await;
        c.run(used(1, "k1", 1)).await.unwrap();
        c.run(restore(snapshot)).await.unwrap();
        assert_eq!(
            c.volume("v2").await.blank,
            blank,
            "used before it was taken: {then_used}"
        );
    }
}

#[tokio::test]
async fn nothing_is_blank_after_a_restore_of_the_catalogue() {
    let mut c = with_volume().await;
    let snapshot = snapshot_of_a_blank(&mut c, false).await;
    let new = NewHistory {
        id: Uuid::from_u128(9),
        backup_index: 1,
        backup_at: "2026-01-01T00:00:00Z".into(),
        authority: String::new(),
    };
    c.run(Action::BeginHistory(new)).await.unwrap();
    assert!(!c.volume("v1").await.blank);
    c.run(restore(snapshot)).await.unwrap();
    assert!(!c.volume("v2").await.blank);
}

#[tokio::test]
async fn properties_and_limits_are_kept() {
    let mut c = with_volume().await;
    let describe = |pairs: &[(&str, &str)]| Action::DescribeVolume {
        name: "v1".into(),
        expect: None,
        properties: pairs.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect(),
    };
    assert_eq!(
        c.run(describe(&[("a", "1"), ("b", "2")])).await,
        Ok(Outcome::Changed)
    );
    assert_eq!(c.run(describe(&[("a", "1")])).await, Ok(Outcome::Unchanged));
    assert_eq!(c.run(describe(&[("a", "")])).await, Ok(Outcome::Changed));
    assert_eq!(
        c.volume("v1").await.properties,
        BTreeMap::from([("b".into(), "2".into())])
    );
    let many: Vec<(String, String)> = (0..65).map(|n| (format!("k{n}"), "v".into())).collect();
    let many: Vec<(&str, &str)> = many.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
    assert!(c.run(describe(&many)).await.is_err(), "more than there may be");

    row(c.run(Action::Attach(attach(1, "k1", 0))).await);
    let told = c.desired("k1").await;
    let limits = Limits {
        requests: Some(500),
        bytes: None,
    };
    let limit = Action::LimitVolume {
        name: "v1".into(),
        expect: None,
        limits,
    };
    assert_eq!(c.run(limit.clone()).await, Ok(Outcome::Changed));
    assert_eq!(c.run(limit).await, Ok(Outcome::Unchanged));
    assert_eq!(c.volume("v1").await.limits, limits);
    assert!(c.desired("k1").await > told, "its engine is told");
}
