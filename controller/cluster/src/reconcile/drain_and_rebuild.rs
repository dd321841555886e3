//! Drain and rebuild: proposes the steps of the evacuation plan, a limited number at a time.

use stor_catalogue::Action;

use crate::placement::evacuation::{Fate, Step};

/// Replicas that are replaced at the same time: each is a full copy.
const AT_ONCE: usize = 16;

/// The commands for some of the steps: never more than [`AT_ONCE`] copies at a time.
pub(super) fn actions(steps: Vec<Step>) -> Vec<Action> {
    let under_way = steps
        .iter()
        .filter(|step| matches!(step.fate, Fate::UnderWay(_)))
        .count();
    let mut left = AT_ONCE.saturating_sub(under_way);
    let due = |step: Step| match step.fate {
        Fate::GiveUp(action) => Some(*action),
        Fate::Replace(action, ..) if left > 0 => {
            left -= 1;
            Some(*action)
        }
        Fate::Replace(..) | Fate::UnderWay(_) | Fate::Leaving | Fate::Kept(_) | Fate::Stuck(_) => None,
    };
    steps.into_iter().filter_map(due).collect()
}
