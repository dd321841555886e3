//! An NBD export as the source of a fill. Each connection checks the size, because nothing else identifies an export.

use std::io;
use std::net::TcpStream;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use percent_encoding::percent_decode_str;
use stor_backup::job::{self, Failure, Import};
use stor_backup::{Chunks, Progress};
use stor_host::lock;
use stor_input::{address, disk_image};
use stor_replication::bitmap::runs;
use stor_replication::range::{BLOCK, ByteRange};
use stor_satellite_storage::pool::data::is_zero;
use stor_transport::nbd::client::{self, AllocationClient, Client};
use tokio::sync::Semaphore;

use crate::data_client::connect;

/// A server that is silent for this long is connected to again.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for the examination, for which a request to the API waits.
const EXAMINATION_TIMEOUT: Duration = Duration::from_secs(4);
const MAX_CONNECTIONS: usize = 8;
/// The size of the largest request, and so of a piece.
const MAX_READ_BLOCKS: usize = 16;

const REMEDY: &str = "check that the storage nodes can reach the server, and that it accepts many clients and outlives them, as \
    `qemu-nbd --read-only --persistent --shared=0` does";

/// Opens a connection, and lets `negotiate` select the export.
fn dial<T>(url: &str, timeout: Duration, negotiate: fn(TcpStream, &str) -> io::Result<T>) -> io::Result<T> {
    let (address, export) = address::nbd(url).map_err(io::Error::other)?;
    negotiate(
        connect(&address, timeout)?,
        &percent_decode_str(export).decode_utf8_lossy(),
    )
}

fn describe(url: &str, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => format!("{url} does not respond"),
        io::ErrorKind::UnexpectedEof => format!("{url} has closed the connection"),
        _ => format!("cannot read {url}: {error}"),
    }
}

/// Finds the size of an export, and the sector size that its content needs. Blocks.
pub(crate) fn examine(url: &str) -> Result<job::Export, Failure> {
    let examine = || {
        let mut client = dial(url, EXAMINATION_TIMEOUT, Client::negotiate)?;
        // A server for one client would let all other connections hang.
        dial(url, EXAMINATION_TIMEOUT, Client::negotiate)?;
        let mut head = vec![0; disk_image::HEAD_BYTES.min(client.size().try_into().unwrap_or(usize::MAX))];
        client.read(0, &mut head).map_err(io::Error::other)?;
        let sector_size = disk_image::sector_hint(&head).map(|hint| hint.bytes);
        Ok(job::Export {
            size_bytes: client.size(),
            sector_size,
        })
    };
    examine().map_err(|error| Failure {
        message: describe(url, &error),
        remedy: REMEDY.to_owned(),
    })
}

/// The connections to one export.
#[derive(Debug)]
pub(super) struct Export {
    url: String,
    size: u64,
    /// The rest up to this size reads as zeroes.
    pub(super) volume_size: u64,
    idle: Mutex<Vec<Connection>>,
    permits: Arc<Semaphore>,
    progress: Arc<Progress>,
}

#[derive(Debug)]
struct Connection {
    data: Client<TcpStream>,
    /// Absent if the server does not tell its holes.
    holes: Option<AllocationClient<TcpStream>>,
}

impl Export {
    pub(super) async fn open(
        import: &Import,
        volume_size: u64,
        progress: &Arc<Progress>,
    ) -> Result<Arc<Self>, String> {
        let export = Arc::new(Self {
            url: import.url.clone(),
            size: import.size_bytes,
            volume_size,
            idle: Mutex::default(),
            permits: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
            progress: Arc::clone(progress),
        });
        export.read(&[]).await?;
        Ok(export)
    }

