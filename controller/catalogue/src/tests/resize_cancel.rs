//! Tests of cancelling a pending resize.

use super::fixture::{GIB, id, with_volume};
use super::*;
use crate::volume::{CancelResize, GrowVolume, ResizeVolume};

fn resize(gib: u64) -> Action {
    Action::ResizeVolume(ResizeVolume {
        name: "v1".into(),
        expect: None,
        size: gib * GIB,
        pools: Vec::new(),
    })
}

fn grown(gib: u64) -> Action {
    Action::GrowVolume(GrowVolume {
        volume: id(1),
        size: gib * GIB,
        expect: None,
    })
}

fn cancel() -> Action {
    Action::CancelResize(CancelResize {
        name: "v1".into(),
        expect: None,
    })
}

#[tokio::test]
async fn late_grow_command_does_not_complete_cancelled_resize() {
    let mut c = with_volume().await;
    assert_eq!(c.run(cancel()).await, Ok(Outcome::Unchanged));
    c.run(resize(40)).await.unwrap();
    assert_eq!(c.run(cancel()).await, Ok(Outcome::Changed));
    assert_eq!(c.desired("s1").await, c.index);
    assert_eq!(c.run(grown(40)).await, Ok(Outcome::Unchanged));
    let volume = c.volume("v1").await;
    assert_eq!((volume.row.size, volume.grow_to), (10 * GIB, None));
    assert_eq!(pool::pools(&mut c.conn).await.unwrap()[0].provisioned, 10 * GIB);
}

#[tokio::test]
async fn smaller_resize_target_requires_cancelling_first() {
    let mut c = with_volume().await;
    c.run(resize(40)).await.unwrap();
    std::assert_matches!(
        c.run(resize(10)).await,
        Err(Rejected::View {
            rejection: Rejection::CannotShrink { .. },
            ..
        })
    );
    std::assert_matches!(
        c.run(resize(20)).await,
        Err(Rejected::View {
            rejection: Rejection::CannotShrink { .. },
            ..
        })
    );
    c.run(cancel()).await.unwrap();
    assert_eq!(c.run(resize(20)).await, Ok(Outcome::Changed));
    assert_eq!(c.run(grown(40)).await, Ok(Outcome::Unchanged));
    c.run(grown(20)).await.unwrap();
    let volume = c.volume("v1").await;
    assert_eq!((volume.row.size, volume.grow_to), (20 * GIB, None));
    assert_eq!(
        volume::cancelled_sizes(&mut c.conn).await.unwrap()["v1"],
        40 * GIB
    );
}
