//! Request errors as `application/problem+json`, with a title, a detail and a remedy.

use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use stor_api::objects::{PlacementVerdict, Plan};
use stor_api::problem::{CONTENT_TYPE, Problem};
use stor_catalogue::Rejected;
use stor_catalogue::outcome::{Kind, Object};
use stor_cluster::cluster::ClusterError;
use stor_cluster::operations::{Explanation, OperationError};
use stor_replication::volume_row::Rejection;

/// Response extension that marks a request as denied by this controller.
#[derive(Clone, Debug)]
pub(crate) struct Denied {
    /// The authenticated caller, if known.
    pub(crate) actor: Option<String>,
    pub(crate) reason: String,
}

/// Header that marks a response as retryable for the leader proxy. It is never sent to clients.
pub(super) const OUTCOME_HEADER: &str = "x-stor-outcome";

/// The effect of a request that failed because no leader was available.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The request had no effect.
    NotDone,
    /// The request was applied either completely or not at all.
    Unknown,
}

impl Outcome {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::NotDone => "not-done",
            Self::Unknown => "unknown",
        }
    }

    pub(super) fn from_bytes(value: &[u8]) -> Option<Self> {
        [Self::NotDone, Self::Unknown]
            .into_iter()
            .find(|outcome| outcome.as_str().as_bytes() == value)
    }
}

/// The problem code of [`Failure::not_found`].
pub(super) const NOT_FOUND: &str = "not-found";
/// The problem code for a volume that is attached on another node.
const ATTACHED: &str = "attached";
/// Maximum length of a title, in characters. A title may quote long input from the request.
const MAX_TITLE_CHARS: usize = 500;

/// The response of a request that has failed, or that is a dry run.
#[derive(Clone, Debug)]
pub(super) struct Failure {
    problem: Box<Problem>,
    outcome: Option<Outcome>,
    /// The object that was not found. It becomes an extension of the response.
    missing: Option<Object>,
    /// The authenticated caller whose request was denied.
    actor: Option<String>,
    /// The response in place of the problem.
    plan: Option<Box<Plan>>,
}

impl Failure {
    pub(super) fn new(status: StatusCode, code: &str, title: impl Into<String>) -> Self {
        let mut title: String = title.into();
        if let Some((end, _)) = title.char_indices().nth(MAX_TITLE_CHARS) {
            title.truncate(end);
            title.push('…');
        }
        Self {
            problem: Box::new(Problem {
                kind: format!("urn:stor:problem:{code}"),
                status: status.as_u16(),
                title,
                detail: String::new(),
                remedy: String::new(),
                placement: Vec::new(),
            }),
            outcome: None,
            missing: None,
            actor: None,
            plan: None,
        }
    }

    /// Ends a dry run.
    pub(super) fn planned(plan: Plan) -> Self {
        let plan = Some(Box::new(plan));
        Self {
            plan,
            ..Self::new(StatusCode::OK, "planned", "")
        }
    }

    pub(super) fn because(mut self, detail: impl Into<String>) -> Self {
        self.problem.detail = detail.into();
        self
    }

    pub(super) fn remedy(mut self, remedy: impl Into<String>) -> Self {
        self.problem.remedy = remedy.into();
        self
    }

    pub(super) fn placement(mut self, placement: Vec<PlacementVerdict>) -> Self {
        self.problem.placement = placement;
        self
    }

    pub(super) fn code(&self) -> &str {
        self.problem.code()
    }

    fn outcome(mut self, outcome: Outcome) -> Self {
        self.outcome = Some(outcome);
        self
    }

    /// Reports a revision mismatch as a conflict. The status 412 is for the `If-Match` header, and not for a
    /// revision in the body.
    pub(super) fn without_precondition(mut self) -> Self {
        if self.problem.status == StatusCode::PRECONDITION_FAILED.as_u16() {
            self.problem.status = StatusCode::CONFLICT.as_u16();
        }
        self
    }

    /// Names the caller in the audit log entry of a denied request.
    pub(super) fn denied_to(mut self, actor: String) -> Self {
        self.actor = Some(actor);
        self
    }

