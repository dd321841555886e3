//! Somebody who speaks the data protocol and is not an engine: what he may not do.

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

/// Somebody who can reach the port, speaks the protocol, and has the papers of a node.
#[derive(Debug)]
pub struct Stranger(DataStream);

impl Stranger {
    /// Comes to the data port of `node` with the papers in `state`, another node's directory. `plain`: need not be encrypted.
    pub fn connect(cluster: &Cluster, node: &str, state: &Path, plain: bool) -> anyhow::Result<Self> {
        let stream = reach(cluster, node)?;
        let papers = state.join("identity.pem");
        let trust = Trust::new(Credentials::load(&papers)?.context("the node has no papers")?)?;
        Ok(Self(DataStream::new(&trust, node, plain, stream)?))
    }

    /// Whether the connection is encrypted.
    pub fn is_sealed(&self) -> bool {
        self.0.is_sealed()
    }

    /// Asks; `None` when the connection is ended instead of an answer.
    pub fn ask(&mut self, header: &Header, payload: &[u8]) -> anyhow::Result<Option<Header>> {
        let head = header.encode(u32::try_from(payload.len())?, crc32c(payload));
        self.0.write_all(&[&head, payload].concat())?;
        loop {
            let mut answer = [0; HEADER];
            match self.0.read_exact(&mut answer) {
                Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(None),
                other => other?,
            }
            let framed = Framed::try_from(&answer)?;
            ensure!(
                framed.payload == 0,
                "an answer with {} bytes to a stranger",
                framed.payload
            );
            // An engine that ends asks questions of its own.
            if framed.header.is_reply() {
                return Ok(Some(framed.header));
            }
        }
    }
}

/// The head of a request about a replica, as its engine of this epoch would send it; nothing in it is about any bytes.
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

/// Every unix socket below a directory, and what becomes of a connection to it by a user of the machine who has no rights.
pub fn sockets_for_nobody(dir: &Path) -> anyhow::Result<Vec<(PathBuf, std::io::Result<UnixStream>)>> {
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
    // Who a thread is ends with the thread.
    let tried = std::thread::spawn(move || {
        let nobody = Uid::from_raw(65534);
        set_thread_res_uid(nobody, nobody, nobody)?;
        let tried = |path: PathBuf| {
            let outcome = UnixStream::connect(&path);
            (path, outcome)
        };
        anyhow::Ok(sockets.into_iter().map(tried).collect())
    });
    tried.join().map_err(|_| anyhow::anyhow!("a thread panicked"))?
}

/// Connects to a node's data port.
pub fn reach(cluster: &Cluster, node: &str) -> anyhow::Result<TcpStream> {
    let stream = TcpStream::connect(("127.0.0.1", cluster.port(node)?))?;
    stream.set_read_timeout(Some(wait::LONG))?;
    Ok(stream)
}

/// The rights a node was given last, by their magic, in what its agent keeps on disk.
fn rights_in(state: &Path) -> anyhow::Result<Vec<(uuid::Uuid, Vec<u8>)>> {
    let desired = std::fs::read(state.join("desired"))?;
    let mut found = Vec::new();
    for at in 0..desired.len() {
        let Some(rest) = desired.get(at..).filter(|rest| rest.starts_with(b"StR1")) else {
            continue;
        };
        let node = usize::from(*rest.get(56).context("a right that is cut off")?);
        let right = rest.get(..57 + node + 64).context("a right that is cut off")?;
        found.push((
            uuid::Uuid::from_slice(right.get(16..32).unwrap_or_default())?,
            right.to_vec(),
        ));
    }
    Ok(found)
}

/// The right to a volume that the node has whose directory this is.
pub fn right_of(state: &Path, volume: &Volume<'_>) -> anyhow::Result<Vec<u8>> {
    let id: uuid::Uuid = volume.shown()?.id.parse()?;
    wait::that(wait::LONG, "the node has the right to its volume on disk", || {
        let found = rights_in(state)?.into_iter().find(|(of, _)| *of == id);
        Ok(found.map(|(_, right)| right).ok_or_else(|| "not yet".to_owned()))
    })
}
