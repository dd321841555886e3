//! Conversion between openraft's types and the messages of `raft.proto`. Messages from peers are validated
//! here.

use bytes::Bytes;
use openraft::impls::leader_id_std::LeaderId;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use stor_proto::peer as proto;

use crate::PeerInfo;
use crate::type_config::{Body, Entry, LogId, Payload, TypeConfig, Vote, log_id};

/// An incomplete or invalid peer message.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WireError {
    #[error("the message has no `{0}` field")]
    Missing(&'static str),
    #[error("the message's entries are not consecutive")]
    Gap,
    #[error("invalid JSON in `{field}`")]
    Json {
        field: &'static str,
        source: serde_json::Error,
    },
}

pub(crate) fn encode_log_id(id: &LogId) -> proto::LogId {
    proto::LogId {
        term: id.leader_id.term,
        index: id.index,
    }
}

pub(crate) fn decode_log_id(id: proto::LogId) -> LogId {
    log_id(id.term, id.index)
}

pub(crate) fn encode_vote(vote: &Vote) -> proto::Vote {
    proto::Vote {
        term: vote.leader_id.term,
        node: vote.leader_id.voted_for,
        committed: vote.committed,
    }
}

pub(crate) fn decode_vote(vote: proto::Vote) -> Vote {
    Vote {
        leader_id: LeaderId {
            term: vote.term,
            voted_for: vote.node,
        },
        committed: vote.committed,
    }
}

fn encode_entry(entry: Entry) -> Result<proto::Entry, WireError> {
    use proto::entry::Payload as Wire;
    let payload = match entry.payload {
        Payload::Blank => Wire::Blank(proto::Empty {}),
        Payload::Normal(body) => Wire::Command(body.0.into()),
        Payload::Membership(membership) => {
            Wire::Membership(serde_json::to_vec(&membership).map_err(|source| WireError::Json {
                field: "membership",
                source,
            })?)
        }
    };
    Ok(proto::Entry {
        id: Some(encode_log_id(&entry.log_id)),
        payload: Some(payload),
    })
}

fn decode_entry(entry: proto::Entry) -> Result<Entry, WireError> {
    use proto::entry::Payload as Wire;
    let payload = match entry.payload.ok_or(WireError::Missing("payload"))? {
        Wire::Blank(proto::Empty {}) => Payload::Blank,
        Wire::Command(command) => Payload::Normal(Body(Bytes::from(command))),
        Wire::Membership(json) => {
            Payload::Membership(serde_json::from_slice(&json).map_err(|source| WireError::Json {
                field: "membership",
                source,
            })?)
        }
    };
    Ok(Entry {
        log_id: decode_log_id(entry.id.ok_or(WireError::Missing("id"))?),
        payload,
    })
}

pub(crate) fn encode_append(
    to: proto::Addressee,
    request: AppendEntriesRequest<TypeConfig>,
) -> Result<proto::AppendRequest, WireError> {
    Ok(proto::AppendRequest {
        to: Some(to),
        vote: Some(encode_vote(&request.vote)),
        previous: request.prev_log_id.as_ref().map(encode_log_id),
        entries: request
            .entries
            .into_iter()
            .map(encode_entry)
            .collect::<Result<_, _>>()?,
        committed: request.leader_commit.as_ref().map(encode_log_id),
    })
}

/// Decodes an append request. openraft asserts that entries are consecutive, so a request with a gap must be
/// rejected here.
pub(crate) fn decode_append(
    request: proto::AppendRequest,
) -> Result<AppendEntriesRequest<TypeConfig>, WireError> {
    let prev_log_id = request.previous.map(decode_log_id);
    let entries = request
        .entries
        .into_iter()
        .map(decode_entry)
        .collect::<Result<Vec<_>, _>>()?;
    let mut last = prev_log_id;
    for entry in &entries {
        let expected = last.map_or(Some(0), |id| id.index.checked_add(1));
        if Some(entry.log_id.index) != expected || last.is_some_and(|last| entry.log_id < last) {
            return Err(WireError::Gap);
        }
        last = Some(entry.log_id);
    }
    Ok(AppendEntriesRequest {
        vote: decode_vote(request.vote.ok_or(WireError::Missing("vote"))?),
        prev_log_id,
        entries,
        leader_commit: request.committed.map(decode_log_id),
    })
}

/// Encodes the reply to a request that ends with the entry `last`.
pub(crate) fn encode_append_reply(
    reply: &AppendResult<TypeConfig>,
    last: Option<LogId>,
) -> proto::AppendReply {
    use proto::append_reply::{Outcome, Partial};
    let outcome = match reply {
        Ok(accepted) if *accepted == last => Outcome::Success(proto::Empty {}),
        Ok(accepted) => Outcome::Partial(Partial {
            last: accepted.as_ref().map(encode_log_id),
        }),
        Err(AppendError::Conflict { .. }) => Outcome::Conflict(proto::Empty {}),
        Err(AppendError::HigherVote(vote)) => Outcome::HigherVote(encode_vote(vote)),
    };
    proto::AppendReply {
        outcome: Some(outcome),
    }
}

/// Decodes the reply to a request whose entries follow `previous` and end with `last`.
pub(crate) fn decode_append_reply(
    reply: proto::AppendReply,
    previous: Option<LogId>,
    last: Option<LogId>,
) -> Result<AppendResult<TypeConfig>, WireError> {
    use proto::append_reply::Outcome;
    Ok(match reply.outcome.ok_or(WireError::Missing("outcome"))? {
        Outcome::Success(proto::Empty {}) => Ok(last),
        Outcome::Partial(partial) => Ok(partial.last.map(decode_log_id)),
        Outcome::Conflict(proto::Empty {}) => Err(AppendError::Conflict {
            // The sender rejects a conflict before the first entry.
            log_id: previous.unwrap_or(log_id(0, 0)),
            hint: None,
        }),
        Outcome::HigherVote(vote) => Err(AppendError::HigherVote(decode_vote(vote))),
    })
}

pub(crate) fn encode_member(peer: &PeerInfo) -> proto::Member {
    proto::Member {
        id: peer.id,
        name: peer.name.clone(),
        peer_address: peer.peer_address.clone(),
        api_address: peer.api_address.clone(),
    }
}

pub(crate) fn decode_member(member: proto::Member) -> PeerInfo {
    PeerInfo {
        id: member.id,
        name: member.name,
        peer_address: member.peer_address,
        api_address: member.api_address,
    }
}