    pub(super) fn not_found(kind: Kind, name: impl AsRef<str>) -> Self {
        let remedy = match kind {
            Kind::Volume if name.as_ref().contains('/') => {
                "give the volume's name, which `storctl volume list` shows beside its claim".to_owned()
            }
            Kind::Node
            | Kind::Pool
            | Kind::Class
            | Kind::Volume
            | Kind::Snapshot
            | Kind::Schedule
            | Kind::Session
            | Kind::Controller
            | Kind::Remote
            | Kind::Target
            | Kind::Webhook
            | Kind::Backup
            | Kind::Token => {
                format!("run `storctl {} list` to see what exists", kind.word())
            }
            Kind::Attachment => "run `storctl volume list` to see where volumes are attached".to_owned(),
            Kind::Mirror => {
                "run `storctl mirror list` to see what exists; after a forced promotion elsewhere, a former \
                primary needs `storctl mirror rejoin`"
                    .to_owned()
            }
            Kind::MirrorGroup => {
                "run `storctl mirror groups` to see the followed groups; a group is a schedule \
                with --group and --remote in another cluster"
                    .to_owned()
            }
            Kind::DeletedVolume => "run `storctl volume list --deleted` to see the trash".to_owned(),
            Kind::BackupJob => "run `storctl backup jobs` to see the recent jobs".to_owned(),
            Kind::Transfer => "a transfer ends when its client is silent; start it again".to_owned(),
            Kind::Cluster | Kind::JoinToken | Kind::Tenant | Kind::Annotation | Kind::Network => {
                String::new()
            }
        };
        let object = Object::new(kind, name.as_ref());
        let mut failure = Self::part_not_found(&object.to_string()).remedy(remedy);
        failure.missing = Some(object);
        failure
    }

    /// Like [`Failure::not_found`], for a part of an object such as a replica or a disk. It has no remedy.
    pub(super) fn part_not_found(description: &str) -> Self {
        Self::new(
            StatusCode::NOT_FOUND,
            NOT_FOUND,
            format!("{description} not found"),
        )
    }

    pub(super) fn conflict(code: &str, title: impl Into<String>) -> Self {
        Self::new(StatusCode::CONFLICT, code, title)
    }

    /// Returns the error for a volume whose data is, or may be, newer than the catalogue.
    pub(super) fn stale_catalogue(volume: &str, detail: &str) -> Self {
        Self::conflict(
            "catalogue-behind",
            format!("volume {volume} is locked: the catalogue may be older than its data"),
        )
        .because(detail)
        .remedy(format!(
            "bring all nodes online; `storctl status` lists the nodes that have not reported, and `storctl \
             volume adopt {volume} --dry-run` shows the state of the replicas"
        ))
    }

    pub(super) fn invalid(title: impl std::fmt::Display) -> Self {
        Self::new(StatusCode::UNPROCESSABLE_ENTITY, "invalid", title.to_string())
    }

    pub(super) fn no_leader() -> Self {
        Self::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "no-leader",
            "the cluster has no leader",
        )
        .because("A majority of the controllers must be running and able to reach each other.")
        .remedy("start the controllers that are down; attached volumes keep working unless a replica fails")
        .outcome(Outcome::NotDone)
    }

    /// Returns the error for a lost quorum: `controller` has no leader, and no majority exists without the
    /// `unreachable` peers.
    pub(super) fn no_quorum(controller: &str, unreachable: &[stor_raft::PeerInfo]) -> Self {
        let mut names: Vec<&str> = unreachable.iter().map(|peer| peer.name.as_str()).collect();
        names.sort_unstable();
        let names = names.join(", ");
        let mut addresses: Vec<String> = unreachable.iter().map(ToString::to_string).collect();
        addresses.sort_unstable();
        Self::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "no-quorum",
            format!("no quorum: controller {controller} cannot reach {names}"),
        )
        .because(format!(
            "A majority of the controllers must be running and able to reach each other. No response from \
             {}.",
            addresses.join(", ")
        ))
        .remedy(format!(
            "start the controllers that are down ({names}) or repair the network between them; if they \
             have new addresses, restart them with `stor-controller run --seed NEW-PEER-ADDRESS-OF-ANOTHER` \
             (\"Changing addresses\" in docs/admin/controllers.md); attached volumes keep working unless a replica fails"
        ))
        .outcome(Outcome::NotDone)
    }

    /// Clients turn to another controller, as they do from one that is cut off.
    pub(super) fn disk_hangs(controller: &str, hang: stor_raft::DiskHangs) -> Self {
        Self::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "no-quorum",
            format!("controller {controller} takes no part in the cluster: {hang}"),
        )
        .remedy(
            "check the disk and the file system of its data directory; it continues by itself when they work",
        )
        .outcome(Outcome::NotDone)
    }

    pub(super) fn into_problem(self) -> Problem {
        *self.problem
    }

    pub(super) fn title(&self) -> &str {
        &self.problem.title
    }

    pub(super) fn outcome_unknown(detail: impl Into<String>) -> Self {
        Self::new(
            StatusCode::GATEWAY_TIMEOUT,
            "undecided",
            "the outcome of the request is unknown",
        )
        .because(detail)
        .remedy("check whether the change was applied, or retry: every request is safe to repeat")
        .outcome(Outcome::Unknown)
    }

    pub(super) fn internal() -> Self {
        Self::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            "internal",
            "internal error in the controller",
        )
        .remedy("check the controller's log")
    }
}

