//! Mapping of Stor API errors to the gRPC status codes that Kubernetes acts on.
//!
//! Kubernetes treats most codes as "nothing was done and nothing will be" and forgets the request. Only
//! `ABORTED`, `DEADLINE_EXCEEDED`, `UNAVAILABLE` and `CANCELLED` mean that the operation may still take
//! effect. One of these is returned whenever the outcome is uncertain; otherwise a volume could be leaked
//! permanently.

use stor_api::client::Error;
use stor_api::problem::Problem;
use tonic::{Code, Status};

/// Converts an API error to the status of the CSI call.
pub(crate) fn status(error: &Error) -> Status {
    let code = match error {
        Error::NotFound { .. } => Code::NotFound,
        Error::Conflict(problem) => conflict(problem.code()),
        Error::Invalid(problem) => match problem.code() {
            // The request may succeed in another location or at a later time.
            "no-placement" => Code::ResourceExhausted,
            "smaller" => Code::OutOfRange,
            _ => Code::InvalidArgument,
        },
        Error::Unauthorized(problem) if problem.status == 401 => Code::Unauthenticated,
        Error::Unauthorized(_) => Code::PermissionDenied,
        Error::TimedOut { .. } => Code::DeadlineExceeded,
        // The change may have been applied despite the error.
        Error::Failed(_) | Error::Unreachable { .. } | Error::Answer { .. } | Error::Endless { .. } => {
            Code::Unavailable
        }
    };
    let message = error.problem().map_or_else(|| error.to_string(), problem_message);
    Status::new(code, message)
}

/// Converts the error of a rejected expansion. Kubernetes treats `FAILED_PRECONDITION` as "not possible while
/// a pod uses the volume" and does not retry until the last pod has stopped. Stor never requires that, so the
/// code becomes `ABORTED`.
pub(crate) fn expansion_status(error: &Error) -> Status {
    let mapped = status(error);
    match mapped.code() {
        Code::FailedPrecondition => Status::aborted(mapped.message()),
        _ => mapped,
    }
}

fn conflict(code: &str) -> Code {
    match code {
        "exists" => Code::AlreadyExists,
        "quota" => Code::ResourceExhausted,
        "in-use" | "protected" | "attached" | "catalogue-behind" | "too-few-in-sync" | "too-many" => {
            Code::FailedPrecondition
        }
        // A concurrent request won, or an earlier request is still in progress.
        _ => Code::Aborted,
    }
}

/// Formats the title, detail and remedy of a problem as one line.
fn problem_message(problem: &Problem) -> String {
    let mut text = problem.title.clone();
    for (mark, more) in [(": ", &problem.detail), ("; ", &problem.remedy)] {
        if !more.is_empty() {
            text.push_str(mark);
            text.push_str(more.trim_end_matches('.'));
        }
    }
    text
}

/// Converts the result of a deletion, treating "not found" as success.
pub(crate) fn ignore_not_found(result: Result<(), Error>) -> Result<(), Status> {
    match result {
        Ok(()) | Err(Error::NotFound { .. }) => Ok(()),
        Err(error) => Err(status(&error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expansion_of_a_locked_volume_fails_with_a_retryable_code() {
        let rejection = |code: &str| {
            Error::Conflict(Box::new(Problem {
                kind: format!("urn:stor:problem:{code}"),
                status: 409,
                title: "volume a is locked".to_owned(),
                detail: String::new(),
                remedy: String::new(),
                placement: Vec::new(),
            }))
        };
        let stale_catalogue = rejection("catalogue-behind");
        assert_eq!(status(&stale_catalogue).code(), Code::FailedPrecondition);
        let mapped = expansion_status(&stale_catalogue);
        assert_eq!(
            (mapped.code(), mapped.message()),
            (Code::Aborted, "volume a is locked")
        );
        assert_eq!(
            expansion_status(&rejection("quota")).code(),
            Code::ResourceExhausted
        );
    }
}
