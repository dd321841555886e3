//! The health check for tasks of the leader that keep failing.

use stor_api::objects::{Check, Severity};

use super::check::check;
use crate::observed::{Observations, TaskFailures};

pub(super) fn checks(observed: &Observations) -> impl Iterator<Item = Check> {
    let failing = observed
        .task_failures
        .iter()
        .filter(|(_, failures)| failures.are_persistent());
    failing.map(|(task, TaskFailures { last_error, .. })| {
        check(
            "LEADER_TASK_FAILING",
            Severity::Warning,
            format!("the leader's task {task} keeps failing: {last_error}"),
            "cluster".to_owned(),
            "read the leader's log; restart that controller so that another one takes over",
        )
    })
}
