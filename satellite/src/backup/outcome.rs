//! The end of a backup job or a fill, and its report to the leader.

use std::time::Duration;

use stor_backup::ErrorKind;
use stor_backup::job::{Findings, Summary};
use stor_proto::satellite::{BackupJobState, BackupJobStatus};

/// A job fails after this time without progress.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_mins(10);
/// A job says that it waits after this time without progress.
pub(crate) const EXPLAIN_AFTER: Duration = Duration::from_secs(30);

/// How a job ended.
pub(crate) type Outcome = Result<Box<Summary>, JobError>;

/// The reason why a job or one of its attempts failed.
#[derive(Clone, Debug)]
pub(crate) struct JobError {
    pub(crate) message: String,
    /// The cause is on this node, so another node may succeed.
    pub(crate) is_local: bool,
    /// The remote is unavailable.
    pub(crate) is_temporary: bool,
    /// The remote has no space left.
    pub(crate) is_remote_full: bool,
    /// An object in the remote is missing or corrupt.
    pub(crate) found_damage: bool,
    /// What that damage means for all backups of the volume.
    pub(crate) findings: Findings,
}

impl JobError {
    pub(crate) fn local(message: impl std::fmt::Display) -> Self {
        Self {
            message: message.to_string(),
            is_local: true,
            is_temporary: false,
            is_remote_full: false,
            found_damage: false,
            findings: Findings::default(),
        }
    }
}

impl From<String> for JobError {
    fn from(message: String) -> Self {
        Self::local(message)
    }
}

impl From<stor_backup::Error> for JobError {
    fn from(error: stor_backup::Error) -> Self {
        Self {
            message: match error.remedy() {
                "" => error.to_string(),
                remedy => format!("{error}; {remedy}"),
            },
            // A directory may be unmounted on this node only.
            is_local: matches!(error.kind(), ErrorKind::Local | ErrorKind::NoRepository),
            is_temporary: error.kind() == ErrorKind::Unavailable,
            is_remote_full: error.kind() == ErrorKind::Full,
            found_damage: error.kind() == ErrorKind::Damaged,
            findings: Findings::default(),
        }
    }
}

/// Puts the end of a job into its status.
pub(crate) fn report(outcome: &Outcome, status: &mut BackupJobStatus) {
    match outcome {
        Ok(summary) => {
            status.set_state(BackupJobState::Done);
            status.summary = serde_json::to_vec(summary).unwrap_or_default();
        }
        Err(error) => {
            status.set_state(if error.is_local {
                BackupJobState::FailedLocally
            } else {
                BackupJobState::Failed
            });
            status.error.clone_from(&error.message);
            status.is_temporary = error.is_temporary;
            let summary = Summary {
                found_damage: error.found_damage,
                is_remote_full: error.is_remote_full,
                findings: error.findings.clone(),
                ..Summary::default()
            };
            status.summary = serde_json::to_vec(&summary).unwrap_or_default();
        }
    }
}
