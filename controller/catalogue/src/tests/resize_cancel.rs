//! Resizes that are cancelled while they are pending.

use super::fixture::{GIB, id, with_volume};
use super::*;
use crate::feature_version::DIFFERENCES_KEPT;

fn resize(gib: u64) -> Action {
    Action::ResizeVolume {
        name: "v1".into(),
        expect: None,
        size: gib * GIB,
        pools: Vec::new(),
    }
}

fn grown(gib: u64) -> Action {
    Action::GrowVolume {
        volume: id(1),
        size: gib * GIB,
        expect: None,
    }
}

fn cancel() -> Action {
    Action::CancelResize {
        name: "v1".into(),
        expect: None,
    }
}

#[tokio::test]
async fn a_cancelled_resize_is_not_completed_by_a_late_command() {
    let mut c = with_volume().await;
    assert_eq!(c.run(cancel()).await, Ok(Outcome::Unchanged));
    c.run(resize(40)).await.unwrap();
    assert_eq!(c.run(cancel()).await, Ok(Outcome::Changed));
    assert_eq!(c.desired("s1").await, c.index);
    assert_eq!(c.run(grown(40)).await, Ok(Outcome::Unchanged));
    let volume = c.volume("v1").await;
    assert_eq!((volume.row.size, volume.grow_to), (10 * GIB, None));
    assert_eq!(load::pools(&mut c.conn).await.unwrap()[0].promised, 10 * GIB);
}

#[tokio::test]
async fn a_smaller_target_needs_a_cancellation_first() {
    let mut c = with_volume().await;
    c.run(resize(40)).await.unwrap();
    assert!(c.run(resize(10)).await.is_err());
    assert!(c.run(resize(20)).await.is_err());
    c.run(cancel()).await.unwrap();
    assert_eq!(c.run(resize(20)).await, Ok(Outcome::Changed));
    assert_eq!(c.run(grown(40)).await, Ok(Outcome::Unchanged));
    c.run(grown(20)).await.unwrap();
    let volume = c.volume("v1").await;
    assert_eq!((volume.row.size, volume.grow_to), (20 * GIB, None));
    assert_eq!(load::cancelled_sizes(&mut c.conn).await.unwrap()["v1"], 40 * GIB);
}

#[tokio::test]
async fn nothing_is_cancelled_until_every_controller_is_upgraded() {
    let mut c = with_volume().await;
    c.run(Action::InitCluster { id: Uuid::nil() }).await.unwrap();
    c.run(Action::RaiseLevel { to: DIFFERENCES_KEPT }).await.unwrap();
    c.run(resize(40)).await.unwrap();
    assert!(c.run(resize(20)).await.is_err());
    assert!(c.run(cancel()).await.is_err());
}
