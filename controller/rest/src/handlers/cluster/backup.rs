//! Catalogue backups. Any controller creates one from its own copy of the catalogue, after catching up with
//! the leader.

use std::fs::File;
use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use stor_catalogue::api_token::Role;
use stor_catalogue::command::By;
use stor_cluster::catalogue_backup::{BackupError, CatalogueBackup};
use stor_cluster::cluster::{Cluster, Context};
use stor_raft::HttpRequest;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::auth::authenticate::Caller;
use crate::auth::authorize::{self, Requirement};
use crate::extract::{Params, flag};
use crate::problem::Failure;
use crate::response::{HandlerResult, no_content};
use crate::server::leader_proxy::LeaderProxy;

/// The route on which the leader records a download. Clients cannot reach it, because only paths below `/api/v1/`
/// are forwarded.
pub(crate) const PEER_PATH: &str = "/peer/v1/catalogue-downloads";
/// Time limit for recording a download.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(3);
const CHUNK_SIZE: usize = 256 << 10;
/// Number of chunks that are read ahead of the connection.
const READ_AHEAD_CHUNKS: usize = 4;

/// Query parameters of a backup request.
#[derive(Clone, Copy, Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(crate) struct BackupParams {
    /// Back up this controller's copy without contacting the leader. Use this when the other controllers are
    /// down.
    #[serde(default, deserialize_with = "flag")]
    #[param(value_type = bool, required = false)]
    local: bool,
}

/// The backup file, in the format of [`stor_api::backup`].
#[derive(utoipa::ToSchema)]
#[schema(value_type = String, format = Binary)]
#[expect(dead_code, reason = "represents the stream in the OpenAPI document")]
pub(in crate::handlers) struct Backup(Vec<u8>);

pub(in crate::handlers) async fn download(
    State(proxy): State<Arc<LeaderProxy>>,
    Extension(caller): Extension<Caller>,
    Params(params): Params<BackupParams>,
) -> Result<Response, Response> {
    if !params.local {
        proxy.catch_up().await?;
    }
    let authorized = authorize::admit(&proxy.cluster, Some(&caller), Requirement::role(Role::Admin)).await;
    let actor = authorized.map_err(IntoResponse::into_response)?.name;
    audit(&proxy, &caller, &actor).await;
    match CatalogueBackup::create(&proxy.cluster, !params.local).await {
        Ok(backup) => Ok(stream(backup.header, backup.database)),
        Err(error) => Err(failure(error).into_response()),
    }
}

/// Records a download, because the catalogue holds the secrets of all remotes. Without a leader, only this
/// controller's log has it: a backup is needed most when the quorum is lost.
async fn audit(proxy: &LeaderProxy, caller: &Caller, actor: &str) {
    let request = HttpRequest {
        method: Method::POST.to_string(),
        path_and_query: PEER_PATH.to_owned(),
        headers: vec![caller.header()],
        body: Vec::new(),
    };
    let response = tokio::time::timeout(AUDIT_TIMEOUT, proxy.dispatch(request)).await;
    let in_audit_log =
        response.is_ok_and(|response| response.status == u32::from(StatusCode::NO_CONTENT.as_u16()));
    tracing::info!(target: "audit", actor, origin = caller.origin, in_audit_log, "catalogue download");
}

/// Handler of [`PEER_PATH`].
pub(crate) async fn record_download(
    State(cluster): State<Arc<Cluster>>,
    headers: HeaderMap,
) -> HandlerResult {
    let caller = Caller::of_headers(&headers);
    let authorized = authorize::admit(&cluster, caller.as_ref(), Requirement::role(Role::Admin)).await?;
    let principal = By {
        actor: authorized.name,
        origin: caller.map_or_default(|caller| caller.origin),
        request: "GET /api/v1/backup".to_owned(),
        tenant: None,
    };
    Context::new(cluster, principal)
        .audit("download-catalogue")
        .await?;
    Ok(no_content())
}

fn failure(error: BackupError) -> Failure {
    match error {
        BackupError::Uninitialized => Failure::conflict("state", error.to_string()),
        BackupError::Cluster(error) => error.into(),
        BackupError::Copy(_) => {
            tracing::error!(%error, "cannot back up the catalogue");
            Failure::internal()
        }
    }
}

fn stream(header_bytes: Vec<u8>, mut file: File) -> Response {
    let (chunks, queue) = mpsc::channel::<std::io::Result<Bytes>>(READ_AHEAD_CHUNKS);
    tokio::task::spawn_blocking(move || {
        let mut next = Ok(Bytes::from(header_bytes));
        // A read error truncates the stream, which the client detects by the checksum.
        while chunks.blocking_send(next).is_ok() {
            let mut buffer = vec![0; CHUNK_SIZE];
            next = match file.read(&mut buffer) {
                Ok(0) => return,
                Ok(read) => {
                    buffer.truncate(read);
                    Ok(buffer.into())
                }
                Err(error) => Err(error),
            };
        }
    });
    let mut response = Response::new(Body::from_stream(ReceiverStream::new(queue)));
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/octet-stream"),
    );
    response
}
