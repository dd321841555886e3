//! Short requests to a remote. A storage node performs them, because controllers need neither a route to the
//! bucket nor the mounted directory.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use stor_backup::job::{Export, Failure, History, HistoryQuery, Operation, Reply, Request, Response};
use stor_backup::site::{Claim, Exchange, Sites};
use stor_backup::{Listing, Pins, Query, Secret, Settings};
use stor_catalogue::command::By;
use stor_catalogue::node::{self, NodeKind};
use stor_catalogue::remote::StoredRemoteSpec;
use stor_proto::satellite::RemoteRequest;
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

use crate::cluster::{Cluster, Context, RequestError};
use crate::operations::{Explanation, OperationError, Result};

/// Time limit for the requests of one API call. A node gives up sooner, and the API's own limit is longer.
const TIMEOUT: Duration = Duration::from_secs(11);
/// A failed listing is repeated on another node only during this time.
const RETRY_PERIOD: Duration = Duration::from_secs(2);
/// Maximum number of nodes that a listing tries.
const MAX_ATTEMPTS: usize = 3;
/// Maximum number of nodes that test a remote.
const MAX_TESTING_NODES: usize = 16;
/// Maximum number of backups in a listing. Their records must fit in one message.
pub(in crate::operations) const MAX_PAGE: usize = 100;
const REACH_REMEDY: &str = "check that the storage nodes can reach the remote, and retry";

/// Lists backups.
pub(in crate::operations) async fn list(
    ctx: &Context,
    remote: &StoredRemoteSpec,
    query: Query,
) -> Result<Listing> {
    Ok(read(ctx, remote, Operation::List(query)).await?.listing)
}

/// Sets or removes pins.
pub(super) async fn pin(ctx: &Context, remote: &StoredRemoteSpec, pins: Pins) -> Result<()> {
    read(ctx, remote, Operation::Pin(pins)).await.map(drop)
}

/// Gives the repository a new passphrase, unless it has that.
pub(super) async fn change_passphrase(ctx: &Context, remote: &StoredRemoteSpec, new: Secret) -> Result<()> {
    read(ctx, remote, Operation::ChangePassphrase(new))
        .await
        .map(drop)
}

/// Examines an NBD export.
pub(super) async fn examine(ctx: &Context, url: &str) -> Result<Export> {
    let export = StoredRemoteSpec {
        settings: Settings {
            url: url.to_owned(),
            ..Settings::default()
        },
        ..StoredRemoteSpec::default()
    };
    let reply = read(ctx, &export, Operation::Examine).await?;
    reply.export.ok_or_else(|| {
        OperationError::invalid("the node has not examined the export; upgrade the satellites")
    })
}

/// What a message calls the subject of a request. Only an NBD export has no name.
fn subject(remote: &StoredRemoteSpec) -> String {
    match remote.name.as_str() {
        "" => "the NBD export".to_owned(),
        name => format!("remote {name}"),
    }
}

/// Performs an operation that needs no principal, because nothing is proposed.
pub(crate) fn detached(
    cluster: &Arc<Cluster>,
    remote: &StoredRemoteSpec,
    operation: Operation,
) -> BoxFuture<'static, Result<Reply>> {
    let (ctx, remote) = (Context::new(Arc::clone(cluster), By::default()), remote.clone());
    Box::pin(async move { read(&ctx, &remote, operation).await })
}

/// Reads the newest backups of the volume with this ID and name, unless their fingerprint is `known`.
pub(crate) fn history(
    cluster: &Arc<Cluster>,
    remote: &StoredRemoteSpec,
    (volume_id, name): (Uuid, &str),
    known: &str,
) -> BoxFuture<'static, Result<History>> {
    let query = HistoryQuery {
        volume_id,
        volume: name.to_owned(),
        known: known.to_owned(),
    };
    let reply = detached(cluster, remote, Operation::History(query));
    Box::pin(async { Ok(reply.await?.history.unwrap_or_default()) })
}

/// Exchanges the site files.
pub(crate) fn exchange(
    cluster: &Arc<Cluster>,
    remote: &StoredRemoteSpec,
    request: Exchange,
) -> BoxFuture<'static, Result<Sites>> {
    let reply = detached(cluster, remote, Operation::Exchange(request));
    Box::pin(async { Ok(reply.await?.sites.unwrap_or_default()) })
}

/// Returns the cluster that may promote.
pub(crate) fn claim(
    cluster: &Arc<Cluster>,
    remote: &StoredRemoteSpec,
    claim: Claim,
) -> BoxFuture<'static, Result<Uuid>> {
    let reply = detached(cluster, remote, Operation::Claim(claim));
    // No cluster has the nil ID, so a reply that names none lets nobody promote.
    Box::pin(async { Ok(reply.await?.claimant.unwrap_or_default()) })
}

