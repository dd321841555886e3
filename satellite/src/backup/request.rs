//! Short requests to a remote, which the node performs for the leader.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fmt, thread};

use stor_backup::job::{Failure, Operation, Reply, Request, Response};
use stor_backup::{Patience, Repository};
use stor_host::lock;
use stor_proto::satellite::{self as proto, from_satellite};
use tokio::sync::{Semaphore, mpsc, oneshot};

use crate::backup::fill::nbd;

/// Time limit for a request, including its wait for a permit. The leader waits a little longer.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The number of requests that may use one remote at a time. The leader limits the number of waiting ones.
const MAX_RUNNING: usize = 8;

/// The permits of each remote that is in use, by URL. A remote that hangs has only its own.
static PERMITS: Mutex<BTreeMap<String, Arc<Semaphore>>> = Mutex::new(BTreeMap::new());

fn permits(url: &str) -> Arc<Semaphore> {
    let mut all = lock(&PERMITS);
    all.retain(|_, permits| Arc::strong_count(permits) > 1);
    Arc::clone(
        all.entry(url.to_owned())
            .or_insert_with(|| Arc::new(Semaphore::new(MAX_RUNNING))),
    )
}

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
    let permit = permits(&settings.url).acquire_owned().await;
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build();
    let (mut sender, response) = oneshot::channel();
    // A share that hangs keeps the threads that use it. So each request has its own, and keeps its permit until they have ended.
    let run = move || {
        let _permit = permit;
        let runtime = match runtime() {
            Ok(runtime) => runtime,
            Err(error) => return drop(sender.send(Err(local(error)))),
        };
        let result = runtime.block_on(Box::pin(async {
            if matches!(operation, Operation::Examine) {
                let export = Some(nbd::examine(&settings.url)?);
                return Ok(Reply {
                    export,
                    ..Reply::default()
                });
            }
            let repository = match &operation {
                Operation::Create => Repository::create(&settings, Patience::Interactive).await?,
                Operation::ChangePassphrase(new) => {
                    Repository::change_passphrase(&settings, new.clone(), Patience::Interactive).await?
                }
                _ => Repository::open(&settings, Patience::Interactive).await?,
            };
            tokio::select! {
                biased;
                () = sender.closed() => Err(local("the request has timed out")),
                response = execute(&repository, operation) => response,
            }
        }));
        drop(sender.send(result));
    };
    thread::Builder::new()
        .name("remote-request".to_owned())
        .spawn(run)
        .map_err(local)?;
    response.await.map_err(local)?
}

fn local(error: impl fmt::Display) -> Failure {
    Failure {
        message: error.to_string(),
        remedy: "retry".to_owned(),
    }
}

async fn execute(repository: &Repository, operation: Operation) -> Response {
    let mut reply = Reply {
        repository_id: Some(repository.id()),
        ..Reply::default()
    };
    match operation {
        Operation::Create | Operation::Open | Operation::Examine | Operation::ChangePassphrase(_) => {
            reply.write_error = repository.probe().await?.map(|error| error.to_string());
        }
        Operation::List(query) => reply.listing = repository.list(&query).await?,
        Operation::Sizes(token) => reply.sizes = Some(repository.sizes(token).await?),
        Operation::Describe(volumes) => reply.descriptions = repository.descriptions(&volumes).await?,
        Operation::Pin(pins) => repository.pin(&pins).await?,
        Operation::History(query) => reply.history = Some(repository.history(&query).await?),
        Operation::Exchange(request) => reply.sites = Some(Box::pin(repository.exchange(&request)).await?),
        Operation::Claim(claim) => reply.claimant = Some(Box::pin(repository.claim(&claim)).await?),
    }
    Ok(reply)
}
