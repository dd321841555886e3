//! Helpers for access control tests: a client that speaks the data protocol but is not an engine.

use std::fs::DirEntry;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use rustix::process::Uid;
use rustix::thread::set_thread_res_uid;
use stor_pki::{Credentials, DataStream, Trust};
use stor_replication::ids::{ConfigSeq, Epoch, OpId, ReplicaId, View, VolumeId};
use stor_replication::wire::{Framed, HEADER, Header, Kind, Status, crc32c};

use crate::cluster::Cluster;
use crate::volume::Volume;
use crate::wait;

/// A data protocol client that has a node's credentials and sends hand-built requests.
#[derive(Debug)]
pub struct RawDataClient(DataStream);

impl RawDataClient {
    /// Connects to the data port of `node` with the credentials in `state`, another node's state directory.
    /// `plain` permits a plaintext connection.
    pub fn connect(cluster: &Cluster, node: &str, state: &Path, plain: bool) -> anyhow::Result<Self> {
        let stream = connect_data_port(cluster, node)?;
        let identity_file = state.join("identity.pem");
        let trust = Trust::new(Credentials::load(&identity_file)?.context("the node has no credentials")?)?;
        Ok(Self(DataStream::new(&trust, node, plain, stream)?))
    }

    /// Whether the connection is encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.0.is_encrypted()
    }

    /// Waits until the server closes the connection.
    pub fn wait_closed(mut self) -> anyhow::Result<()> {
        match self.0.read_exact(&mut [0]) {
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => Ok(()),
            other => anyhow::bail!("the connection was not closed: {other:?}"),
        }
    }

    /// Sends a request and returns the response header; `None` if the server closes the connection instead.
    pub fn request(&mut self, header: &Header, payload: &[u8]) -> anyhow::Result<Option<Header>> {
        let encoded = header.encode(u32::try_from(payload.len())?, crc32c(payload));
        self.0.write_all(&[&encoded, payload].concat())?;
        loop {
            let mut response = [0; HEADER];
            match self.0.read_exact(&mut response) {
                Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(None),
                other => other?,
            }
            let framed = Framed::try_from(&response)?;
            ensure!(
                framed.payload == 0,
                "an unauthorized client received a response with {} bytes of payload",
                framed.payload
            );
            // Skip requests that the peer sends, as an engine does when it shuts down.
            if framed.header.is_reply() {
                return Ok(Some(framed.header));
            }
        }
    }
}

/// Builds a request header for a replica, as the engine of `epoch` would send it, with zero offset and
/// length.
pub fn header(kind: Kind, volume: VolumeId, replica: u32, epoch: u64) -> Header {
    Header {
        kind,
        flags: 0,
        volume,
        replica: ReplicaId(replica),
        view: View {
            epoch: Epoch(epoch),
            config: ConfigSeq(0),
        },
        op: OpId(1),
        offset: 0,
        length: 0,
        status: Status::Ok,
    }
}

/// Finds every unix socket below `dir` and returns the result of connecting to each as an unprivileged user.
pub fn connect_sockets_unprivileged(
    dir: &Path,
) -> anyhow::Result<Vec<(PathBuf, std::io::Result<UnixStream>)>> {
    let (mut folders, mut sockets) = (vec![dir.to_owned()], Vec::new());
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder)? {
            let (kind, path) = (
                entry.as_ref().map(DirEntry::file_type),
                entry.as_ref().map(DirEntry::path),
            );
            let (Ok(Ok(kind)), Ok(path)) = (kind, path) else {
                continue;
            };
            if kind.is_dir() {
                folders.push(path);
            } else if kind.is_socket() {
                sockets.push(path);
            }
        }
    }
    // The user id is changed only for this thread, so the change ends when the thread exits.
    let attempt = std::thread::spawn(move || {
        let uid = Uid::from_raw(65534);
        set_thread_res_uid(uid, uid, uid)?;
        let attempt = |path: PathBuf| {
            let outcome = UnixStream::connect(&path);
            (path, outcome)
        };
        anyhow::Ok(sockets.into_iter().map(attempt).collect())
    });
    attempt.join().map_err(|_| anyhow::anyhow!("a thread panicked"))?
}

/// Connects to a node's data port.
pub fn connect_data_port(cluster: &Cluster, node: &str) -> anyhow::Result<TcpStream> {
    let stream = TcpStream::connect(("127.0.0.1", cluster.port(node)?))?;
    stream.set_read_timeout(Some(wait::LONG))?;
    Ok(stream)
}

/// The attach tokens that a node last received, located by their magic number in the agent's stored desired
/// state.
fn stored_attach_tokens(state: &Path) -> anyhow::Result<Vec<(uuid::Uuid, Vec<u8>)>> {
    let desired = std::fs::read(state.join("desired"))?;
    let mut found = Vec::new();
    for at in 0..desired.len() {
        let Some(rest) = desired.get(at..).filter(|rest| rest.starts_with(b"StR1")) else {
            continue;
        };
        let node = usize::from(*rest.get(56).context("truncated attach token")?);
        let token = rest.get(..57 + node + 64).context("truncated attach token")?;
        found.push((
            uuid::Uuid::from_slice(token.get(16..32).unwrap_or_default())?,
            token.to_vec(),
        ));
    }
    Ok(found)
}

/// Waits for the attach token for `volume` to appear in the node's state directory `state`, and returns it.
pub fn attach_token_of(state: &Path, volume: &Volume<'_>) -> anyhow::Result<Vec<u8>> {
    let id: uuid::Uuid = volume.get()?.id.parse()?;
    wait::that(
        wait::LONG,
        "the node has stored the volume's attach token",
        || {
            let found = stored_attach_tokens(state)?
                .into_iter()
                .find(|(volume_id, _)| *volume_id == id);
            Ok(found.map(|(_, token)| token).ok_or_else(|| "not yet".to_owned()))
        },
    )
}
