//! Drain and rebuild: proposes the steps of the evacuation plan, a limited number at a time.

use stor_catalogue::Action;
use stor_catalogue::pool::{PoolCondition, PoolFailure};
use stor_decisions::observed::Observations;
use stor_decisions::observed::failures::has_failed;
use stor_decisions::placement::evacuation::{EvacuationAction, Step};

/// Maximum number of replicas that are replaced at the same time. Each replacement is a full copy.
const MAX_CONCURRENT_REBUILDS: usize = 16;

/// The commands for the steps that may start now. At most [`MAX_CONCURRENT_REBUILDS`] replacements run at a
/// time.
pub(super) fn actions(steps: Vec<Step>) -> Vec<Action> {
    let in_progress = steps
        .iter()
        .filter(|step| matches!(step.action, EvacuationAction::InProgress(_)))
        .count();
    let mut left = MAX_CONCURRENT_REBUILDS.saturating_sub(in_progress);
    let due = |step: Step| match step.action {
        EvacuationAction::Abandon(action)
        | EvacuationAction::Redirect(action)
        | EvacuationAction::GiveWay(action) => Some(*action),
        EvacuationAction::Replace(action, ..) if left > 0 => {
            left -= 1;
            Some(*action)
        }
        EvacuationAction::Replace(..)
        | EvacuationAction::InProgress(_)
        | EvacuationAction::Follows(_)
        | EvacuationAction::PendingRemoval
        | EvacuationAction::Kept(_)
        | EvacuationAction::Blocked(_) => None,
    };
    steps.into_iter().filter_map(due).collect()
}

/// Records when pools fail and recover, so that the delay before a rebuild survives a change of leader.
pub(super) fn record_failures(pools: &[PoolCondition], observed: &Observations) -> Vec<Action> {
    let changed = |pool: &PoolCondition| {
        let failed = has_failed(observed.node(&pool.node)?.pools.get(&pool.name)?);
        (pool.ready && failed != pool.failed_since.is_some()).then(|| {
            Action::PoolFailure(PoolFailure {
                name: pool.name.clone(),
                node: pool.node.clone(),
                failed,
            })
        })
    };
    pools.iter().filter_map(changed).collect()
}
