//! The ways in which a session fails. They decide which controller is tried next.

use stor_host::release::TooOld;
use stor_proto::delta::Mismatch;
use thiserror::Error;
use tonic::Code;

use super::RESPONSE_TIMEOUT;
use crate::agent::controller_selection::Route;
use crate::agent::timeline::TimelineError;

/// The reason why a session ended or could not be established.
#[derive(Debug, Error)]
pub(super) enum SessionError {
    #[error("invalid controller address {address:?}: {source}")]
    Address {
        address: String,
        source: tonic::transport::Error,
    },
    #[error("cannot connect: {0}")]
    Connect(String),
    #[error("no response within {} s", RESPONSE_TIMEOUT.as_secs())]
    Timeout,
    #[error("the leader answers better at {leader}")]
    Superseded { leader: Route },
    #[error("the controller is not the leader")]
    NotLeader { leader: Option<String> },
    #[error("{}", rejection_message(.0))]
    Rejected(Box<tonic::Status>),
    #[error("the controller closed the session")]
    Ended,
    #[error("the controller's first message was not Welcome")]
    NoWelcome,
    #[error(transparent)]
    TooOld(TooOld),
    #[error("{0}")]
    Timeline(TimelineError),
    #[error(transparent)]
    Mismatch(#[from] Mismatch),
    #[error("the agent is shutting down")]
    AgentShutdown,
}

impl From<tonic::Status> for SessionError {
    fn from(status: tonic::Status) -> Self {
        if status.code() != Code::FailedPrecondition {
            return Self::Rejected(Box::new(status));
        }
        let leader = status
            .metadata()
            .get(stor_proto::LEADER_KEY)
            .and_then(|value| value.to_str().ok());
        match leader {
            Some(leader) => Self::NotLeader {
                leader: Some(leader.to_owned()),
            },
            // A controller also uses this code to reject the node permanently. Only that case has a message.
            None if status.message().is_empty() => Self::NotLeader { leader: None },
            None => Self::Rejected(Box::new(status)),
        }
    }
}

/// Returns the controller's error message, or the description of the status code if the message is empty.
fn rejection_message(status: &tonic::Status) -> String {
    if status.message().is_empty() {
        status.code().to_string()
    } else {
        status.message().to_owned()
    }
}