async fn read(ctx: &Context, remote: &StoredRemoteSpec, operation: Operation) -> Result<Reply> {
    let started = Instant::now();
    let (first, others) = nodes(ctx, remote, started).await?;
    let mut result = ask(ctx, &first, remote, &operation, started).await;
    for node in others.iter().take(MAX_ATTEMPTS - 1) {
        if result.is_ok() || started.elapsed() > RETRY_PERIOD {
            break;
        }
        result = ask(ctx, node, remote, &operation, started).await;
    }
    result
}

/// Performs `operation` on one node, and then requires the same repository on the others. This finds a directory
/// that is not shared. Records the repository's ID in `remote`, and returns a warning.
pub(in crate::operations) async fn test(
    ctx: &Context,
    remote: &mut StoredRemoteSpec,
    operation: Operation,
) -> Result<Option<String>> {
    let started = Instant::now();
    let (first, mut others) = nodes(ctx, remote, started).await?;
    others.truncate(MAX_TESTING_NODES - 1);
    let reply = ask(ctx, &first, remote, &operation, started).await?;
    remote.settings.repository_id = remote.settings.repository_id.or(reply.repository_id);
    let mut found = warning(&first, reply);
    let opened = others
        .iter()
        .map(|node| ask(ctx, node, remote, &Operation::Open, started));
    for (node, reply) in others.iter().zip(join_all(opened).await) {
        found = found.or(warning(node, reply?));
    }
    Ok(found)
}

/// Asks for the ID of the repository that the settings lead to.
pub(in crate::operations) async fn repository_id(
    ctx: &Context,
    remote: &StoredRemoteSpec,
) -> Result<Option<Uuid>> {
    let started = Instant::now();
    let (node, _) = nodes(ctx, remote, started).await?;
    Ok(ask(ctx, &node, remote, &Operation::Open, started)
        .await?
        .repository_id)
}

fn warning(node: &str, reply: Reply) -> Option<String> {
    let error = reply.write_error?;
    Some(format!(
        "node {node} can restore from the remote, but its backups will fail: {error}"
    ))
}

/// The nodes that can perform a request, starting at a random one.
async fn nodes(ctx: &Context, remote: &StoredRemoteSpec, started: Instant) -> Result<(String, Vec<String>)> {
    let cluster = ctx.cluster();
    let mut reports = cluster.observed.changes();
    loop {
        let mut view = cluster.read_view().await?;
        let mut nodes = node::nodes(view.rows()).await?;
        let observed = view.end();
        nodes.retain(|node| node.kind == NodeKind::Storage && observed.node(&node.name).is_some());
        let mut names: Vec<String> = nodes.into_iter().map(|node| node.name).collect();
        let offset = usize::from(Uuid::new_v4().as_fields().1).checked_rem(names.len());
        names.rotate_left(offset.unwrap_or(0));
        if let Some(first) = names.pop() {
            return Ok((first, names));
        }
        // Satellites take a moment to connect to a new leader.
        if cluster.grace_period_over()
            || !matches!(timeout_at(started + TIMEOUT, reports.changed()).await, Ok(Ok(())))
        {
            return Err(OperationError::Remote(Explanation::boxed(
                format!("cannot access {}: no storage node is available", subject(remote)),
                "Storage nodes access the remote on behalf of the controllers.",
                "bring a storage node online",
            )));
        }
    }
}

/// The error of a caller that has stopped waiting.
pub(in crate::operations) fn timed_out(remote: &StoredRemoteSpec, limit: Duration) -> OperationError {
    OperationError::Remote(Explanation::boxed(
        format!(
            "cannot access remote {}: no response within {} s",
            remote.name,
            limit.as_secs()
        ),
        "",
        REACH_REMEDY,
    ))
}

async fn ask(
    ctx: &Context,
    node: &str,
    remote: &StoredRemoteSpec,
    operation: &Operation,
    started: Instant,
) -> Result<Reply> {
    let request = Request {
        settings: remote.settings.clone(),
        operation: operation.clone(),
    };
    let exchange = async {
        let request = serde_json::to_vec(&request).map_err(|error| error.to_string())?;
        let response = ctx
            .cluster()
            .sessions
            .request(node, RemoteRequest { id: 0, request })
            .await;
        let response = response.map_err(RequestError::reason)?.response;
        serde_json::from_slice::<Response>(&response).map_err(|error| format!("invalid response: {error}"))
    };
    let response = timeout_at(started + TIMEOUT, exchange).await;
    let response = response.unwrap_or_else(|_| Err(format!("no response within {} s", TIMEOUT.as_secs())));
    let response = response.unwrap_or_else(|message| {
        let remedy = REACH_REMEDY.to_owned();
        Err(Failure { message, remedy })
    });
    response.map_err(|Failure { message, remedy }| {
        // Tenants do not know the storage nodes.
        let detail = match ctx.tenant() {
            Some(_) => String::new(),
            None => format!("The request was made from node {node}."),
        };
        OperationError::Remote(Explanation::boxed(
            format!("cannot access {}: {message}", subject(remote)),
            detail,
            remedy,
        ))
    })
}