impl From<ClusterError> for Failure {
    fn from(error: ClusterError) -> Self {
        match error {
            ClusterError::NotLeader => Self::no_leader(),
            ClusterError::OutcomeUnknown(detail) => Self::outcome_unknown(detail),
            ClusterError::TooLarge(_) => Self::too_large(),
            ClusterError::Database(source) => {
                tracing::error!(error = %source, "cannot read the catalogue for an API request");
                Self::internal()
            }
        }
    }
}

impl Failure {
    pub(super) fn too_large() -> Self {
        Self::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            "too-large",
            "the request is larger than 1 MiB",
        )
    }
}

impl From<OperationError> for Failure {
    fn from(error: OperationError) -> Self {
        let explained = |status, code, explanation: Box<Explanation>| {
            Self::new(status, code, explanation.title)
                .because(explanation.detail)
                .remedy(explanation.remedy)
        };
        match error {
            OperationError::Invalid(explanation) => Self::invalid(explanation),
            OperationError::Malformed(explanation) => {
                explained(StatusCode::UNPROCESSABLE_ENTITY, "invalid", explanation)
            }
            OperationError::Remote(explanation) => {
                explained(StatusCode::UNPROCESSABLE_ENTITY, "remote", explanation)
            }
            OperationError::Unavailable(explanation) => {
                explained(StatusCode::SERVICE_UNAVAILABLE, "busy", explanation)
            }
            OperationError::NotFound(object) => Self::not_found(object.kind, object.name),
            error @ OperationError::NoReplica { .. } => {
                Self::new(StatusCode::NOT_FOUND, NOT_FOUND, error.to_string())
                    .remedy("run `storctl replica list` to see what exists")
            }
            OperationError::Smaller(title) => Self::new(StatusCode::UNPROCESSABLE_ENTITY, "smaller", title),
            OperationError::NoPlacement(explanation, verdicts) => {
                explained(StatusCode::UNPROCESSABLE_ENTITY, "no-placement", explanation).placement(verdicts)
            }
            OperationError::Conflict(code, explanation) => explained(StatusCode::CONFLICT, code, explanation),
            OperationError::StaleCatalogue { volume, reason } => {
                Self::stale_catalogue(&volume, &format!("Reason: {reason}."))
            }
            OperationError::Refused(rejection) => (*rejection).into(),
            OperationError::Cluster(cause) => cause.into(),
        }
    }
}

impl From<sqlx::Error> for Failure {
    fn from(error: sqlx::Error) -> Self {
        ClusterError::from(error).into()
    }
}

