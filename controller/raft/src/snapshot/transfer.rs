//! Snapshot transfer from the leader to a member that lags too far to catch up from the log.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use sqlx::Connection as _;
use stor_proto::peer as proto;
use stor_proto::peer::peer_client::PeerClient;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::database::{self, DatabaseError};
use crate::directory::sync_directory;
use crate::snapshot::{open_migrated, read_meta, remove_database_files};
use crate::snapshot_file::SnapshotFile;
use crate::type_config::{Snapshot, SnapshotMeta, Vote};
use crate::wire;

/// Timeout for the entire transfer, including installation.
pub(crate) const SNAPSHOT_TIMEOUT: Duration = Duration::from_mins(10);
/// Timeout for receiving one chunk. After it, the sender is considered to have failed.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
const CHUNK_BYTES: usize = 256 << 10;
/// Number of chunks that are read ahead of the connection.
const READ_AHEAD_CHUNKS: usize = 4;
/// Maximum snapshot size. A larger announced size is rejected before anything is written. A catalogue with a
/// million volumes needs a tenth of this.
const MAX_SNAPSHOT_BYTES: u64 = 16 << 30;

/// An error sending a snapshot. The leader retries.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    #[error("cannot read the snapshot: {0}")]
    Read(#[source] io::Error),
    #[error("cannot encode the snapshot metadata: {0}")]
    Encode(#[source] serde_json::Error),
    #[error("the member did not accept the snapshot: {0}")]
    Rejected(#[source] Box<Status>),
    #[error("cannot decode the member's response: {0}")]
    Response(#[source] serde_json::Error),
}

fn crc32c(data: &[u8]) -> u32 {
    // A CRC-32 always fits in a `u32`.
    u32::try_from(crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, data)).unwrap_or(u32::MAX)
}

/// Streams the snapshot file to a member. Returns the member's vote once it has installed the snapshot.
pub(crate) async fn send(
    mut client: PeerClient<Channel>,
    to: proto::Addressee,
    vote: Vote,
    snapshot: Snapshot,
) -> Result<Vote, SendError> {
    let (stream, reading) = chunks(to, vote, &snapshot)?;
    let reply = client.snapshot(stream).await;
    match reading.await {
        Ok(Err(error)) => return Err(SendError::Read(error)),
        Ok(Ok(())) => {}
        Err(error) => return Err(SendError::Read(io::Error::other(error))),
    }
    let reply = reply.map_err(|status| SendError::Rejected(Box::new(status)))?;
    serde_json::from_slice(&reply.into_inner().body).map_err(SendError::Response)
}

/// Starts reading a snapshot. Returns its chunks, and the task that reads them.
pub(crate) fn chunks(
    to: proto::Addressee,
    vote: Vote,
    snapshot: &Snapshot,
) -> Result<(ReceiverStream<proto::SnapshotChunk>, JoinHandle<io::Result<()>>), SendError> {
    let file = Arc::clone(&snapshot.snapshot.file);
    let length = file.metadata().map_err(SendError::Read)?.len();
    let header = proto::SnapshotHeader {
        to: Some(to),
        vote: Some(wire::encode_vote(&vote)),
        meta: serde_json::to_vec(&snapshot.meta).map_err(SendError::Encode)?,
        length,
    };
    let (chunks, stream) = mpsc::channel(READ_AHEAD_CHUNKS);
    let reading = tokio::task::spawn_blocking(move || read_chunks(&file, length, header, &chunks));
    Ok((ReceiverStream::new(stream), reading))
}

fn read_chunks(
    file: &File,
    length: u64,
    header: proto::SnapshotHeader,
    chunks: &mpsc::Sender<proto::SnapshotChunk>,
) -> io::Result<()> {
    let mut header = Some(header);
    let mut offset = 0;
    while offset < length || header.is_some() {
        let size = usize::try_from(length - offset)
            .unwrap_or(CHUNK_BYTES)
            .min(CHUNK_BYTES);
        let mut data = vec![0; size];
        file.read_exact_at(&mut data, offset)?;
        offset += size as u64;
        let chunk = proto::SnapshotChunk {
            header: header.take(),
            crc32c: crc32c(&data),
            data,
        };
        if chunks.blocking_send(chunk).is_err() {
            // The connection closed. The RPC returns the error.
            return Ok(());
        }
    }
    Ok(())
}

/// An error receiving a snapshot. The node's state is unchanged.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReceiveError {
    #[error("timed out waiting for the next chunk")]
    TimedOut,
    #[error("the connection failed: {0}")]
    Connection(#[source] Box<Status>),
    #[error("invalid snapshot transfer: {0}")]
    Malformed(&'static str),
    #[error("the snapshot is addressed to another controller")]
    OtherNode,
    #[error("cannot decode the snapshot metadata: {0}")]
    Metadata(#[source] serde_json::Error),
    #[error("cannot write {}: {source}", path.display())]
    Write { path: PathBuf, source: io::Error },
    #[error("cannot use the received file: {0}")]
    Unusable(#[source] DatabaseError),
}

/// A snapshot that has been received, verified and synced.
#[derive(Debug)]
pub(crate) struct Received {
    pub(crate) vote: Vote,
    pub(crate) snapshot: Snapshot,
}

/// Writes the stream to `temp_path` and verifies the file against the metadata in the header. A snapshot with
/// an older schema is migrated here, before openraft sees it. A snapshot with a newer schema is rejected.
pub(crate) async fn receive(
    mut stream: Streaming<proto::SnapshotChunk>,
    me: &proto::Addressee,
    temp_path: &Path,
    migrator: &sqlx::migrate::Migrator,
) -> Result<Received, ReceiveError> {
    let first = next(&mut stream)
        .await?
        .ok_or(ReceiveError::Malformed("the stream is empty"))?;
    let header = first
        .header
        .clone()
        .ok_or(ReceiveError::Malformed("the first chunk has no header"))?;
    if header.to.as_ref() != Some(me) {
        return Err(ReceiveError::OtherNode);
    }
    let vote = wire::decode_vote(
        header
            .vote
            .ok_or(ReceiveError::Malformed("the header has no vote"))?,
    );
    let meta: SnapshotMeta = serde_json::from_slice(&header.meta).map_err(ReceiveError::Metadata)?;
    // openraft asserts this condition, so check it first.
    if meta
        .last_log_id
        .is_none_or(|last| last.leader_id.term > vote.leader_id.term)
    {
        return Err(ReceiveError::Malformed(
            "the last log id is missing or newer than the sender's term",
        ));
    }
    if header.length > MAX_SNAPSHOT_BYTES {
        return Err(ReceiveError::Malformed("the announced size exceeds the maximum"));
    }
    write_file(&mut stream, first, header.length, temp_path).await?;
    check(temp_path, &meta, migrator).await?;
    let snapshot = SnapshotFile::open(temp_path).map_err(|source| failed(temp_path, source))?;
    Ok(Received {
        vote,
        snapshot: Snapshot { meta, snapshot },
    })
}

async fn next(
    stream: &mut Streaming<proto::SnapshotChunk>,
) -> Result<Option<proto::SnapshotChunk>, ReceiveError> {
    tokio::time::timeout(CHUNK_TIMEOUT, stream.message())
        .await
        .map_err(|_| ReceiveError::TimedOut)?
        .map_err(|status| ReceiveError::Connection(Box::new(status)))
}

fn failed(path: &Path, source: io::Error) -> ReceiveError {
    ReceiveError::Write {
        path: path.to_owned(),
        source,
    }
}

async fn write_file(
    stream: &mut Streaming<proto::SnapshotChunk>,
    first: proto::SnapshotChunk,
    length: u64,
    temp_path: &Path,
) -> Result<(), ReceiveError> {
    remove_database_files(temp_path).map_err(|source| failed(temp_path, source))?;
    let mut file = File::create(temp_path).map_err(|source| failed(temp_path, source))?;
    let mut written = 0;
    let mut chunk = Some(first);
    while let Some(proto::SnapshotChunk {
        data, crc32c: sum, ..
    }) = chunk
    {
        if crc32c(&data) != sum {
            return Err(ReceiveError::Malformed("a chunk does not match its checksum"));
        }
        written += data.len() as u64;
        if written > length {
            return Err(ReceiveError::Malformed("the file is longer than announced"));
        }
        // Writing 256 KiB to the page cache is too short to need a blocking task.
        file.write_all(&data)
            .map_err(|source| failed(temp_path, source))?;
        chunk = next(stream).await?;
    }
    if written != length {
        return Err(ReceiveError::Malformed("the file is shorter than announced"));
    }
    let synced = tokio::task::spawn_blocking(move || file.sync_all()).await;
    synced
        .map_err(io::Error::other)
        .flatten()
        .map_err(|source| failed(temp_path, source))
}

async fn check(
    temp_path: &Path,
    meta: &SnapshotMeta,
    migrator: &sqlx::migrate::Migrator,
) -> Result<(), ReceiveError> {
    let found = read_meta(temp_path).await.map_err(ReceiveError::Unusable)?;
    if found != *meta {
        return Err(ReceiveError::Malformed("the file does not match its metadata"));
    }
    let migrated = async {
        let conn = open_migrated(temp_path, migrator).await?;
        conn.close().await.map_err(database::sqlite(temp_path))
    };
    migrated.await.map_err(ReceiveError::Unusable)?;
    let dir = temp_path.parent().unwrap_or(temp_path);
    File::open(temp_path)
        .and_then(|file| file.sync_all())
        .and_then(|()| sync_directory(dir))
        .map_err(|source| failed(temp_path, source))
}
