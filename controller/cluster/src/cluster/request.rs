//! The kinds of request that the leader sends to a satellite with [`Sessions::request`](super::Sessions::request).

use std::time::Duration;

use stor_proto::satellite::from_controller::Kind;
use stor_proto::satellite::{
    ChangedBlocks, CheckRequest, CheckResponse, ChunkRequest, ChunkResponse, FindChangedBlocks, ProbeRequest,
    ProbeResponse, RemoteRequest, RemoteResponse, ScanRequest, ScanResponse, UsageRequest, UsageResponse,
};

use super::pending::Pending;

/// A message to which a satellite responds with the same ID.
pub(crate) trait Request {
    type Response;
    const FLOW_CONTROL: FlowControl = FlowControl::None;
    /// The time limit, including the wait for the session. Without one, the caller sets the deadline.
    const TIMEOUT: Option<Duration> = None;

    fn into_message(self, id: u64) -> Kind;
    fn pending(all: &Requests) -> &Pending<Self::Response>;
}

/// What a request waits for before it is sent.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FlowControl {
    /// Nothing. It fails if the session's queue is full.
    None,
    /// A probe slot, and room in the queue. One removal can need more probes than fit at a time.
    Probe,
    /// A chunk slot. It fails while the queue is long.
    Chunk,
}

/// The reason why a request got no response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RequestError {
    Disconnected,
    Congested,
    TooMany,
    TimedOut,
}

impl RequestError {
    /// The reason for a user, in a message that already names the node.
    pub(crate) fn reason(self) -> &'static str {
        match self {
            Self::Disconnected => "the node is not connected",
            Self::Congested => "the node's session is congested",
            Self::TooMany => "too many requests of this kind are in progress; retry later",
            Self::TimedOut => "the node did not respond",
        }
    }
}

/// The requests that await their responses. Each kind has its own limit.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    diffs: Pending<ChangedBlocks>,
    remotes: Pending<RemoteResponse>,
    checks: Pending<CheckResponse>,
    probes: Pending<ProbeResponse>,
    chunks: Pending<ChunkResponse>,
    scans: Pending<ScanResponse>,
    usage: Pending<UsageResponse>,
}

impl Request for FindChangedBlocks {
    type Response = ChangedBlocks;
    /// A node works on a diff for three seconds, and may also be busy.
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(20));

    fn into_message(self, id: u64) -> Kind {
        Kind::FindChangedBlocks(Self { id, ..self })
    }

    fn pending(all: &Requests) -> &Pending<ChangedBlocks> {
        &all.diffs
    }
}

impl Request for RemoteRequest {
    type Response = RemoteResponse;

    fn into_message(self, id: u64) -> Kind {
        Kind::RemoteRequest(Self { id, ..self })
    }

    fn pending(all: &Requests) -> &Pending<RemoteResponse> {
        &all.remotes
    }
}

impl Request for CheckRequest {
    type Response = CheckResponse;

    fn into_message(self, id: u64) -> Kind {
        Kind::CheckRequest(Self { id, ..self })
    }

    fn pending(all: &Requests) -> &Pending<CheckResponse> {
        &all.checks
    }
}

impl Request for ProbeRequest {
    type Response = ProbeResponse;
    const FLOW_CONTROL: FlowControl = FlowControl::Probe;

    fn into_message(self, id: u64) -> Kind {
        Kind::ProbeRequest(Self { id, ..self })
    }

    fn pending(all: &Requests) -> &Pending<ProbeResponse> {
        &all.probes
    }
}

impl Request for ScanRequest {
    type Response = ScanResponse;
    /// A scan takes less than a second, unless a disk hangs. A client tries the next controller after 10 s.
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(5));

    fn into_message(self, id: u64) -> Kind {
        Kind::ScanRequest(Self { id })
    }

    fn pending(all: &Requests) -> &Pending<ScanResponse> {
        &all.scans
    }
}

impl Request for ChunkRequest {
    type Response = ChunkResponse;
    const FLOW_CONTROL: FlowControl = FlowControl::Chunk;
    /// A client tries the next controller after 10 s.
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(7));

    fn into_message(self, id: u64) -> Kind {
        Kind::ChunkRequest(Self { id, ..self })
    }

    fn pending(all: &Requests) -> &Pending<ChunkResponse> {
        &all.chunks
    }
}

impl Request for UsageRequest {
    type Response = UsageResponse;
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(10));

    fn into_message(self, id: u64) -> Kind {
        Kind::UsageRequest(Self { id, ..self })
    }

    fn pending(all: &Requests) -> &Pending<UsageResponse> {
        &all.usage
    }
}
