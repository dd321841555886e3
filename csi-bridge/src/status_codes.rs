//! What the controllers refuse, in the codes that Kubernetes goes by.
//!
//! Kubernetes takes most codes for "nothing was done and nothing will be" and forgets what it asked for; only `ABORTED`,
//! `DEADLINE_EXCEEDED`, `UNAVAILABLE` and `CANCELLED` say that something may still come of it. Where that is not sure, one of
//! these is answered: a volume that nobody knows of would stay for ever.

use stor_api::client::Error;
use stor_api::problem::Problem;
use tonic::{Code, Status};

/// The answer to a call whose request was refused.
pub(crate) fn status(error: &Error) -> Status {
    let code = match error {
        Error::NotFound { .. } => Code::NotFound,
        Error::Conflict(problem) => conflict(problem.code()),
        Error::Invalid(problem) => match problem.code() {
            // Another place may do, or another time.
            "no-placement" => Code::ResourceExhausted,
            "smaller" => Code::OutOfRange,
            _ => Code::InvalidArgument,
        },
        Error::Unauthorized(problem) if problem.status == 401 => Code::Unauthenticated,
        Error::Unauthorized(_) => Code::PermissionDenied,
        Error::TimedOut { .. } => Code::DeadlineExceeded,
        // The change may have been made all the same.
        Error::Failed(_) | Error::Unreachable { .. } | Error::Answer { .. } | Error::Endless { .. } => {
            Code::Unavailable
        }
    };
    let words = error.problem().map_or_else(|| error.to_string(), words);
    Status::new(code, words)
}

/// The answer to a growth that was refused. Kubernetes takes `FAILED_PRECONDITION` for "not while a pod uses it", and does not ask
/// again before the last one ends; nothing here needs that.
pub(crate) fn not_grown(error: &Error) -> Status {
    let answer = status(error);
    match answer.code() {
        Code::FailedPrecondition => Status::aborted(answer.message()),
        _ => answer,
    }
}

fn conflict(code: &str) -> Code {
    match code {
        "exists" => Code::AlreadyExists,
        "quota" => Code::ResourceExhausted,
        "in-use" | "attached" | "catalogue-behind" | "too-few-in-sync" | "too-many" => {
            Code::FailedPrecondition
        }
        // Somebody else was faster, or an earlier wish is still under way.
        _ => Code::Aborted,
    }
}

/// All that people need to know, on one line.
fn words(problem: &Problem) -> String {
    let mut text = problem.title.clone();
    for (mark, more) in [(": ", &problem.detail), ("; ", &problem.remedy)] {
        if !more.is_empty() {
            text.push_str(mark);
            text.push_str(more.trim_end_matches('.'));
        }
    }
    text
}

/// What is not there any more was taken away.
pub(crate) fn gone(done: Result<(), Error>) -> Result<(), Status> {
    match done {
        Ok(()) | Err(Error::NotFound { .. }) => Ok(()),
        Err(error) => Err(status(&error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_in_use_goes_on_growing_when_its_volume_is_not_in_doubt_any_more() {
        let refused = |code: &str| {
            Error::Conflict(Box::new(Problem {
                kind: format!("urn:stor:problem:{code}"),
                status: 409,
                title: "volume a is locked".to_owned(),
                detail: String::new(),
                remedy: String::new(),
                placement: Vec::new(),
            }))
        };
        let behind = refused("catalogue-behind");
        assert_eq!(status(&behind).code(), Code::FailedPrecondition);
        let answer = not_grown(&behind);
        assert_eq!(
            (answer.code(), answer.message()),
            (Code::Aborted, "volume a is locked")
        );
        assert_eq!(not_grown(&refused("quota")).code(), Code::ResourceExhausted);
    }
}
