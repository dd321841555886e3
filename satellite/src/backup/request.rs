//! Short requests to a remote, which the node performs for the leader.

use std::time::Duration;

use stor_backup::job::{Failure, Operation, Reply, Request, Response};
use stor_backup::{Patience, Repository};
use stor_proto::satellite::{self as proto, from_satellite};
use tokio::sync::{Semaphore, mpsc};

/// Time limit for a request, including its wait for a permit. The leader waits a little longer.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Limits the concurrent requests, because deriving a key from a passphrase takes much memory. The leader limits
/// the number of waiting ones.
static PERMITS: Semaphore = Semaphore::const_new(2);

/// Performs a request in the background and sends the response, unless the session has closed.
pub(crate) fn spawn(request: proto::RemoteRequest, responses: mpsc::Sender<proto::FromSatellite>) {
    tokio::spawn(async move {
        let response = tokio::time::timeout(TIMEOUT, Box::pin(perform(&request.request))).await;
        let response = response.unwrap_or_else(|_| {
            Err(Failure {
                message: format!("no response within {} s", TIMEOUT.as_secs()),
                remedy: "check that the storage nodes can reach the remote, and retry".to_owned(),
            })
        });
        let kind = Some(from_satellite::Kind::RemoteResponse(proto::RemoteResponse {
            id: request.id,
            response: serde_json::to_vec(&response).unwrap_or_default(),
        }));
        drop(responses.send(proto::FromSatellite { kind }).await);
    });
}

async fn perform(encoded: &[u8]) -> Response {
    // The parser's error may quote a secret.
    let Request { settings, operation } = serde_json::from_slice(encoded).map_err(|_| Failure {
        message: "the node cannot decode the request".to_owned(),
        remedy: "upgrade the satellites".to_owned(),
    })?;
    let permit = PERMITS.acquire().await;
    let repository = match operation {
        Operation::Create => Repository::create(&settings, Patience::Interactive).await?,
        _ => Repository::open(&settings, Patience::Interactive).await?,
    };
    drop(permit);
    let mut reply = Reply {
        repository_id: Some(repository.id()),
        ..Reply::default()
    };
    match operation {
        Operation::Create | Operation::Open => {
            reply.write_error = repository.probe().await?.map(|error| error.to_string());
        }
        Operation::List(query) => reply.listing = repository.list(&query).await?,
        Operation::History(query) => reply.history = Some(repository.history(&query).await?),
        Operation::Exchange(request) => reply.sites = Some(Box::pin(repository.exchange(&request)).await?),
        Operation::Claim(claim) => reply.claimant = Some(Box::pin(repository.claim(&claim)).await?),
    }
    Ok(reply)
}