impl From<Rejected> for Failure {
    fn from(rejection: Rejected) -> Self {
        let title = rejection.to_string();
        match rejection {
            Rejected::NotFound { object } => Self::not_found(object.kind, object.name),
            Rejected::Exists { object, .. } => Self::conflict("exists", title).remedy(match object.kind {
                Kind::Attachment => {
                    "detach the volume first, or attach it with the same options; --force restarts its \
                     engine"
                }
                Kind::Pool => {
                    "choose another name and a separate directory, or repeat the request with the settings \
                     of the existing pool"
                }
                Kind::Token => {
                    "choose another name, or delete the existing token first: storctl token delete NAME"
                }
                Kind::Backup => "choose another name, or delete the existing backup first",
                Kind::Annotation => "choose another name",
                Kind::Network => {
                    "choose a wider or narrower network, or delete that token first: storctl token delete NAME"
                }
                Kind::Node
                | Kind::Remote
                | Kind::Webhook
                | Kind::BackupJob
                | Kind::Transfer
                | Kind::Tenant
                | Kind::Target | Kind::Mirror | Kind::MirrorGroup
                | Kind::Class
                | Kind::Volume
                | Kind::DeletedVolume
                | Kind::Snapshot
                | Kind::Schedule | Kind::Session
                | Kind::Cluster
                | Kind::Controller
                | Kind::JoinToken => {
                    "choose another name, or repeat the request with the settings of the existing object"
                }
            }),
            Rejected::Protected { object } => Self::conflict("protected", title).remedy(format!(
                "if its data is no longer needed: storctl volume set {} --no-protect",
                object.name
            )),
            Rejected::InUse { object, .. } => {
                let name = &object.name;
                Self::conflict("in-use", title).remedy(match object.kind {
                    Kind::Node => format!(
                        "list its volumes and pools with `storctl volume list --node {name}` and `storctl \
                         pool list`; --force deletes an offline node together with its empty pools"
                    ),
                    Kind::Pool => {
                        "delete the volumes that have replicas in the pool, and purge them from the trash; with --force, \
                         remaining data of deleted volumes stays on the node"
                            .to_owned()
                    }
                    Kind::Volume => format!("detach it first: storctl volume detach {name}"),
                    Kind::Snapshot => {
                        "retry when the operation that uses the snapshot has finished".to_owned()
                    }
                    Kind::Remote => {
                        "delete its schedules, mirrors and mirror groups, and wait for or cancel the jobs that `storctl backup jobs` lists".to_owned()
                    }
                    Kind::Class => {
                        format!("an administrator can remove it: storctl class set {name} --max-iops 0 --max-bandwidth 0")
                    }
                    Kind::Webhook
                    | Kind::DeletedVolume
                    | Kind::Backup
                    | Kind::Annotation
                    | Kind::Network
                    | Kind::Target | Kind::Mirror | Kind::MirrorGroup
                    | Kind::BackupJob
                    | Kind::Transfer
                    | Kind::Attachment
                    | Kind::Schedule | Kind::Session
                    | Kind::Cluster
                    | Kind::Controller
                    | Kind::JoinToken
                    | Kind::Token => String::new(),
                    Kind::Tenant => {
                        "delete the tenant's objects first, or keep the tenant and delete its tokens"
                            .to_owned()
                    }
                })
            }
            Rejected::Quota { object, .. } => {
                Self::conflict("quota", title).remedy(if object.kind == Kind::Node {
                    "detach a volume that is not needed on this node, or attach the volume on another node"
                } else if object.kind == Kind::Annotation {
                    "delete or shorten annotations that are not needed"
                } else {
                    "delete volumes or snapshots that are not needed, or ask an administrator to raise the \
                 quota: storctl tenant set NAME with --quota, --volumes or --snapshots"
                })
            }
            Rejected::Revision { .. } => Self::new(StatusCode::PRECONDITION_FAILED, "changed", title)
                .remedy("read the object again, and retry if the change is still needed"),
            Rejected::State { .. } => Self::conflict("state", title),
            Rejected::StaleCatalogue { object } => Self::stale_catalogue(
                &object.name,
                "Not all nodes that may hold newer data have reported.",
            ),
            Rejected::PlacementStale { .. } => Self::conflict("busy", title)
                .remedy("retry the request: other changes were made at the same time"),
            Rejected::View {
                rejection: Rejection::Attached { node },
                ..
            } => Self::conflict(ATTACHED, title)
                .because(format!("The volume is attached to node {node}."))
                .remedy("detach it from that node, or attach with --force, which fences that node's engine"),
            Rejected::View {
                rejection: Rejection::TooFewInSync { .. },
                ..
            } => Self::conflict("too-few-in-sync", title)
                .because(
                    "I/O is suspended when a volume has fewer in-sync replicas than its minimum \
                     (min_in_sync).",
                )
                .remedy("add a replica and wait until it is in sync, or bring the other replicas online"),
            Rejected::View {
                rejection: Rejection::TooManyReplicas { .. },
                ..
            } => Self::conflict("too-many", title).remedy("remove another replica first"),
            Rejected::View {
                rejection: Rejection::CannotShrink { .. },
                ..
            } => Self::new(StatusCode::UNPROCESSABLE_ENTITY, "smaller", title)
                .because("Shrinking is not supported because it could destroy data.")
                .remedy(
                    "create a smaller volume and copy the data to it; to cancel a pending resize: storctl \
                     volume resize VOLUME --cancel",
                ),
            Rejected::View { .. } => Self::conflict("changed", title).remedy("retry the request"),
        }
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        if let Some(plan) = self.plan {
            return axum::Json(plan).into_response();
        }
        let status = StatusCode::from_u16(self.problem.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let denied = matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN).then(|| Denied {
            actor: self.actor,
            reason: format!("{} {}", status.as_u16(), self.problem.code()),
        });
        let mut response = (status, axum::Json(*self.problem)).into_response();
        if let Some(denied) = denied {
            response.extensions_mut().insert(denied);
        }
        if let Some(missing) = self.missing {
            response.extensions_mut().insert(missing);
        }
        response
            .headers_mut()
            .insert(header::CONTENT_TYPE, HeaderValue::from_static(CONTENT_TYPE));
        if let Some(outcome) = self.outcome {
            response
                .headers_mut()
                .insert(OUTCOME_HEADER, HeaderValue::from_static(outcome.as_str()));
        }
        response
    }
}

pub(crate) async fn method_not_allowed(method: Method, uri: Uri) -> Failure {
    Failure::new(
        StatusCode::METHOD_NOT_ALLOWED,
        "method-not-allowed",
        format!("{} does not support the method {method}", shortened(uri.path())),
    )
}

pub(crate) fn no_such_path(uri: &Uri) -> Failure {
    Failure::new(
        StatusCode::NOT_FOUND,
        "no-such-path",
        format!("unknown API path {}", shortened(uri.path())),
    )
    .remedy("see /api/v1/openapi.json for the list of paths")
}

/// Truncates a path for use in a message.
pub(crate) fn shortened(path: &str) -> String {
    path.chars().take(200).collect()
}