    /// Reads these ascending blocks. Those that the server fails to read count as damaged.
    pub(super) async fn read(self: &Arc<Self>, blocks: &[u64]) -> Result<Chunks, String> {
        let (this, blocks, permit) = (
            Arc::clone(self),
            blocks.to_vec(),
            Arc::clone(&self.permits).acquire_owned().await,
        );
        let read = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            let idle = lock(&this.idle).pop();
            let mut connection = idle.map_or_else(|| this.connect(), Ok)?;
            // The other connections are probably as dead.
            let chunks = this
                .read_with(&mut connection, &blocks)
                .inspect_err(|_| lock(&this.idle).clear())?;
            lock(&this.idle).push(connection);
            Ok(chunks)
        });
        let read = read.await.unwrap_or_else(|error| Err(io::Error::other(error)));
        read.map_err(|error| format!("{}; {REMEDY}", describe(&self.url, &error)))
    }

    fn connect(&self) -> io::Result<Connection> {
        let data = dial(&self.url, RESPONSE_TIMEOUT, Client::negotiate)?;
        if data.size() != self.size {
            let (now, before) = (data.size(), self.size);
            return Err(io::Error::other(format!(
                "it has {now} bytes, but had {before} when the import began"
            )));
        }
        let holes = dial(&self.url, RESPONSE_TIMEOUT, AllocationClient::negotiate).ok();
        Ok(Connection { data, holes })
    }

    fn bytes_of(&self, blocks: Range<u64>) -> Range<u64> {
        let range = ByteRange::of_blocks(blocks, self.volume_size);
        range.offset..range.end()
    }

    fn read_with(&self, connection: &mut Connection, blocks: &[u64]) -> io::Result<Chunks> {
        let mut chunks = Chunks::default();
        let Some((first, last)) = blocks.first().zip(blocks.last()) else {
            return Ok(chunks);
        };
        let all = self.size.min(first * BLOCK)..self.size.min((last + 1) * BLOCK);
        let known = connection
            .holes
            .as_mut()
            .and_then(|client| client.data_ranges(all.clone()).ok());
        connection.holes.take_if(|_| known.is_none());
        let data = known.unwrap_or_else(|| vec![all]);
        let may_hold_data = |block: &u64| {
            data.iter()
                .any(|part| part.start < (block + 1) * BLOCK && block * BLOCK < part.end)
        };
        let (wanted, holes): (Vec<u64>, Vec<u64>) = blocks.iter().partition(|block| may_hold_data(block));
        chunks
            .holes
            .extend(runs(holes).into_iter().map(|run| self.bytes_of(run)));
        for run in wanted
            .chunks(MAX_READ_BLOCKS)
            .flat_map(|part| runs(part.iter().copied()))
        {
            self.read_run(&mut connection.data, run, &mut chunks)?;
        }
        Ok(chunks)
    }

    fn read_run(
        &self,
        client: &mut Client<TcpStream>,
        run: Range<u64>,
        chunks: &mut Chunks,
    ) -> io::Result<()> {
        let range = self.bytes_of(run.clone());
        let length = |end: u64| usize::try_from(end - range.start).map_err(io::Error::other);
        let mut data = vec![0; length(range.end)?];
        match client.read(
            range.start,
            data.get_mut(..length(range.end.min(self.size))?)
                .unwrap_or_default(),
        ) {
            Ok(()) => self.progress.note_download(data.len() as u64),
            Err(client::Failure::Lost(error)) => return Err(error),
            Err(client::Failure::Rejected(_)) if run.end - run.start > 1 => {
                return run
                    .into_iter()
                    .try_for_each(|block| self.read_run(client, block..block + 1, chunks));
            }
            Err(client::Failure::Rejected(_)) => {
                chunks.damaged.push(range);
                return Ok(());
            }
        }
        // Zeroes stay holes, so that a fully allocated disk becomes a thin volume.
        let data = Bytes::from(data);
        let blocks = run.zip(data.chunks(length(range.start + BLOCK)?));
        let (zeroes, others): (Vec<_>, Vec<_>) = blocks.partition(|(_, bytes)| is_zero(bytes));
        let ranges = |blocks: Vec<(u64, &[u8])>| {
            runs(blocks.into_iter().map(|(block, _)| block))
                .into_iter()
                .map(|run| self.bytes_of(run))
        };
        chunks.holes.extend(ranges(zeroes));
        for part in ranges(others) {
            chunks
                .data
                .push((part.start, data.slice(length(part.start)?..length(part.end)?)));
        }
        Ok(())
    }
}
