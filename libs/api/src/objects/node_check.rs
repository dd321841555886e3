//! API objects for the checks of a node: its prerequisites, and whether it can be stopped.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The result of a check, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum CheckResult {
    /// The prerequisite is met.
    Passed,
    /// The node works, but something optional is missing or could not be tested.
    Warning,
    /// The node was not checked, because its satellite is too old.
    TooOld,
    /// The node was not checked, because its satellite is not connected.
    Offline,
    /// The node lacks something that it needs.
    Failed,
}

/// The result of testing one prerequisite of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeFinding {
    /// What was tested: `satellite`, `transport`, `lvm`, `clock`, `firewalld`, `selinux` or `data-path`.
    pub check: String,
    /// The transport, program, kernel module or storage node that was tested. Empty if there is none.
    pub subject: String,
    /// The result.
    pub result: CheckResult,
    /// What was found, in one sentence.
    pub message: String,
    /// Recommended action. Empty if the test passed.
    pub remedy: String,
}

impl NodeFinding {
    /// Creates the finding of a test that passed.
    pub fn passed(check: &str, subject: &str, message: impl Into<String>) -> Self {
        Self::new(check, subject, CheckResult::Passed, message, "")
    }

    /// Creates a finding with a remedy.
    pub fn new(
        check: &str,
        subject: &str,
        result: CheckResult,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self {
            check: check.to_owned(),
            subject: subject.to_owned(),
            result,
            message: message.into(),
            remedy: remedy.into(),
        }
    }
}

/// The result of checking a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeCheck {
    /// Node name.
    pub node: String,
    /// The worst result of the findings.
    pub result: CheckResult,
    /// One finding for each test.
    pub findings: Vec<NodeFinding>,
}

impl NodeCheck {
    /// Summarizes the findings of a node. A node without findings has not passed.
    pub fn new(node: &str, findings: Vec<NodeFinding>) -> Self {
        let worst = findings.iter().map(|finding| finding.result).max();
        Self {
            node: node.to_owned(),
            result: worst.unwrap_or(CheckResult::Failed),
            findings,
        }
    }
}

/// Whether a machine can be stopped now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StopCheck {
    /// The node or controller on the machine.
    pub name: String,
    /// Whether there is no obstacle.
    pub ok: bool,
    /// What would stop with the machine.
    pub obstacles: Vec<StopObstacle>,
}

impl StopCheck {
    /// Creates the result from its obstacles.
    pub fn new(name: String, obstacles: Vec<StopObstacle>) -> Self {
        Self {
            name,
            ok: obstacles.is_empty(),
            obstacles,
        }
    }
}

/// A reason not to stop a machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StopObstacle {
    /// The affected object, such as `volume/db1`.
    pub object: String,
    /// What would happen.
    pub message: String,
    /// What removes the obstacle.
    pub remedy: String,
}

impl StopObstacle {
    /// Creates an obstacle.
    pub fn new(object: String, message: String, remedy: String) -> Self {
        Self {
            object,
            message,
            remedy,
        }
    }
}
