//! Tests of the commands of an engine rollout.

use super::fixture::attached;
use super::*;
use crate::engine_rollout::{
    AbortEngineUpgrade, AdvanceEngineRollout, ChangeEnd, ChangeState, NewRollout, RolloutPhase,
    RolloutSettings, RolloutStep, changes, changing_on, rollout,
};
use crate::volume::changes;

fn new(scope: &str) -> NewRollout {
    NewRollout {
        settings: RolloutSettings {
            scope: scope.into(),
            canaries: 1,
            ..RolloutSettings::default()
        },
        engines: ["k1", "s1", "s2"].map(|node| (id(1), node.to_owned())).into(),
    }
}

async fn advance(c: &mut Catalogue, step: RolloutStep) -> Action {
    let expect = rollout(&mut c.conn).await.unwrap().unwrap().revision;
    let action = Action::AdvanceEngineRollout(AdvanceEngineRollout { expect, step });
    assert_eq!(c.run(action.clone()).await, Ok(Outcome::Changed));
    action
}

#[tokio::test]
async fn repeated_request_joins_the_rollout_and_another_is_rejected() {
    let mut c = attached().await;
    assert_eq!(c.run(Action::UpgradeEngines(new(""))).await, Ok(Outcome::Created));
    assert_eq!(
        c.run(Action::UpgradeEngines(new(""))).await,
        Ok(Outcome::Unchanged)
    );
    std::assert_matches!(
        c.run(Action::UpgradeEngines(new("on k1"))).await,
        Err(Rejected::State { .. })
    );
    std::assert_matches!(
        c.run(Action::RollBackEngines(new(""))).await,
        Err(Rejected::State { .. })
    );
    let finish = advance(&mut c, RolloutStep::Finish).await;
    std::assert_matches!(c.run(finish).await, Err(Rejected::State { .. }));
    assert_eq!(
        c.run(Action::RollBackEngines(new(""))).await,
        Ok(Outcome::Created)
    );
}

#[tokio::test]
async fn abort_rolls_back_every_started_change_and_no_other() {
    let mut c = attached().await;
    c.run(Action::UpgradeEngines(new(""))).await.unwrap();
    let position = changes::position(&mut c.conn).await.unwrap();
    let start = advance(&mut c, RolloutStep::Start(vec![0, 1])).await;
    let changing = changing_on(&mut c.conn, "k1").await.unwrap();
    assert_eq!(changing, [(id(1).to_string(), c.index)]);
    assert_eq!(c.desired("k1").await, c.index);
    let (logged, _) = changes::since(&mut c.conn, position).await.unwrap().unwrap();
    assert!(logged.contains(&id(1)));
    std::assert_matches!(c.run(start).await, Err(Rejected::Revision { .. }));
    advance(&mut c, RolloutStep::Record(vec![(0, ChangeEnd::Done(2))])).await;
    let abort = Action::AbortEngineUpgrade(AbortEngineUpgrade {
        expect: None,
        reason: "bad\u{1b}".into(),
    });
    assert_eq!(c.run(abort.clone()).await, Ok(Outcome::Changed));
    assert_eq!(c.desired("s1").await, c.index);
    assert_eq!(c.run(abort).await, Ok(Outcome::Unchanged));
    let aborted = rollout(&mut c.conn).await.unwrap().unwrap();
    assert!(aborted.phase == RolloutPhase::RollingBack && !aborted.reason.contains('\u{1b}'));
    let left = changes(&mut c.conn).await.unwrap();
    let left: Vec<_> = left.iter().map(|one| (one.node.as_str(), one.state)).collect();
    assert_eq!(left, [("k1", ChangeState::Pending), ("s1", ChangeState::Pending)]);
    std::assert_matches!(
        c.run(Action::UpgradeEngines(new(""))).await,
        Err(Rejected::State { .. })
    );
}
