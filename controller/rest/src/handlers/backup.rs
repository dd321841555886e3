//! Catalogue backups. Any controller creates one from its own copy of the catalogue, after catching up with
//! the leader.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use stor_api::backup::{self, Description};
use stor_api::problem::Problem;
use stor_catalogue::api_token::Role;
use stor_catalogue::{Catalogue, load};
use stor_cluster::cluster::now;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use uuid::Uuid;

use crate::auth::authenticate::Caller;
use crate::auth::authorize::{self, Requirement};
use crate::extract::{Params, flag};
use crate::problem::Failure;
use crate::server::leader_proxy::LeaderProxy;

const CHUNK_SIZE: usize = 256 << 10;
/// Number of chunks that are read ahead of the connection.
const READ_AHEAD_CHUNKS: usize = 4;
/// Name prefix of temporary backup files in the controller's directory. Files left by a crash are removed at
/// the next start.
const TEMP_FILE_PREFIX: &str = "backup-";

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
struct Backup(Vec<u8>);

/// Download a backup of the catalogue. It contains every change that was acknowledged before the request.
#[utoipa::path(get, path = "/api/v1/backup", operation_id = "controller_backup", tag = "controller", params(BackupParams),
    responses((status = 200, body = Backup, content_type = "application/octet-stream",
        description = "Input for `stor-controller init --restore`. It ends with a checksum, which detects an \
             incomplete download"),
        (status = "default", body = Problem)))]
pub(crate) async fn download(
    State(proxy): State<Arc<LeaderProxy>>,
    Extension(caller): Extension<Caller>,
    Params(params): Params<BackupParams>,
) -> Result<Response, Response> {
    if !params.local {
        proxy.catch_up().await?;
    }
    let authorized = authorize::admit(&proxy.cluster, Some(&caller), Requirement::role(Role::Admin)).await;
    authorized.map_err(IntoResponse::into_response)?;
    let temp_path = proxy
        .cluster
        .raft
        .dir()
        .join(format!("{TEMP_FILE_PREFIX}{}.tmp", Uuid::new_v4()));
    let created = create_backup(&proxy, &temp_path, !params.local).await;
    if created.is_err() {
        discard(&temp_path);
    }
    let (header_bytes, file) = created.map_err(IntoResponse::into_response)?;
    Ok(stream(header_bytes, file))
}

/// Creates a backup. Returns its header and the database as an open file that is already unlinked.
async fn create_backup(
    proxy: &LeaderProxy,
    temp_path: &Path,
    complete: bool,
) -> Result<(Vec<u8>, File), Failure> {
    let raft = &proxy.cluster.raft;
    raft.backup(temp_path).await?;
    let origin = stor_raft::examine::<Catalogue>(temp_path)
        .await
        .map_err(|error| {
            tracing::error!(%error, "the new backup is not usable");
            Failure::internal()
        })?;
    let mut conn = open(temp_path).await?;
    let (Some(cluster), Some(history)) = (
        load::cluster_id(&mut conn).await?,
        load::timeline(&mut conn).await?,
    ) else {
        return Err(Failure::conflict(
            "state",
            "the cluster is still being initialized",
        ));
    };
    sqlx::Connection::close(conn).await?;
    let mut controllers: Vec<String> = origin.members.into_iter().map(|member| member.name).collect();
    controllers.sort();
    let description = Description {
        cluster_id: cluster.to_string(),
        history: history.id.to_string(),
        generation: history.generation,
        applied: origin.index,
        at: now(),
        version: env!("CARGO_PKG_VERSION").into(),
        controller: raft.me().name.clone(),
        complete,
        controllers,
    };
    let temp_path = temp_path.to_owned();
    let finished = tokio::task::spawn_blocking(move || finish(&description, &temp_path)).await;
    finished
        .map_err(std::io::Error::other)
        .flatten()
        .map_err(|error| {
            tracing::error!(%error, "cannot create a backup");
            Failure::internal()
        })
}

async fn open(temp_path: &Path) -> Result<sqlx::SqliteConnection, sqlx::Error> {
    use sqlx::ConnectOptions;
    sqlx::sqlite::SqliteConnectOptions::new()
        .filename(temp_path)
        .read_only(true)
        .immutable(true)
        .connect()
        .await
}

fn finish(description: &Description, temp_path: &PathBuf) -> std::io::Result<(Vec<u8>, File)> {
    let header_bytes = backup::head(description, temp_path).map_err(std::io::Error::other)?;
    let file = File::open(temp_path)?;
    std::fs::remove_file(temp_path)?;
    Ok((header_bytes, file))
}

fn discard(temp_path: &Path) {
    if let Err(error) = std::fs::remove_file(temp_path)
        && error.kind() != std::io::ErrorKind::NotFound
    {
        tracing::warn!(path = %temp_path.display(), %error, "cannot remove a temporary backup file");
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

/// Removes the temporary files of interrupted backups.
pub fn remove_temp_backups(dir: &Path) {
    let entries = match std::fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) => {
            tracing::warn!(path = %dir.display(), %error, "cannot scan the directory for temporary backup files");
            return;
        }
    };
    // An entry that cannot be read is left for the next start.
    for entry in entries.flatten() {
        if entry
            .file_name()
            .to_str()
            .is_some_and(|name| name.starts_with(TEMP_FILE_PREFIX))
        {
            discard(&entry.path());
        }
    }
}
