//! Mapping of Stor API errors to the gRPC status codes that Kubernetes acts on.
//!
//! Kubernetes treats most codes as "nothing was done and nothing will be" and forgets the request. Only
//! `ABORTED`, `DEADLINE_EXCEEDED`, `UNAVAILABLE` and `CANCELLED` mean that the operation may still take
//! effect. One of these is returned whenever the outcome is uncertain; otherwise a volume could be leaked
//! permanently. The reverse matters too: while a refusal has such a code, the sidecar repeats the old request,
//! and the user can neither correct nor delete it.
//!
//! | sidecar | also takes for uncertain | other special codes |
//! |---|---|---|
//! | provisioner | | `RESOURCE_EXHAUSTED` lets the scheduler choose another node |
//! | attacher, snapshotter | `RESOURCE_EXHAUSTED` | |
//! | resizer, for a class | `RESOURCE_EXHAUSTED` | `INVALID_ARGUMENT` marks the change as infeasible |
//! | resizer, for a size | `RESOURCE_EXHAUSTED` | so does `OUT_OF_RANGE`; `FAILED_PRECONDITION` waits until no pod uses the volume |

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

/// Like [`status`], for the request that starts a snapshot or a modification. A refusal has changed nothing, so its
/// code is final unless it is due to a concurrent request.
pub(crate) fn refusal_status(error: &Error) -> Status {
    let mapped = status(error);
    let is_lasting = error
        .problem()
        .is_some_and(|problem| !matches!(problem.code(), "busy" | "changed"));
    match mapped.code() {
        Code::ResourceExhausted | Code::Aborted if is_lasting => {
            Status::failed_precondition(mapped.message())
        }
        _ => mapped,
    }
}

/// Like [`refusal_status`], for an expansion. Stor never needs the pods to stop for one.
pub(crate) fn expansion_status(error: &Error) -> Status {
    let mapped = refusal_status(error);
    match (status(error).code(), mapped.code()) {
        (Code::ResourceExhausted, _) => Status::out_of_range(mapped.message()),
        (_, Code::FailedPrecondition) => Status::internal(mapped.message()),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_is_final_for_its_sidecar() {
        use Code::{Aborted, FailedPrecondition, Internal, OutOfRange, ResourceExhausted};
        for (code, expected) in [
            ("quota", [ResourceExhausted, FailedPrecondition, OutOfRange]),
            (
                "no-placement",
                [ResourceExhausted, FailedPrecondition, OutOfRange],
            ),
            (
                "catalogue-behind",
                [FailedPrecondition, FailedPrecondition, Internal],
            ),
            ("state", [Aborted, FailedPrecondition, Internal]),
            ("busy", [Aborted; 3]),
        ] {
            let problem = Box::new(Problem {
                kind: format!("urn:stor:problem:{code}"),
                status: 409,
                title: "refused".to_owned(),
                detail: String::new(),
                remedy: String::new(),
                placement: Vec::new(),
            });
            let error = match code {
                "no-placement" => Error::Invalid(problem),
                _ => Error::Conflict(problem),
            };
            let mapped = [status, refusal_status, expansion_status].map(|convert| convert(&error));
            assert!(mapped.iter().all(|one| one.message() == "refused"));
            assert_eq!(mapped.map(|one| one.code()), expected, "{code}");
        }
    }
}
